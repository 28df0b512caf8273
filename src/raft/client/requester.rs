//! Who waits for a write, and whether the write has become stale.
//!
//! A client that gives up on a node turns to another one, and goes on with later writes. Its first
//! request must then not be applied after those. So a node asks [`Requester::is_stale`] whenever it
//! is about to pass a write on, wherever that write has waited.

use std::os::fd::RawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

use crate::os::pauses::{Moment, Pause};

/// A client may close its side of the connection after its request, and still read the response. So
/// a closed connection counts only once the write has waited this long, or after a pause.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long after a pause the node may still be reading requests that have waited in the kernel.
const LONGEST_BACKLOG: Duration = Duration::from_secs(5);
/// The usual time for that. It is less than the `Retry-After` of a refusal.
const USUAL_BACKLOG: Duration = Duration::from_millis(500);

/// The client of a write.
#[derive(Clone, Copy)]
pub(crate) struct Requester {
    /// When the node read the head of the request.
    arrived: Moment,
    socket: Option<RawFd>,
    /// An index that was committed before the client first sent the write: see `forgotten`.
    pub(crate) after: Option<u64>,
}

impl Requester {
    /// For a request that has just arrived.
    pub(crate) fn on(socket: Option<RawFd>) -> Self {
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
        let is_late = waited.length() >= PATIENCE || waited.has(Pause::Short, LONGEST_BACKLOG);
        waited.has(Pause::Long, USUAL_BACKLOG) || is_late && self.has_hung_up()
    }

    /// Any input after a whole request counts, because TLS sends a record before it closes. If the
    /// node has closed the socket itself, nobody waits for the write, and the result does not matter.
    fn has_hung_up(&self) -> bool {
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT;
        self.socket
            .is_some_and(|socket| recv(socket, &mut [0], flags) != Err(Errno::EAGAIN))
    }
}
