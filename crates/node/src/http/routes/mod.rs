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
use super::messages::limits::Shedding;
use super::middleware::load_shedding;

/// The value of the metrics' label `route` for requests that match no route.
const NO_ROUTE: &str = "none";

/// All routes, including `/openapi.json`, which describes them. The router checks no token:
/// the listener calls `request_guard` before it.
pub(super) fn router(app: AppState) -> Router {
    let route = |methods, shedding| with_admission(methods, &app, shedding);
    let (routes, description) = OpenApiRouter::with_openapi(openapi::base())
        .routes(route(routes!(status_page::page), Shedding::Exempt))
        .routes(route(routes!(health::health), Shedding::Exempt))
        .routes(route(routes!(health::livez), Shedding::Exempt))
        .routes(route(routes!(health::readyz), Shedding::Exempt))
        .routes(route(routes!(metrics::metrics), Shedding::Exempt))
        .routes(route(routes!(status::status), Shedding::Exempt))
        .routes(route(routes!(openapi::document), Shedding::Applies))
        .routes(route(
            routes!(kv::get, kv::post, kv::put, kv::delete),
            Shedding::Applies,
        ))
        .routes(route(
            routes!(kv_list_and_batch::list, kv_list_and_batch::batch),
            Shedding::Applies,
        ))
        .routes(route(
            routes!(raw::get, raw::put, raw::delete),
            Shedding::Applies,
        ))
        .routes(route(routes!(keys_and_count::list_keys), Shedding::Applies))
        .routes(route(
            routes!(keys_and_count::count_keys),
            Shedding::Applies,
        ))
        .routes(route(routes!(watch::watch), Shedding::Exempt))
        .routes(route(routes!(admin::shutdown), Shedding::Exempt))
        .routes(route(routes!(admin::checkpoint), Shedding::Applies))
        .routes(route(routes!(admin::compact::compact), Shedding::Applies))
        .routes(route(routes!(admin::scrub::scrub), Shedding::Applies))
        .routes(route(routes!(admin::snapshot), Shedding::Applies))
        .routes(route(
            routes!(admin::transfer_leadership::transfer),
            Shedding::Applies,
        ))
        .routes(route(
            routes!(admin::members::list, admin::members::set),
            Shedding::Applies,
        ))
        .routes(route(routes!(admin::members::remove), Shedding::Applies))
        .routes(route(
            routes!(backup::backup, backup::kept),
            Shedding::Applies,
        ))
        .routes(route(routes!(admin::digest), Shedding::Applies))
        .routes(route(
            routes!(admin::migration::check, admin::migration::retry),
            Shedding::Applies,
        ))
        .merge(legacy::router(route))
        .split_for_parts();
    app.set_description(openapi::finish(description));
    let fallback = load_shedding::wrap(any(no_such_route), &app, NO_ROUTE, Shedding::Applies);
    routes
        .fallback_service(fallback.with_state(app.clone()))
        .with_state(app)
}

/// Adds the [`load_shedding`] layer to the methods of one path, and the API's error response for all
/// other methods.
fn with_admission(
    (schemas, paths, methods): UtoipaMethodRouter<AppState>,
    app: &AppState,
    shedding: Shedding,
) -> UtoipaMethodRouter<AppState> {
    let path = paths.paths.keys().next();
    let path = path.map_or(NO_ROUTE.to_owned(), |path| openapi::template(path));
    let methods = methods.fallback(|uri: Uri| async move {
        let message = "this path does not take this method; the Allow header says which";
        refusal_for(uri.path(), ApiError::new(Code::MethodNotAllowed, message))
    });
    let methods = load_shedding::wrap(methods, app, &path, shedding);
    (schemas, paths, methods)
}

async fn no_such_route(State(app): State<AppState>) -> Result<Response, ApiError> {
    // While the node does not serve, an unknown path gets 503, too.
    app.node()?;
    let message = "there is nothing at this path";
    Err(ApiError::new(Code::NoSuchRoute, message))
}
