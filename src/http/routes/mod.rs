//! The routes, one file per resource. Each function carries its own description, from which
//! `openapi` makes `/openapi.json`. A route without a description does not compile.
//! It uses every module of `http` but `listener`.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod health;
mod keys_and_count;
pub(crate) mod kv;
pub(crate) mod kv_list_and_batch;
pub(crate) mod legacy;
pub(crate) mod metrics;
pub(crate) mod openapi;
mod raw;
pub(crate) mod status;
pub(crate) mod status_page;
mod watch;
mod watcher_slots;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::any;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

use self::legacy::error::refusal_for;
use super::app_state::AppState;
use super::messages::error::{ApiError, Code};
use super::middleware::load_shedding;

/// The value of the metrics' label `route` for requests that match no route.
const NO_ROUTE: &str = "none";

/// All routes, including `/openapi.json`, which describes them. The router checks no token:
/// the listener calls `request_guard` before it.
pub(super) fn router(app: AppState) -> Router {
    let route = |methods, overload_exempt| with_admission(methods, &app, overload_exempt);
    let (routes, description) = OpenApiRouter::with_openapi(openapi::base())
        .routes(route(routes!(status_page::page), true))
        .routes(route(routes!(health::health), true))
        .routes(route(routes!(health::livez), true))
        .routes(route(routes!(health::readyz), true))
        .routes(route(routes!(metrics::metrics), true))
        .routes(route(routes!(status::status), true))
        .routes(route(routes!(openapi::document), false))
        .routes(route(
            routes!(kv::get, kv::post, kv::put, kv::delete),
            false,
        ))
        .routes(route(
            routes!(kv_list_and_batch::list, kv_list_and_batch::batch),
            false,
        ))
        .routes(route(routes!(raw::get, raw::put, raw::delete), false))
        .routes(route(routes!(keys_and_count::list_keys), false))
        .routes(route(routes!(keys_and_count::count_keys), false))
        .routes(route(routes!(watch::watch), true))
        .routes(route(routes!(admin::shutdown), true))
        .routes(route(routes!(admin::checkpoint), false))
        .routes(route(routes!(admin::compact::compact), false))
        .routes(route(routes!(admin::scrub::scrub), false))
        .routes(route(routes!(admin::snapshot), false))
        .routes(route(routes!(admin::transfer_leadership::transfer), false))
        .routes(route(
            routes!(admin::members::list, admin::members::set),
            false,
        ))
        .routes(route(routes!(admin::members::remove), false))
        .routes(route(routes!(backup::backup, backup::kept), false))
        .routes(route(routes!(admin::digest), false))
        .routes(route(
            routes!(admin::migration::check, admin::migration::retry),
            false,
        ))
        .merge(legacy::router(route))
        .split_for_parts();
    app.set_description(openapi::finish(description));
    let fallback = load_shedding::wrap(any(no_such_route), &app, NO_ROUTE, false);
    routes
        .fallback_service(fallback.with_state(app.clone()))
        .with_state(app)
}

/// Adds the [`load_shedding`] layer to the methods of one path, and the API's error response for all
/// other methods.
fn with_admission(
    (schemas, paths, methods): UtoipaMethodRouter<AppState>,
    app: &AppState,
    overload_exempt: bool,
) -> UtoipaMethodRouter<AppState> {
    let path = paths.paths.keys().next();
    let path = path.map_or(NO_ROUTE.to_owned(), |path| openapi::template(path));
    let methods = methods.fallback(|uri: Uri| async move {
        let message = "this path does not take this method; the Allow header says which";
        refusal_for(uri.path(), ApiError::new(Code::MethodNotAllowed, message))
    });
    let methods = load_shedding::wrap(methods, app, &path, overload_exempt);
    (schemas, paths, methods)
}

async fn no_such_route(State(app): State<AppState>) -> Result<Response, ApiError> {
    // While the node does not serve, an unknown path gets 503, too.
    app.node()?;
    let message = "there is nothing at this path";
    Err(ApiError::new(Code::NoSuchRoute, message))
}
