//! One connection: HTTP/1, with a deadline for everything that the client has to do.
//!
//! A client can occupy a connection without using it in five ways, each with a limit in
//! [`Timeouts`]:
//!
//! | the client | limit | then |
//! |---|---|---|
//! | does not finish the head of a request (the first one included) | `head` | closed |
//! | sends no next request | `idle` | closed |
//! | does not send the rest of a body that the route waits for | `stall` | the body ends in an error of the kind [`TimedOut`](io::ErrorKind::TimedOut), so that the route can answer; if it does not, closed |
//! | does not read the bytes of a response | `stall` | closed |
//! | is slow to read a large response, which holds a share of the memory budget | `stall`, plus `mebibyte` for each MiB | closed |
//!
//! Invariants:
//! - [`Activity`] tracks what the connection waits for. It uses only the transferred bytes and
//!   hyper's calls of the request handler, never hyper's internal state.
//! - The timer is not reset for each request. It is reset only after it has fired, or when a new
//!   deadline is earlier than the timer.
//! - On a stop, a connection closes at once if it is idle or has sent only a part of a head.
//!   Requests under way are answered with `Connection: close`. From then on, `linger` replaces the
//!   limits `head`, `idle` and `stall`.
//! - If a client is still sending when the node closes the connection, the node first reads and
//!   discards the input for a while. Otherwise the kernel would reset the connection, and the
//!   client could lose the response.
//!
//! Two options of hyper are not used. `header_read_timeout` also counts the idle time between
//! requests. `pipeline_flush` delays a response while a part of the next request is in the buffer,
//! and then buffers responses without a limit.

mod activity;
pub(super) mod turns;

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tower_service::Service as _;

use self::activity::{Activity, Stage};
use self::turns::Turns;
use crate::http::messages::build_response::HoldsMemory;
use crate::http::messages::error::Code;
use crate::http::messages::event_stream;
use crate::http::messages::requester::Arrival;
use crate::http::middleware::request_guard::RequestGuard;
use crate::http::routes::legacy::error::refusal_for;
use aspen_base::net::lingering_close::{Drain, LINGER_TIME};
use aspen_base::os::client_socket::ClientSocket;
use aspen_base::protocol::api::watch;
use aspen_base::telemetry::Chain;

/// Maximum bytes of a request's line and headers together, as in most servers.
pub(super) const MAX_HEAD: usize = 16 * 1024;
/// Maximum bytes that a connection buffers in each direction. A larger body passes in several
/// parts.
const MAX_BUFFER: usize = 64 * 1024;

/// How long a client may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// From the first byte of a request's head to its last byte. For the first request, the time
    /// starts when the connection opens. A TLS handshake has the same limit.
    pub(crate) head: Duration,
    /// Between a response and the next request.
    pub(crate) idle: Duration,
    /// Between bytes of a body, in either direction.
    pub(crate) stall: Duration,
    /// For each MiB of a response that waits in memory, in addition to one `stall`.
    pub(crate) mebibyte: Duration,
    /// For reading and discarding the client's input after the last response. Once the node stops, it
    /// also replaces `head`, `idle` and `stall`.
    pub(crate) linger: Duration,
}

impl Default for Timeouts {
    /// The reasons for the values:
    ///
    /// - `head`: a slow-loris attack can hold a connection for only 10 s.
    /// - `idle`: load balancers close idle connections after 60 s, and they should close first.
    /// - `stall`: a working network never pauses this long. It is also longer than the 30 s that a
    ///   route waits for a body, so the route can still answer.
    /// - `mebibyte`: a client may read a response as slowly as 0.5 Mbit/s.
    fn default() -> Self {
        Self {
            head: Duration::from_secs(10),
            idle: Duration::from_secs(75),
            stall: Duration::from_secs(45),
            mebibyte: Duration::from_secs(16),
            linger: LINGER_TIME,
        }
    }
}

/// Serves requests on `stream` until either side closes it, or the client misses a deadline. Once
/// `stop` resolves, only the request under way is still answered. `socket` is that of `stream`.
pub(super) async fn drive<S>(
    stream: S,
    socket: Option<ClientSocket>,
    router: Router,
    guard: Arc<RequestGuard>,
    timeouts: Timeouts,
    turns: Turns,
    stop: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let activity = SharedActivity::new(Mutex::new(Activity::new()));
    activity.lock().socket = socket;
    let io = TokioIo::new(TrackedStream {
        stream,
        activity: activity.clone(),
        drain: None,
        peeked: None,
        linger: timeouts.linger,
    });
    let service_activity = activity.clone();
    let service = service_fn(move |request| {
        respond(
            request,
            router.clone(),
            Arc::clone(&guard),
            service_activity.clone(),
            timeouts,
        )
    });
    let mut connection = pin!(http1_options().serve_connection(io, service));
    let mut stop = pin!(stop);
    let mut timer = pin!(tokio::time::sleep(timeouts.head));
    let mut stopping = false;
    let serving = poll_fn(|cx| {
        loop {
            if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                if let Err(error) = ended {
                    count_refusal(&error);
                    tracing::debug!(
                        target: "aspen::http::connection",
                        "A connection ended: {}", Chain(&error)
                    );
                }
                return Poll::Ready(());
            }
            if !stopping && stop.as_mut().poll(cx).is_ready() {
                stopping = true;
                if activity.lock().has_partial_head() {
                    return Poll::Ready(());
                }
                connection.as_mut().graceful_shutdown();
                continue;
            }
            let missed = loop {
                let Some((deadline, missed)) = activity.lock().deadline(&timeouts, stopping) else {
                    return Poll::Pending;
                };
                if deadline < timer.deadline() {
                    timer.as_mut().reset(deadline);
                }
                ready!(timer.as_mut().poll(cx));
                if deadline <= Instant::now() {
                    break missed;
                }
                timer.as_mut().reset(deadline);
            };
            if !activity.lock().expire(missed) {
                return Poll::Ready(());
            }
        }
    });
    turns.run(pin!(serving), &activity).await;
}

fn http1_options() -> http1::Builder {
    let mut options = http1::Builder::new();
    options
        .header_read_timeout(None)
        // A client that has sent everything may close its side and still read.
        .half_close(true)
        .max_header_size(MAX_HEAD)
        .max_buf_size(MAX_BUFFER);
    options
}

/// Counts the responses that hyper gives by itself to bytes that are not a valid request: 431 and
/// 400.
fn count_refusal(error: &hyper::Error) {
    if error.is_parse_too_large() {
        Code::HeadTooLarge.count();
    } else if error.is_parse() {
        Code::BadRequest.count();
    }
}

/// Admits and routes a request, and tracks the bodies of the request and the response.
fn respond(
    mut request: Request<Incoming>,
    mut router: Router,
    guard: Arc<RequestGuard>,
    activity: SharedActivity,
    timeouts: Timeouts,
) -> impl Future<Output = Result<Response<ResponseBody>, !>> + use<> {
    let has_no_body = request.body().is_end_stream();
    activity.lock().begin_request(has_no_body);
    let arrival = Arrival::on(activity.lock().socket, request.headers());
    let mut owner_check = None;
    let admitted = guard.admit(&mut request).map(|check| owner_check = check);
    activity.lock().is_watch = has_no_body && request.uri().path() == watch::PATH;
    let routed = match admitted {
        Ok(()) => Ok(router.call(request.map(|body| {
            if has_no_body {
                // An empty body needs no allocation, unlike a boxed one.
                Body::empty()
            } else {
                Body::new(RequestBody {
                    body,
                    activity: activity.clone(),
                })
            }
        }))),
        Err(refusal) if request.uri().path() == watch::PATH => Err(event_stream::refusal(
            request.uri(),
            request.headers(),
            refusal,
        )),
        Err(refusal) => Err(refusal_for(request.uri().path(), refusal)),
    };
    async move {
        // A watch may have much to read and to encode before its first byte.
        poll_fn(|_| activity.lock().poll_may_send()).await;
        // A route does nothing until its future is polled.
        let routed = match owner_check {
            Some(check) => Box::pin(check.refusal()).await.map_or(routed, Err),
            None => routed,
        };
        let mut response = match routed {
            Ok(route) => {
                let Ok(response) = arrival.serve(route).await;
                response
            }
            Err(refused) => refused,
        };
        // If the route has left the body unread, and its rest has not arrived, hyper closes the
        // connection. It must decide that before it writes the head, to say `Connection: close`.
        let has_unread_input = activity.lock().has_unread_input;
        if has_unread_input {
            tokio::task::yield_now().await;
        }
        guard.add_response_headers(response.headers_mut());
        let holds_memory = response.extensions().get::<HoldsMemory>().is_some();
        let timeouts = holds_memory.then_some(timeouts);
        Ok(response.map(|body| ResponseBody {
            body,
            activity,
            timeouts,
        }))
    }
}

/// [`Activity`], shared by the parts of one connection. They run in one task, so the lock is
/// uncontended, unless a route reads the body in another task.
type SharedActivity = Arc<Mutex<Activity>>;

/// A stream that reports its reads and writes to `Activity`.
struct TrackedStream<S> {
    stream: S,
    activity: SharedActivity,
    /// Set once the writing side is closed.
    drain: Option<Drain>,
    /// The first byte of the next request, if it came during a watch.
    peeked: Option<u8>,
    linger: Duration,
}

impl<S: AsyncRead + Unpin> TrackedStream<S> {
    /// Fails if a watcher has closed the connection. hyper does not read while it answers, so the
    /// watcher would keep its place for minutes.
    fn require_watcher(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let activity = self.activity.lock();
        if activity.is_watch && activity.stage == Stage::Responding && self.peeked.is_none() {
            let mut byte = [0];
            let mut buffer = ReadBuf::new(&mut byte);
            if Pin::new(&mut self.stream)
                .poll_read(cx, &mut buffer)?
                .is_ready()
            {
                self.peeked = Some(
                    *buffer
                        .filled()
                        .first()
                        .ok_or(io::ErrorKind::ConnectionAborted)?,
                );
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = match self.peeked.take_if(|_| buffer.remaining() > 0) {
            Some(byte) => {
                buffer.put_slice(&[byte]);
                Poll::Ready(Ok(()))
            }
            None => Pin::new(&mut self.stream).poll_read(cx, buffer),
        };
        if buffer.filled().len() > before {
            self.activity.lock().record_read();
        }
        polled
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.activity.lock().poll_may_send());
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.activity.lock().record_write(&polled);
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.activity.lock().poll_may_send());
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.activity.lock().record_write(&polled);
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.activity.lock().record_flush(&polled);
        self.require_watcher(cx)?;
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let drain = match &mut this.drain {
            Some(drain) => drain,
            None => {
                let polled = Pin::new(&mut this.stream).poll_shutdown(cx);
                let mut activity = this.activity.lock();
                activity.record_progress(&polled);
                ready!(polled)?;
                if !activity.has_unread_input {
                    return Poll::Ready(Ok(()));
                }
                activity.enter(Stage::Closing);
                this.drain.insert(Drain::new(this.linger))
            }
        };
        drain.poll(&mut this.stream, cx).map(Ok)
    }
}

/// The body of a request. It records when the route waits for more bytes.
struct RequestBody {
    body: Incoming,
    activity: SharedActivity,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        if self.activity.lock().body_expired {
            let reason = "the rest of the request's body did not come";
            let error = io::Error::new(io::ErrorKind::TimedOut, reason);
            return Poll::Ready(Some(Err(error.into())));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let mut activity = self.activity.lock();
        match &polled {
            Poll::Pending => {
                activity.body_awaited_since.get_or_insert_with(Instant::now);
            }
            Poll::Ready(_) => {
                activity.body_awaited_since = None;
                activity.has_unread_input = !self.body.is_end_stream();
            }
        }
        polled.map(|frame| Some(frame?.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut activity = self.activity.lock();
        // If the body has timed out, keep the deadline: it now limits how long the route may take
        // to answer.
        if !activity.body_expired {
            activity.body_awaited_since = None;
        }
    }
}

/// The body of a response; once it is dropped, the next request may come.
struct ResponseBody {
    body: Body,
    activity: SharedActivity,
    /// Set if the response holds a share of the memory budget: the client must then read the whole
    /// response by a deadline.
    timeouts: Option<Timeouts>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Otherwise each connection would wait for its turn with a full buffer.
        ready!(self.activity.lock().poll_may_send());
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let (Some(timeouts), Poll::Ready(Some(Ok(frame)))) = (&self.timeouts, &polled) {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            self.activity
                .lock()
                .extend_delivery_deadline(bytes, timeouts);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let mut activity = self.activity.lock();
        activity.body_awaited_since = None;
        activity.enter(Stage::Idle);
    }
}

#[cfg(test)]
mod tests;
