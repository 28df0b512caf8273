//! The state of a connection, and the client's deadlines.

use std::io;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use super::Timeouts;
use aspen_base::os::client_socket::ClientSocket;

/// A poll ends with the write that brings it to this size, which takes a fraction of a millisecond
/// to encode and to encrypt.
pub(super) const TURN_BYTES: usize = 64 << 10;

/// What a connection has done in its current poll.
#[derive(Debug, Default)]
pub(super) struct CurrentPoll {
    pub(super) sent: usize,
    pub(super) has_turn: bool,
    pub(super) wants_turn: bool,
}

/// What the connection waits for the client to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// To send the rest of a head.
    Head,
    /// Nothing: the node is processing the request.
    Responding,
    /// To send a next request.
    Idle,
    /// To stop sending; the last response has been sent.
    Closing,
}

/// Which deadline a client has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissedDeadline {
    /// The deadline for the rest of a request's body. The route gets an error, and can still
    /// answer.
    Body,
    /// Any other deadline. The connection is closed.
    Other,
}

/// The state of a connection, and when that state began.
#[derive(Debug)]
pub(super) struct Activity {
    pub(super) stage: Stage,
    since: Instant,
    /// Since when the route waits for the next bytes of the body, if it does.
    pub(super) body_awaited_since: Option<Instant>,
    /// The route got an error, because the rest of the body did not come.
    pub(super) body_expired: bool,
    /// When the client stopped reading, if it has stopped.
    blocked_since: Option<Instant>,
    /// The deadline for the client to read the large responses that wait for it in memory.
    delivery_deadline: Option<Instant>,
    /// A request has begun to arrive, and the node has not read its end.
    pub(super) has_unread_input: bool,
    /// The request is a watch, which ends when the client closes its side.
    pub(super) is_watch: bool,
    pub(super) socket: Option<ClientSocket>,
    /// The time that the last response has taken.
    last_response: Option<Duration>,
    pub(super) poll: CurrentPoll,
}

impl Activity {
    pub(super) fn new() -> Self {
        Self {
            stage: Stage::Head,
            since: Instant::now(),
            body_awaited_since: None,
            body_expired: false,
            blocked_since: None,
            delivery_deadline: None,
            has_unread_input: false,
            is_watch: false,
            socket: None,
            last_response: None,
            poll: CurrentPoll::default(),
        }
    }

    pub(super) fn enter(&mut self, stage: Stage) {
        let now = Instant::now();
        if self.stage == Stage::Responding {
            self.last_response = Some(now - self.since);
        }
        (self.stage, self.since) = (stage, now);
    }

    /// Pending if the connection has to wait for a turn. `Turns::run` then polls it again.
    pub(super) fn poll_may_send(&mut self) -> Poll<()> {
        if self.poll.sent < TURN_BYTES && (self.poll.has_turn || !self.is_watch) {
            return Poll::Ready(());
        }
        self.poll.wants_turn = true;
        Poll::Pending
    }

    /// Records that bytes have arrived.
    pub(super) fn record_read(&mut self) {
        if self.stage == Stage::Idle {
            self.enter(Stage::Head);
        }
        if self.stage == Stage::Head {
            self.has_unread_input = true;
        }
    }

    /// Records that the head of a request is complete.
    pub(super) fn begin_request(&mut self, has_no_body: bool) {
        if let Some(socket) = &mut self.socket {
            socket.begin_request(self.last_response, self.stage == Stage::Idle);
        }
        self.enter(Stage::Responding);
        self.body_awaited_since = None;
        self.body_expired = false;
        self.has_unread_input = !has_no_body;
    }

    /// Records whether a write, a flush or a shutdown is blocked by the client.
    pub(super) fn record_progress<T>(&mut self, polled: &Poll<T>) {
        match polled {
            Poll::Ready(_) => self.blocked_since = None,
            Poll::Pending => {
                self.blocked_since.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Starts or extends the delivery deadline, because `bytes` more bytes wait in memory.
    pub(super) fn extend_delivery_deadline(&mut self, bytes: usize, timeouts: &Timeouts) {
        let mebibytes = u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
        let start = self
            .delivery_deadline
            .unwrap_or_else(|| Instant::now() + timeouts.stall);
        self.delivery_deadline = Some(start + timeouts.mebibyte.saturating_mul(mebibytes));
    }

    /// Records the result of a flush. hyper flushes when it has no bytes left.
    pub(super) fn record_flush<T>(&mut self, polled: &Poll<T>) {
        self.record_progress(polled);
        if polled.is_ready() {
            self.delivery_deadline = None;
        }
    }

    /// Records the result of writing a part of a response. hyper drops a body before it has written
    /// all bytes, so the stage may be `Idle` already. The idle time therefore starts again with
    /// each write.
    pub(super) fn record_write(&mut self, polled: &Poll<io::Result<usize>>) {
        self.record_progress(polled);
        if let Poll::Ready(Ok(bytes)) = polled {
            self.poll.sent += bytes;
        }
        if self.stage == Stage::Idle && polled.is_ready() {
            self.since = Instant::now();
        }
    }

    /// Whether the client has sent only a part of a head.
    pub(super) fn has_partial_head(&self) -> bool {
        self.stage == Stage::Head && self.has_unread_input
    }

    /// The earliest deadline and its kind; `None` if no deadline applies to the client now.
    pub(super) fn deadline(
        &self,
        timeouts: &Timeouts,
        stopping: bool,
    ) -> Option<(Instant, MissedDeadline)> {
        let limit = |time: Duration| if stopping { timeouts.linger } else { time };
        let stage = match self.stage {
            Stage::Head => Some(limit(timeouts.head)),
            Stage::Idle => Some(limit(timeouts.idle)),
            Stage::Responding | Stage::Closing => None,
        };
        let stall = limit(timeouts.stall);
        let all = [
            (
                self.body_awaited_since.map(|since| since + stall),
                MissedDeadline::Body,
            ),
            (
                self.blocked_since.map(|since| since + stall),
                MissedDeadline::Other,
            ),
            (self.delivery_deadline, MissedDeadline::Other),
            (stage.map(|limit| self.since + limit), MissedDeadline::Other),
        ];
        let all = all
            .into_iter()
            .filter_map(|(at, missed)| Some((at?, missed)));
        all.min_by_key(|(at, _)| *at)
    }

    /// Handles a missed deadline. Returns false if the connection must be closed.
    pub(super) fn expire(&mut self, missed: MissedDeadline) -> bool {
        if self.body_expired || missed == MissedDeadline::Other {
            return false;
        }
        // The caller polls the connection again at once, and the route then gets the error.
        (self.body_expired, self.body_awaited_since) = (true, Some(Instant::now()));
        true
    }
}
