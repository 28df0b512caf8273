//! The state of a connection, and the client's deadlines.

use std::io;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use super::Timeouts;

/// What the connection waits for the client to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// To send the rest of a head.
    Head,
    /// Nothing: the node is at work.
    Answering,
    /// To send a next request.
    Idle,
    /// To stop sending; the last answer is out.
    Closing,
}

/// Which deadline a client has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissedDeadline {
    /// For the rest of a body: the route gets an error, and can answer.
    Body,
    /// Anything else.
    Else,
}

/// The state of a connection, and when that state began.
#[derive(Debug)]
pub(super) struct Activity {
    pub(super) stage: Stage,
    since: Instant,
    /// Since when the route waits for the next bytes of the body, if it does.
    pub(super) upload: Option<Instant>,
    /// The route got an error, because the rest of the body did not come.
    pub(super) expired: bool,
    /// When the client stopped reading, if it has stopped.
    blocked: Option<Instant>,
    /// The deadline for the client to read all answers that wait for it in memory.
    due: Option<Instant>,
    /// Part of a request has not been read.
    pub(super) unread: bool,
}

impl Activity {
    pub(super) fn new() -> Self {
        Self {
            stage: Stage::Head,
            since: Instant::now(),
            upload: None,
            expired: false,
            blocked: None,
            due: None,
            unread: false,
        }
    }

    pub(super) fn enter(&mut self, stage: Stage) {
        (self.stage, self.since) = (stage, Instant::now());
    }

    /// Records that bytes have arrived.
    pub(super) fn received(&mut self) {
        if self.stage == Stage::Idle {
            self.enter(Stage::Head);
        }
        if self.stage == Stage::Head {
            self.unread = true;
        }
    }

    /// A head is complete; `whole` when the request has no body.
    pub(super) fn begin(&mut self, whole: bool) {
        self.enter(Stage::Answering);
        (self.upload, self.expired, self.unread) = (None, false, !whole);
    }

    /// Records the result of a write.
    pub(super) fn sent<T>(&mut self, polled: &Poll<T>) {
        match polled {
            Poll::Ready(_) => self.blocked = None,
            Poll::Pending => {
                self.blocked.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Extends the deadline, because `bytes` more bytes wait for the client in memory.
    pub(super) fn hold(&mut self, bytes: usize, times: &Timeouts) {
        let mebibytes = u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
        let begins = self.due.unwrap_or_else(|| Instant::now() + times.stall);
        self.due = Some(begins + times.mebibyte.saturating_mul(mebibytes));
    }

    /// Records the result of a flush. hyper flushes when it has no bytes left.
    pub(super) fn flushed<T>(&mut self, polled: &Poll<T>) {
        self.sent(polled);
        if polled.is_ready() {
            self.due = None;
        }
    }

    /// Records the result of writing a part of an answer. hyper is done with a body before the client
    /// has all of it.
    pub(super) fn wrote(&mut self, polled: &Poll<io::Result<usize>>) {
        self.sent(polled);
        if self.stage == Stage::Idle && polled.is_ready() {
            self.since = Instant::now();
        }
    }

    /// Whether the client has sent only a part of a head.
    pub(super) fn half_sent(&self) -> bool {
        self.stage == Stage::Head && self.unread
    }

    /// The next deadline and its kind.
    pub(super) fn deadline(
        &self,
        times: &Timeouts,
        stopping: bool,
    ) -> Option<(Instant, MissedDeadline)> {
        let limit = |time: Duration| if stopping { times.linger } else { time };
        let stage = match self.stage {
            Stage::Head => Some(limit(times.head)),
            Stage::Idle => Some(limit(times.idle)),
            Stage::Answering | Stage::Closing => None,
        };
        let stall = limit(times.stall);
        let all = [
            (self.upload.map(|since| since + stall), MissedDeadline::Body),
            (
                self.blocked.map(|since| since + stall),
                MissedDeadline::Else,
            ),
            (self.due, MissedDeadline::Else),
            (stage.map(|limit| self.since + limit), MissedDeadline::Else),
        ];
        let all = all.into_iter().filter_map(|(at, owed)| Some((at?, owed)));
        all.min_by_key(|(at, _)| *at)
    }

    /// A deadline has passed; false when the connection has to end.
    pub(super) fn expire(&mut self, owed: MissedDeadline) -> bool {
        if self.expired || owed == MissedDeadline::Else {
            return false;
        }
        // The route gets the error when it is polled next, which is now.
        (self.expired, self.upload) = (true, Some(Instant::now()));
        true
    }
}
