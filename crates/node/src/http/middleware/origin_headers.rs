//! Each response says which cluster and which run of a node it comes from, so that a client can tell whom
//! to believe without any permission.
//!
//! A client sends the cluster back, and a node of another cluster then does nothing. A watch sends the run
//! back: see `routes::watch`.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::AppState;
use crate::http::messages::error::{ApiError, Code};

const ASPEN_CLUSTER: HeaderName = HeaderName::from_static("aspen-cluster");
pub(crate) const ASPEN_RUN: HeaderName = HeaderName::from_static("aspen-run");

/// Both are `None` while the node starts.
#[derive(Default)]
pub(super) struct OriginHeaders {
    cluster: Option<HeaderValue>,
    run: Option<HeaderValue>,
}

impl OriginHeaders {
    pub(super) fn of(app: &AppState) -> Self {
        let Ok(node) = app.node() else {
            return Self::default();
        };
        Self {
            cluster: node.served_cluster().and_then(|id| id.try_into().ok()),
            run: node.run_id().try_into().ok(),
        }
    }

    pub(super) fn require_same_cluster(&self, request: &HeaderMap) -> Result<(), ApiError> {
        match (&self.cluster, request.get(ASPEN_CLUSTER)) {
            (Some(own), Some(meant)) if own != meant => Err(ApiError::new(
                Code::OtherCluster,
                "this node is in another cluster than the header Aspen-Cluster names",
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn add_to(self, response: &mut HeaderMap) {
        response.extend(self.cluster.map(|id| (ASPEN_CLUSTER, id)));
        response.extend(self.run.map(|id| (ASPEN_RUN, id)));
    }
}
