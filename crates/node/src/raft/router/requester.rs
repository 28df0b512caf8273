//! The client that waits for a write, and whether the write has become stale.
//!
//! A client that gives up on a node turns to another node, and goes on with later writes. Its abandoned
//! request is *stale*, and must not be applied after those later writes. So a node asks
//! [`Requester::is_stale`] whenever it is about to pass a write on, wherever that write has waited.
//!
//! `Idempotency-After` does not replace this check. It keeps a retry from being applied twice, but a first
//! attempt that was abandoned has no record, and would be applied.
//!
//! A *pause* is a time in which this process stood still (`os::pauses`).
//!
//! A node cannot take back a write that it has sent to the leader. If the network delays that message, a
//! write without an idempotency key can be applied after its client has given up.

use std::time::Duration;

use aspen_base::os::client_socket::{ClientSocket, ClientState};
use aspen_base::os::pauses::{Moment, Pause};

/// How long after a pause the node may still be reading requests that have waited in the kernel.
const LONGEST_BACKLOG: Duration = Duration::from_secs(5);
/// How long that usually takes. This is less than the `Retry-After` of a refusal.
const USUAL_BACKLOG: Duration = Duration::from_millis(500);

/// The client of a write.
#[derive(Clone, Copy)]
pub(crate) struct Requester {
    /// When the node read the head of the request.
    arrived: Moment,
    socket: Option<ClientSocket>,
    /// An index that was committed before the client first sent the write: see `forgotten`.
    pub(crate) after: Option<u64>,
}

impl Requester {
    /// For a request that has just arrived.
    pub(crate) fn on(socket: Option<ClientSocket>) -> Self {
        Self {
            arrived: Moment::now(),
            socket,
            after: None,
        }
    }

    /// Whether the client may have given up. After a long pause, an open connection proves nothing: a
    /// proxy may hold it open, or the client's close may have been lost while the machine stood still.
    pub(super) fn is_stale(&self) -> bool {
        let waited = self.arrived.until_now();
        if waited.has(Pause::Long, USUAL_BACKLOG) {
            return true;
        }
        let follows_short_pause = waited.has(Pause::Short, LONGEST_BACKLOG);
        let may_be_late = follows_short_pause
            || self.socket.is_some_and(|socket| socket.was_queued)
            || waited.has(Pause::Brief, USUAL_BACKLOG)
            || waited.length() >= Pause::Brief.length();
        // The request has not waited long, so skip the system call that examines the socket.
        if !may_be_late {
            return false;
        }
        match self.socket.map(ClientSocket::client) {
            None | Some(ClientState::Waiting) => false,
            // A client may close its sending side along with the request, and still wait. But if the
            // kernel was paused too, the close of a client that gave up later looks the same.
            Some(ClientState::DoneSending { since }) => {
                follows_short_pause && since.until_now().has(Pause::Short, Duration::ZERO)
            }
            Some(ClientState::Gone) => true,
        }
    }
}
