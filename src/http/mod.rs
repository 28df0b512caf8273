//! The HTTP API. The listener is bound before a migration begins, so that a restart refuses
//! connections only for a moment. Until the node serves, the health routes and `/metrics` report
//! its state, and everything else answers 503 with `Retry-After`.
//!
//! - [`input`] validates the input of clients, and `limits` bounds its size; `build_answer` and
//!   `error` build the answers.
//! - `kv`, `kv_list_and_batch`, `admin`, `backup`, `health`, `status`, `metrics`, `status_page`:
//!   the routes, one file per resource. Each function carries its own description, from which
//!   `openapi` makes `/openapi.json`. A route without a description does not compile.
//! - `server`, `connection`, `tls`: the listener, its connections and their deadlines.
//! - `request_guard`, `authorization`, `reload_tls_and_tokens`: which requests are admitted.
//! - `version_prefix`: the prefix `/v1`.
//! - `load_shedding`: the layer before every route; it refuses requests under overload.
//! - `app_state`: the state that all routes share, and that the service updates.
//!
//! Nothing here depends on the engine. No line of the text log or the journal holds a key or a
//! value.

mod admin;
mod app_state;
mod authorization;
mod backup;
mod build_answer;
mod connection;
mod error;
mod health;
#[doc(hidden)]
pub mod input;
mod kv;
mod kv_list_and_batch;
pub mod limits;
mod load_shedding;
mod metrics;
mod openapi;
mod reload_tls_and_tokens;
mod request_guard;
mod server;
mod status;
mod status_page;
mod tls;
mod version_prefix;

use std::future::Future;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::any;
use tokio::net::TcpListener;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

pub use self::app_state::{AppState, KeptFile, NodePhase, Progress, Step};
pub use self::connection::Timeouts;
#[doc(hidden)]
pub use self::error::{ApiError, Code};
pub use self::reload_tls_and_tokens::ListenerAccess;
pub use self::tls::TlsError;

/// The value of the metrics' label `route` for requests that match no route.
const NO_ROUTE: &str = "none";

/// Serves until `stop` resolves, then finishes the requests under way. Clients cannot take the
/// `pool_descriptors` file descriptors that the storage needs for its read connections.
///
/// # Errors
/// When the listener fails.
pub async fn serve(
    listener: TcpListener,
    app: AppState,
    access: ListenerAccess,
    pool_descriptors: usize,
    stop: impl Future<Output = ()>,
) -> std::io::Result<()> {
    let (router, timeouts) = (router(app), Timeouts::default());
    server::serve(listener, router, access, timeouts, pool_descriptors, stop).await
}

/// All routes, including `/openapi.json`, which describes them. The router checks no token:
/// [`server`] calls [`request_guard`] before it.
fn router(app: AppState) -> Router {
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
        .routes(route(routes!(admin::shutdown), true))
        .routes(route(routes!(admin::checkpoint), false))
        .routes(route(routes!(admin::checkpoint_wal), false))
        .routes(route(routes!(admin::compact::compact), false))
        .routes(route(routes!(admin::snapshot), false))
        .routes(route(routes!(admin::transfer_leadership::transfer), false))
        .routes(route(
            routes!(admin::members::list, admin::members::set),
            false,
        ))
        .routes(route(routes!(admin::members::remove), false))
        .routes(route(routes!(backup::backup, backup::kept), false))
        .routes(route(routes!(admin::digest), false))
        .routes(route(routes!(admin::migration::check), false))
        .split_for_parts();
    app.set_description(openapi::finish(description));
    let fallback = load_shedding::wrap(any(no_such_route), &app, NO_ROUTE, false);
    routes
        .fallback_service(fallback.with_state(app.clone()))
        .with_state(app)
}

/// Adds the [`load_shedding`] layer to the methods of one path, and the API's error answer for all
/// other methods.
fn with_admission(
    (schemas, paths, methods): UtoipaMethodRouter<AppState>,
    app: &AppState,
    overload_exempt: bool,
) -> UtoipaMethodRouter<AppState> {
    let path = paths.paths.keys().next();
    let path = path.map_or(NO_ROUTE.to_owned(), |path| openapi::template(path));
    let methods = methods.fallback(|| async {
        let message = "this path does not take this method; the Allow header says which";
        ApiError::new(Code::MethodNotAllowed, message)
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

#[cfg(test)]
mod tests;
