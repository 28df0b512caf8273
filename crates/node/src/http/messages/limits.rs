//! Limits of each request and of all requests together: the sizes of bodies, responses and pages, the
//! number of concurrent requests, backups and digests, and the descriptors that clients may use.
//! The time limits of a connection are in `connection`.
//!
//! A request that exceeds a per-request limit gets a 4xx and never reaches the node. If other
//! requests use up the memory, a large request gets 503 and has no effect; a large body first waits
//! for a moment.
//!
//! Memory: a body or a response of at most `SMALL_BYTES` is not counted, because the limit of
//! concurrent requests already bounds their total. A larger one first takes a `Share` of a budget.
//! Bodies have one budget and answers another. So small requests never wait for large ones, and a
//! client that stalls holds up only other large requests.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::build_response::Share;
use super::error::{ApiError, Code};
use aspen_base::model::limits::MAX_VALUE_BYTES;

/// Maximum bytes of a request's body: twice the largest value, to leave room for JSON escapes.
pub(crate) const MAX_BODY_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// Pairs per page when the client gives no limit.
pub(crate) const DEFAULT_PAGE: usize = 100;
/// Maximum pairs per page.
pub const MAX_PAGE: usize = 1000;
/// Maximum bytes of a page's keys and values, unless a single pair is larger.
pub(crate) const MAX_PAGE_BYTES: usize = 1 << 20;

/// The largest `max_lag`, in milliseconds: a day. A client that accepts older data needs no bound.
pub(crate) const MAX_LAG_MS: u64 = 24 * 60 * 60 * 1000;

/// Seconds that a watch waits unless the client says otherwise: less than the timeouts of proxies.
pub(crate) const DEFAULT_WAIT: u64 = 10;
/// The longest `wait` of a watch, in seconds.
pub(crate) const MAX_WAIT: u64 = 300;

/// Maximum concurrent requests. Monitoring requests and `/admin/shutdown` count, but are answered
/// above the limit too. A small request holds at most `SMALL_BYTES` in each direction, so this
/// limit bounds the memory of all small requests.
pub(crate) const MAX_REQUESTS: usize = 1024;
/// Maximum size of a body or a response that needs no share.
const SMALL_BYTES: usize = 16 << 10;
/// The memory budget of all larger bodies: two bodies of the maximum size.
const BODY_BUDGET_BYTES: usize = 2 * MAX_BODY_BYTES;
/// The memory budget of all larger responses: 64 responses of 1 MiB.
const RESPONSE_BUDGET_BYTES: usize = 64 << 20;
/// Backups at the same time; each reads and writes the whole state machine.
const MAX_BACKUPS: usize = 2;
/// Digests and dry runs of a migration at the same time. Each reads the whole state machine. A
/// digest also keeps one read transaction open meanwhile.
const MAX_DIGESTS: usize = 1;

/// Descriptors that client connections must leave free. They are for connections to and from peers,
/// API connections over the limit, the node's data files, backups, and files that are open for a
/// moment. The pool of read connections is counted separately, because its size is a setting.
const RESERVED_DESCRIPTORS: usize = 256;

/// How long a body may take to arrive. It is enough for the largest body (16 MiB) at 5 Mbit/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a large body waits for its share of the memory budget.
const SHARE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node may take to read or write. The node's own timeouts are shorter and give better
/// errors; this timeout is for a disk that does not respond.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// The limits that all requests share.
pub(crate) struct Limits {
    requests: AtomicUsize,
    bodies: Arc<Semaphore>,
    responses: Arc<Semaphore>,
    backups: Arc<Semaphore>,
    digests: Arc<Semaphore>,
}

/// Whether a route's requests are refused under overload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shedding {
    Applies,
    /// Served even under overload: monitoring matters most when the node is busy.
    Exempt,
}

/// A request that is under way; counted until dropped.
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A body that has arrived.
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    pub(crate) bytes: Bytes,
    /// The caller must keep the share until the request is done: the data parsed from the body is
    /// as large as the body.
    pub(crate) share: Option<Share>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests: AtomicUsize::new(0),
            bodies: Arc::new(Semaphore::new(BODY_BUDGET_BYTES)),
            responses: Arc::new(Semaphore::new(RESPONSE_BUDGET_BYTES)),
            backups: Arc::new(Semaphore::new(MAX_BACKUPS)),
            digests: Arc::new(Semaphore::new(MAX_DIGESTS)),
        }
    }
}

impl Limits {
    /// Requests under way.
    pub(crate) fn in_flight(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Counts a request until the returned guard is dropped. The flag is true if the request
    /// exceeds [`MAX_REQUESTS`].
    pub(crate) fn enter(&self) -> (InFlight<'_>, bool) {
        let before = self.requests.fetch_add(1, Ordering::Relaxed);
        (InFlight(&self.requests), before >= MAX_REQUESTS)
    }

    /// A slot for a backup, if there is one left.
    pub(crate) fn backup_slot(&self) -> Result<Share, ApiError> {
        let slot = Arc::clone(&self.backups).try_acquire_owned();
        slot.map_err(|_| {
            let message =
                format!("{MAX_BACKUPS} backups are under way; try again when one is done");
            ApiError::new(Code::Busy, message)
        })
    }

    /// A slot for a digest or a dry run of a migration, if there is one left.
    pub(crate) fn digest_slot(&self) -> Result<Share, ApiError> {
        let slot = Arc::clone(&self.digests).try_acquire_owned();
        slot.map_err(|_| {
            let message =
                "a digest or a dry run of a migration is under way; try again when it is done";
            ApiError::new(Code::Busy, message)
        })
    }

    /// Takes the share for a response of `bytes` bytes; `None` for a small response. Fails at once if
    /// the budget is used up: the data is in memory already, so waiting would only keep it there
    /// longer.
    pub(crate) fn response_share(&self, bytes: usize) -> Result<Option<Share>, ApiError> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let permits = permits(bytes, RESPONSE_BUDGET_BYTES);
        let share = Arc::clone(&self.responses).try_acquire_many_owned(permits);
        share.map(Some).map_err(|_| ApiError::overloaded())
    }

    /// Receives a body, within the size limit and the time limit. Also fails if a large body gets
    /// no share of the memory budget in time.
    pub(crate) async fn receive_body(&self, body: Body) -> Result<ReceivedBody, ApiError> {
        let arrived = timeout(BODY_TIMEOUT, self.collect(body)).await;
        arrived.unwrap_or_else(|_| Err(body_too_slow()))
    }

    async fn collect(&self, mut body: Body) -> Result<ReceivedBody, ApiError> {
        let declared = body.size_hint();
        // A body without a declared length may have any length.
        let max_length = declared.exact().unwrap_or(MAX_BODY_BYTES as u64);
        let max_length = usize::try_from(max_length).unwrap_or(usize::MAX);
        let min_length = usize::try_from(declared.lower()).unwrap_or(usize::MAX);
        let mut share = self.body_share(min_length, max_length).await?;
        // `joined` stays empty until a second frame arrives. Then it holds all frames.
        let (mut first, mut joined) = (Bytes::new(), Vec::new());
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            let frame = frame.map_err(|error| body_error(&error))?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let length = first.len().max(joined.len()) + data.len();
            if share.is_none() {
                share = self.body_share(length, max_length).await?;
            } else if length > MAX_BODY_BYTES {
                return Err(body_too_large());
            }
            if first.is_empty() {
                // The usual case, which needs no copy.
                first = data;
                continue;
            }
            if joined.is_empty() {
                joined.reserve_exact(if share.is_some() {
                    max_length
                } else {
                    SMALL_BYTES
                });
                joined.extend_from_slice(&first);
            }
            joined.extend_from_slice(&data);
        }
        joined.shrink_to_fit();
        let bytes: Bytes = if joined.is_empty() {
            first
        } else {
            joined.into()
        };
        if let Some(share) = &mut share {
            // Release the permits that a body of undeclared length did not need.
            drop(share.split(share.num_permits().saturating_sub(bytes.len())));
        }
        Ok(ReceivedBody { bytes, share })
    }

    /// Waits for the share of a body that has `length` bytes so far and may grow to `max_length`.
    /// Returns `None` as long as the body is small.
    async fn body_share(
        &self,
        length: usize,
        max_length: usize,
    ) -> Result<Option<Share>, ApiError> {
        if length > MAX_BODY_BYTES {
            return Err(body_too_large());
        }
        if length <= SMALL_BYTES {
            return Ok(None);
        }
        let permits = permits(max_length.max(length), BODY_BUDGET_BYTES);
        let share = Arc::clone(&self.bodies).acquire_many_owned(permits);
        match timeout(SHARE_TIMEOUT, share).await {
            Ok(Ok(share)) => Ok(Some(share)),
            _ => Err(ApiError::overloaded()),
        }
    }
}

/// How many client connections the limit of open files allows, if SQLite's pool of read
/// connections needs `pool_descriptors` descriptors.
pub(crate) fn connections_that_fit(pool_descriptors: usize) -> usize {
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((limit, _)) => {
            let limit = usize::try_from(limit).unwrap_or(usize::MAX);
            connections_for_file_limit(limit.saturating_sub(pool_descriptors))
        }
        // If the limit cannot be read, assume that there is no limit.
        Err(_) => usize::MAX,
    }
}

/// How many connections clients may have if `limit` files may be open: at least half of `limit`,
/// even if it is very low.
fn connections_for_file_limit(limit: usize) -> usize {
    limit.saturating_sub(RESERVED_DESCRIPTORS).max(limit / 2)
}

/// The number of permits for `bytes` bytes: one for each byte, but at most the whole budget. A
/// value that a legacy node wrote may be larger than the budget, and must still be readable.
fn permits(bytes: usize, budget: usize) -> u32 {
    u32::try_from(bytes.min(budget)).unwrap_or(u32::MAX)
}

/// The response to a body that ended early. An error of the kind `TimedOut` comes from `connection`,
/// and means that the client stopped sending.
fn body_error(error: &axum::Error) -> ApiError {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        let io = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if io == Some(io::ErrorKind::TimedOut) {
            return body_too_slow();
        }
        cause = error.source();
    }
    ApiError::bad_request("the body broke off")
}

fn body_too_slow() -> ApiError {
    ApiError::new(Code::BodyTooSlow, "the body did not arrive in time")
}

fn body_too_large() -> ApiError {
    let message = format!("the body is larger than {MAX_BODY_BYTES} bytes");
    ApiError::new(Code::BodyTooLarge, message)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::VecDeque;
    use std::task::{Context, Poll};

    use axum::body::HttpBody;
    use http_body::Frame;

    use super::*;

    /// A body in pieces, its length undeclared.
    struct Pieces(VecDeque<Bytes>);

    impl HttpBody for Pieces {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn pieces(lengths: &[usize]) -> Body {
        let pieces = lengths.iter().enumerate();
        let piece = |(n, &length)| Bytes::from(vec![u8::try_from(n).unwrap(); length]);
        Body::new(Pieces(pieces.map(piece).collect()))
    }

    #[tokio::test]
    async fn a_body_is_put_together_from_its_pieces() {
        let limits = Limits::default();
        for lengths in [&[][..], &[0], &[7], &[0, 3, 0, 4], &[20_000, 30_000, 1]] {
            let taken = limits.receive_body(pieces(lengths)).await.unwrap();
            let mut expected = Vec::new();
            for (n, &length) in lengths.iter().enumerate() {
                expected.resize(expected.len() + length, u8::try_from(n).unwrap());
            }
            assert_eq!(taken.bytes, expected);
            assert_eq!(taken.share.is_some(), expected.len() > SMALL_BYTES);
        }
        assert_eq!(limits.bodies.available_permits(), BODY_BUDGET_BYTES);
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_refused_declared_or_not() {
        let limits = Limits::default();
        let largest = limits
            .receive_body(Body::from(vec![b' '; MAX_BODY_BYTES]))
            .await;
        assert_eq!(largest.unwrap().bytes.len(), MAX_BODY_BYTES);
        for body in [
            Body::from(vec![b' '; MAX_BODY_BYTES + 1]),
            pieces(&[MAX_BODY_BYTES, 1]),
            pieces(&[1, MAX_BODY_BYTES]),
            pieces(&[MAX_BODY_BYTES + 1]),
        ] {
            let refused = limits.receive_body(body).await.unwrap_err();
            assert_eq!(refused.code(), Code::BodyTooLarge);
        }
        assert_eq!(limits.bodies.available_permits(), BODY_BUDGET_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_wait_for_each_other_and_small_ones_never_wait() {
        let limits = Limits::default();
        let large = || limits.receive_body(Body::from(vec![b' '; MAX_BODY_BYTES]));
        let (first, _second) = (large().await.unwrap(), large().await.unwrap());
        assert_eq!(large().await.unwrap_err().code(), Code::Overloaded);
        let small = limits
            .receive_body(Body::from(vec![b' '; SMALL_BYTES]))
            .await;
        assert!(small.unwrap().share.is_none());
        let (third, ()) = tokio::join!(large(), async { drop(first) });
        assert!(third.unwrap().share.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_stalls_times_out() {
        struct Stalled;
        impl HttpBody for Stalled {
            type Data = Bytes;
            type Error = !;
            fn poll_frame(
                self: Pin<&mut Self>,
                _: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
                Poll::Pending
            }
        }
        let given_up = Limits::default().receive_body(Body::new(Stalled)).await;
        assert_eq!(given_up.unwrap_err().code(), Code::BodyTooSlow);
    }

    #[tokio::test]
    async fn a_body_that_the_connection_gave_up_was_too_slow_and_any_other_broke_off() {
        struct Broken(io::ErrorKind);
        impl HttpBody for Broken {
            type Data = Bytes;
            type Error = io::Error;
            fn poll_frame(
                self: Pin<&mut Self>,
                _: &mut Context<'_>,
            ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
                Poll::Ready(Some(Err(self.0.into())))
            }
        }
        for (kind, code) in [
            (io::ErrorKind::TimedOut, Code::BodyTooSlow),
            (io::ErrorKind::ConnectionReset, Code::BadRequest),
        ] {
            let refused = Limits::default()
                .receive_body(Body::new(Broken(kind)))
                .await;
            assert_eq!(refused.unwrap_err().code(), code);
        }
    }

    #[test]
    fn answers_hold_their_memory_budget_until_they_are_dropped() {
        let limits = Limits::default();
        assert!(limits.response_share(SMALL_BYTES).unwrap().is_none());
        let all = limits.response_share(usize::MAX).unwrap();
        let refused = limits.response_share(SMALL_BYTES + 1).unwrap_err();
        assert_eq!(refused.code(), Code::Overloaded);
        drop(all);
        assert!(limits.response_share(SMALL_BYTES + 1).unwrap().is_some());
    }

    #[test]
    fn one_digest_is_computed_at_a_time() {
        let limits = Limits::default();
        let first = limits.digest_slot().unwrap();
        assert_eq!(limits.digest_slot().unwrap_err().code(), Code::Busy);
        drop(first);
        assert!(limits.digest_slot().is_ok());
    }

    #[test]
    fn requests_are_counted_while_they_last() {
        let limits = Limits::default();
        let entered: Vec<_> = (0..MAX_REQUESTS).map(|_| limits.enter()).collect();
        assert!(entered.iter().all(|(_, too_many)| !too_many));
        assert!(limits.enter().1);
        drop(entered);
        assert_eq!(limits.in_flight(), 0);
    }

    /// With the usual limit of 1024 files, clients could take every descriptor. Backups and peer
    /// connections then failed for lack of descriptors.
    #[test]
    fn clients_cannot_take_all_descriptors() {
        for (limit, expected) in [(0, 0), (64, 32), (1024, 768), (65_536, 65_280)] {
            assert_eq!(connections_for_file_limit(limit), expected, "{limit}");
        }
    }
}
