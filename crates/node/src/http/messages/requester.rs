//! The [`Requester`] of the request that the current task serves. The listener knows it, and each
//! write needs it, whichever route makes that write.

use axum::http::{HeaderMap, HeaderName};

use super::error::{ApiError, Code};
use crate::raft::Requester;
use aspen_base::os::client_socket::ClientSocket;

/// An index that the client had seen before it first sent a write.
const IDEMPOTENCY_AFTER: HeaderName = HeaderName::from_static("idempotency-after");

tokio::task_local! {
    /// `None` if the request has an invalid [`IDEMPOTENCY_AFTER`].
    static CURRENT: Option<Requester>;
}

/// The requester of a request that has just arrived.
pub(crate) struct Arrival(Option<Requester>);

impl Arrival {
    pub(crate) fn on(socket: Option<ClientSocket>, headers: &HeaderMap) -> Self {
        let mut requester = Requester::on(socket);
        for field in headers.get_all(IDEMPOTENCY_AFTER) {
            match field.to_str().ok().and_then(index) {
                Some(index) if requester.after.is_none() => requester.after = Some(index),
                _ => return Self(None),
            }
        }
        Self(Some(requester))
    }

    /// Runs the request's route.
    pub(crate) fn serve<F: Future>(self, route: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self.0, route)
    }
}

/// Accepts exactly what the description of the API allows: up to 20 digits.
fn index(text: &str) -> Option<u64> {
    let is_valid = (1..=20).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| text.parse().unwrap_or(u64::MAX))
}

pub(crate) fn current() -> Result<Requester, ApiError> {
    let current = CURRENT.try_get();
    let current = current.unwrap_or_else(|_| Some(Requester::on(None)));
    current.ok_or_else(|| {
        let message = "Idempotency-After must be one index, as in the header Aspen-Index";
        ApiError::new(Code::InvalidIdempotencyKey, message)
    })
}
