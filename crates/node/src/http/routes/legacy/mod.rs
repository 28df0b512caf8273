//! The routes and metrics of the legacy release, translated to requests to the node
//! (`docs/migrate/legacy-reference.md`). No other code knows their names or bodies.
//!
//! They pass the same guard and limits as every route. The code before the router therefore asks
//! `paths` what a path needs, and `error` for the form of a refusal.

mod body;
pub(crate) mod error;
mod gone;
mod keys;
mod maintenance;
mod members;
pub(super) mod metrics;
pub(crate) mod paths;
mod raft_state;

use utoipa::openapi::Deprecated;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

use crate::http::AppState;
use crate::http::messages::limits::Shedding;

type LegacyRoute = UtoipaMethodRouter<AppState>;

/// All legacy routes, described as deprecated. `route` adds admission control.
pub(super) fn router(
    route: impl Fn(LegacyRoute, Shedding) -> LegacyRoute,
) -> OpenApiRouter<AppState> {
    let mut router = OpenApiRouter::default()
        .routes(route(routes!(keys::read), Shedding::Applies))
        .routes(route(routes!(keys::write), Shedding::Applies))
        .routes(route(routes!(raft_state::leader), Shedding::Exempt))
        .routes(route(routes!(raft_state::raft_metrics), Shedding::Exempt))
        .routes(route(
            routes!(maintenance::trigger_snapshot),
            Shedding::Applies,
        ))
        .routes(route(
            routes!(maintenance::checkpoint_wal),
            Shedding::Applies,
        ))
        .routes(route(routes!(members::init), Shedding::Applies))
        .routes(route(routes!(members::add_learner), Shedding::Applies))
        .routes(route(
            routes!(members::change_membership),
            Shedding::Applies,
        ))
        .routes(route(routes!(members::promote_learner), Shedding::Applies))
        .routes(route(routes!(gone::add_peer), Shedding::Applies))
        .routes(route(routes!(gone::node_info), Shedding::Applies))
        .routes(route(routes!(gone::cluster_ticket), Shedding::Applies));
    for path in router.get_openapi_mut().paths.paths.values_mut() {
        for operation in path.get.iter_mut().chain(&mut path.post) {
            operation.deprecated = Some(Deprecated::True);
        }
    }
    router
}
