//! The listener: accepts connections up to a limit, and serves each in a task of its own.
//! It uses `messages`, `access`, `middleware`, and the errors of `routes::legacy`.
//!
//! A connection over the limit gets one response and is closed. If it stayed in the backlog, its
//! client would wait and not try another node. The response is 503, except for monitoring: a
//! supervisor that gets no response would kill the node. Only a few such connections are open at a
//! time. A new one closes the oldest, so that silent connections do not keep a probe out.
//!
//! Failure points:
//! - There is no descriptor or no memory for another connection: the server logs a rate-limited
//!   warning, and tries again after a growing pause. Clients alone cannot use up the descriptors,
//!   because some are reserved for storage and peers.
//! - A connection is aborted before it is accepted: the next is accepted at once.
//! - Accepting fails for another reason, such as a security module that forbids it: the server also
//!   logs a warning, and tries again after a growing pause.
//! - Accepting fails permanently: [`serve`] returns the error.
//! - [`serve`] is dropped: accepting ends, and connections stop as in a requested stop.

pub(crate) mod connection;

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::connection::turns::Turns;
use self::connection::{Timeouts, drive};
use super::access::reload_tls_and_tokens::ListenerAccess;
use super::messages::error::Code;
use super::messages::limits;
use super::middleware::request_guard::RequestGuard;
use aspen_base::os::client_socket::ClientSocket;
use aspen_base::telemetry::rate_limit::RateLimit;
use aspen_base::telemetry::{counters, events};

/// The pauses after accepting has failed, first and longest.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// How long a stop lets a new connection send its first request. Clients try again if an idle
/// connection closes, but not if a new one does.
const FIRST_REQUEST_TIME: Duration = Duration::from_millis(100);
/// Connections over the limit that are open at a time.
const MAX_OVER_LIMIT: usize = 64;
/// How often to log that connections are rejected, or cannot be accepted.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Serves `router` on `listener`, behind `access`, until `stop` resolves. Then finishes the
/// requests under way, and returns once the last connection within the limit is closed. The caller
/// must limit how long requests may take. The connection limit is lowered, if necessary, to keep
/// `pool_descriptors` file descriptors free, in addition to the usual reserve.
///
/// # Errors
/// When the listener fails permanently.
pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    access: ListenerAccess,
    timeouts: Timeouts,
    pool_descriptors: usize,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let address = listener.local_addr()?;
    let handler = ConnectionHandler {
        guard: Arc::new(RequestGuard::new(address, access.clone())),
        router,
        access,
        timeouts,
        turns: Turns::new(),
    };
    // Each connection holds a receiver. So the sender counts the connections, signals them to stop,
    // and detects when the last one has closed.
    let (connections, _) = watch::channel(false);
    let mut over_limit = OverLimit::new(address, handler.clone());
    let mut accept_log_limit = RateLimit::new(LOG_INTERVAL);
    let descriptor_limit = limits::connections_that_fit(pool_descriptors);
    let (mut stop, mut accepted_at) = (pin!(stop), Instant::now());
    loop {
        let stream = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = accept(|| listener.accept(), &mut accept_log_limit) => accepted?,
        };
        accepted_at = Instant::now();
        let limit = handler.access.max_connections().min(descriptor_limit);
        counters::CONNECTION_LIMIT.set(limit as u64);
        if connections.receiver_count() >= limit {
            over_limit.respond_once(stream, limit);
            // `respond_once` may have aborted the oldest connection over the limit. Yield, so that
            // the runtime drops that task and frees its descriptor.
            yield_now().await;
            continue;
        }
        let (handler, mut stopping) = (handler.clone(), connections.subscribe());
        tokio::spawn(async move {
            let _open = counters::CONNECTIONS.inc_guard();
            handler.serve(stream, &mut stopping).await;
            // Kept to the end: this receiver counts the connection.
            drop(stopping);
        });
    }
    drop(listener);
    let _ = timeout_at(accepted_at + FIRST_REQUEST_TIME, connections.closed()).await;
    connections.send_replace(true);
    connections.closed().await;
    Ok(())
}

/// All that is needed to serve a connection.
#[derive(Clone)]
struct ConnectionHandler {
    router: Router,
    guard: Arc<RequestGuard>,
    access: ListenerAccess,
    timeouts: Timeouts,
    turns: Turns,
}

impl ConnectionHandler {
    async fn serve(self, stream: TcpStream, stopping: &mut watch::Receiver<bool>) {
        let guard = Arc::new(self.guard.for_connection(&stream));
        let router = self.router;
        let timeouts = self.timeouts;
        set_socket_options(&stream, timeouts);
        let descriptor = stream.as_raw_fd();
        let mut stop = pin!(async {
            // An error means that the server has dropped the sender. That is a reason to stop, too.
            let _ = stopping.wait_for(|stop| *stop).await;
        });
        let Some(tls) = self.access.tls() else {
            let socket = Some(ClientSocket::accepted(descriptor, false));
            return drive(stream, socket, router, guard, timeouts, self.turns, stop).await;
        };
        let handshake = tls.acceptor().accept(stream);
        let stream = tokio::select! {
            () = &mut stop => return,
            done = timeout(timeouts.head, handshake) => match done {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    counters::HANDSHAKES_FAILED.inc();
                    return tracing::debug!(
                        target: "aspen::http::server",
                        "A TLS handshake failed: {error}"
                    );
                }
                Err(_) => {
                    counters::HANDSHAKES_FAILED.inc();
                    return tracing::debug!(
                        target: "aspen::http::server",
                        "A TLS handshake took too long"
                    );
                }
            },
        };
        let socket = Some(ClientSocket::accepted(descriptor, true));
        drive(stream, socket, router, guard, timeouts, self.turns, stop).await;
    }
}

/// Sets the options of a socket. Errors are ignored: they mean that the connection is already
/// closed, and the first read or write reports that.
fn set_socket_options(stream: &TcpStream, timeouts: Timeouts) {
    let _ = stream.set_nodelay(true);
    // After a close, the kernel still sends the remaining data. This option limits for how long.
    let user_timeout = u32::try_from(2 * timeouts.stall.as_millis()).unwrap_or(u32::MAX);
    let _ = setsockopt(stream, sockopt::TcpUserTimeout, &user_timeout);
}

/// Returns the next connection from `next`, and retries after errors that are not permanent.
async fn accept<F>(next: impl Fn() -> F, rate_limit: &mut RateLimit) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<(TcpStream, std::net::SocketAddr)>>,
{
    let mut pause = BACKOFF.0;
    loop {
        let error = match next().await {
            Ok((stream, _)) => return Ok(stream),
            Err(error) => error,
        };
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EBADF | Errno::EINVAL | Errno::ENOTSOCK | Errno::EFAULT) => {
                return Err(error);
            }
            // The connection was gone before it was accepted.
            Some(Errno::ECONNABORTED) => {
                tracing::debug!(
                    target: "aspen::http::server",
                    "A connection was not accepted: {error}"
                );
                continue;
            }
            _ if rate_limit.allow().is_none() => {}
            Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOBUFS | Errno::ENOMEM) => tracing::warn!(
                target: "aspen::http::server",
                MESSAGE_ID = events::DESCRIPTORS_EXHAUSTED,
                "No connection can be accepted: {error}; new connections wait until others close. \
                 Raise the limit of open files (LimitNOFILE=), or lower http.max_connections"
            ),
            // Other errors may concern only one connection (see accept(2)), or repeat for every
            // connection.
            _ => tracing::warn!(
                target: "aspen::http::server",
                MESSAGE_ID = events::DESCRIPTORS_EXHAUSTED,
                "A connection was not accepted: {error}; the node tries again after a pause"
            ),
        }
        sleep(pause).await;
        pause = (2 * pause).min(BACKOFF.1);
    }
}

/// Gives each connection over the limit one response, and logs a rate-limited warning.
struct OverLimit {
    log_limit: RateLimit,
    /// How many connections have been over the limit since the start.
    count: u64,
    /// The tasks of these connections, the oldest first.
    open: VecDeque<AbortHandle>,
    handler: ConnectionHandler,
}

impl OverLimit {
    fn new(address: std::net::SocketAddr, mut handler: ConnectionHandler) -> Self {
        let guard = RequestGuard::over_the_limit(address, handler.access.clone());
        handler.guard = Arc::new(guard);
        // Short timeouts: a client that has a request sends it at once.
        handler.timeouts.head = handler.timeouts.linger;
        handler.timeouts.stall = handler.timeouts.linger;
        Self {
            log_limit: RateLimit::new(LOG_INTERVAL),
            count: 0,
            open: VecDeque::new(),
            handler,
        }
    }

    fn respond_once(&mut self, stream: TcpStream, limit: usize) {
        self.count += 1;
        if self.log_limit.allow().is_some() {
            tracing::warn!(
                target: "aspen::http::server",
                MESSAGE_ID = events::CONNECTIONS_EXHAUSTED,
                ASPEN_CONNECTIONS = limit,
                "There are {limit} connections and no more are taken; {} turned away so far. \
                 Find out who opens so many, or raise http.max_connections \
                 (and LimitNOFILE=, if the limit of open files allows no more connections)",
                self.count
            );
        }
        self.open.retain(|task| !task.is_finished());
        if self.open.len() >= MAX_OVER_LIMIT
            && let Some(oldest) = self.open.pop_front()
        {
            oldest.abort();
            // The aborted connection gets no response, but the metrics count it as refused.
            Code::TooManyConnections.count();
        }
        let handler = self.handler.clone();
        let task = tokio::spawn(async move {
            // A server stop does not wait for this connection.
            let (_serving, mut stopping) = watch::channel(false);
            handler.serve(stream, &mut stopping).await;
        });
        self.open.push_back(task.abort_handle());
    }
}

#[cfg(test)]
mod tests;
