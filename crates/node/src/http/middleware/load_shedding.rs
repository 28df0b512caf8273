//! A layer before every route: it counts requests, refuses them when there are too many, and counts
//! the responses. The server has already checked whether the client may send the request
//! (`request_guard`).

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::MethodRouter;

use super::origin_headers::OriginHeaders;
use crate::http::AppState;
use crate::http::messages::error::ApiError;
use crate::http::messages::limits::Shedding;
use crate::http::request_metrics::{Series, method_index};
use crate::http::routes::legacy::error::refusal_for;
use aspen_base::protocol::api::watch;

/// Admission control for one route.
struct Admission {
    app: AppState,
    series: Series,
    shedding: Shedding,
}

/// Adds admission control to all methods of a route, including those that the route answers with
/// 405.
pub(crate) fn wrap(
    methods: MethodRouter<AppState>,
    app: &AppState,
    template: &str,
    shedding: Shedding,
) -> MethodRouter<AppState> {
    let admission = Arc::new(Admission {
        app: app.clone(),
        series: app.metrics().route(template),
        shedding,
    });
    methods.layer(middleware::from_fn_with_state(admission, admit))
}

async fn admit(State(admission): State<Arc<Admission>>, request: Request, next: Next) -> Response {
    let began = Instant::now();
    let method = method_index(request.method());
    // `_in_flight` also ends the count if this future is dropped because the client disconnected.
    let (in_flight, too_many) = admission.app.limits().enter();
    // Watchers have their own limit, and must not use up this one.
    let _in_flight = (request.uri().path() != watch::PATH).then_some(in_flight);
    let origin = OriginHeaders::of(&admission.app);
    let mut response = if too_many && admission.shedding == Shedding::Applies {
        refusal_for(request.uri().path(), ApiError::overloaded())
    } else if let Err(refusal) = origin.require_same_cluster(request.headers()) {
        refusal_for(request.uri().path(), refusal)
    } else {
        next.run(request).await
    };
    origin.add_to(response.headers_mut());
    admission
        .series
        .record_response(method, response.status(), began.elapsed());
    response
}
