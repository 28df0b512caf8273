//! Who waits for a write, and whether the write has become stale.
//!
//! A client that gives up on a node turns to another one, and goes on with later writes. Its first
//! request must then not be applied after those. So a node asks [`Requester::is_stale`] whenever it
//! is about to pass a write on, wherever that write has waited.

use std::time::Duration;

use crate::os::client_socket::{ClientSocket, ClientState};
use crate::os::pauses::{Moment, Pause};

/// How long after a pause the node may still be reading requests that have waited in the kernel.
const LONGEST_BACKLOG: Duration = Duration::from_secs(5);
/// The usual time for that. It is less than the `Retry-After` of a refusal.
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

    /// Whether the client may have given up. After a long pause, an open connection proves nothing:
    /// a proxy may hold it, or its end may have been lost while the machine stood still.
    pub(super) fn is_stale(&self) -> bool {
        let waited = self.arrived.until_now();
        if waited.has(Pause::Long, USUAL_BACKLOG) {
            return true;
        }
        let follows_short_pause = waited.has(Pause::Short, LONGEST_BACKLOG);
        let may_be_late = follows_short_pause
            || waited.has(Pause::Brief, USUAL_BACKLOG)
            || waited.length() >= Pause::Brief.length();
        // A busy node that is not behind saves the system call.
        if !may_be_late {
            return false;
        }
        match self.socket.map(ClientSocket::client) {
            None | Some(ClientState::Waiting) => false,
            // If the kernel has stood still too, it gets a request and a later close together.
            Some(ClientState::DoneSending) => follows_short_pause,
            Some(ClientState::Gone) => true,
        }
    }
}
