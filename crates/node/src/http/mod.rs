//! The HTTP API. The listener is bound before a migration begins, so that a restart refuses
//! connections only for a moment. Until the node serves, the health routes and `/metrics` report
//! its state, and everything else answers 503 with `Retry-After`.
//!
//! A request passes `listener`, `middleware` and one of `routes`. `app_state` is what all routes
//! share, and what the service updates.
//!
//! Nothing here depends on the backend. No line of the text log or the journal holds a key or a
//! value.

mod access;
mod app_state;
mod key_counter;
mod listener;
mod messages;
mod middleware;
mod request_metrics;
mod routes;

use std::future::Future;

use tokio::net::TcpListener;

pub use self::access::reload_tls_and_tokens::ListenerAccess;
pub(crate) use self::access::tls::TlsError;
pub(crate) use self::app_state::EmptyStart;
pub(crate) use self::app_state::{AppState, KeptFile, NodePhase, Progress, Step};
pub(crate) use self::listener::connection::Timeouts;
#[doc(hidden)]
#[cfg(feature = "fuzzing")]
pub use self::messages::event_stream::watch_event;
pub use self::messages::{input, limits};
use self::routes::router;

/// Serves until `stop` resolves, then finishes the requests under way. Clients cannot take the
/// `pool_descriptors` file descriptors that the storage needs for its read connections.
///
/// # Errors
/// When the listener fails.
pub(crate) async fn serve(
    listener: TcpListener,
    app: AppState,
    access: ListenerAccess,
    pool_descriptors: usize,
    stop: impl Future<Output = ()>,
) -> std::io::Result<()> {
    let (router, timeouts) = (router(app), Timeouts::default());
    listener::serve(listener, router, access, timeouts, pool_descriptors, stop).await
}

#[cfg(test)]
mod tests;
