//! Tells from a TCP socket whether its client has stopped waiting for a response.
//!
//! Some clients, such as `nc` and BusyBox's `wget`, close their side of the connection right after
//! the request, and still read the response. A client that gives up closes it later. The kernel
//! records both moments, so the difference shows even if this process did not run meanwhile.
//!
//! The acknowledgement of a response hides the moment of the close. So the connection remembers what it has
//! seen before, for a client that has sent many requests at once.

use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;

use super::pauses::Moment;

/// The states of `tcp_info` in which the client may still be reading.
const ESTABLISHED: u8 = 1;
const CLOSE_WAIT: u8 = 8;

/// A close that follows the request within this time is part of sending it. The kernel's clock may
/// tick only every 10 ms.
const SAME_MOMENT: Duration = Duration::from_millis(20);
/// How long such a client is assumed to wait. Its end would not show, because it has already closed.
const PATIENCE: Duration = Duration::from_millis(500);

/// The socket of a client, which the connection's task owns.
#[derive(Clone, Copy, Debug)]
pub struct ClientSocket {
    descriptor: RawFd,
    /// TLS sends a record before it closes, which hides when the request ended. So any close counts.
    has_tls: bool,
    accepted: Moment,
    /// Whether the client was seen to close its side with its last request, and has got each response since
    /// within [`PATIENCE`].
    has_closed_early: bool,
    /// Whether the present request may have waited behind an earlier one.
    pub was_queued: bool,
}

/// What the socket says of its client.
pub enum ClientState {
    Waiting,
    /// It has closed its side with the request, and may be reading. The kernel's times show that only if the
    /// machine has not stood still `since`.
    DoneSending {
        since: Moment,
    },
    Gone,
}

impl ClientSocket {
    pub fn accepted(descriptor: RawFd, has_tls: bool) -> Self {
        Self {
            descriptor,
            has_tls,
            accepted: Moment::now(),
            has_closed_early: false,
            was_queued: false,
        }
    }

    /// Call this before each request. `previous` is the time that the previous response has taken, and
    /// `is_buffered` says whether the request had been read by then.
    pub fn begin_request(&mut self, previous: Option<Duration>, is_buffered: bool) {
        self.was_queued = is_buffered || previous >= Some(SAME_MOMENT);
        if previous >= Some(PATIENCE) {
            self.has_closed_early = false;
        } else if !self.has_closed_early && (self.was_queued || previous.is_none()) {
            self.has_closed_early = matches!(self.client(), ClientState::DoneSending { .. });
        }
    }

    /// Call this only after the whole request has arrived. If the node has closed the socket itself,
    /// nobody waits for the response, and the result does not matter.
    pub fn client(self) -> ClientState {
        let now = Moment::now();
        let Ok(info) = tcp_info(self.descriptor) else {
            return ClientState::Gone;
        };
        if info.tcpi_state == ESTABLISHED {
            return ClientState::Waiting;
        }
        let ago = |milliseconds: u32| Duration::from_millis(milliseconds.into());
        let since_request = ago(info.tcpi_last_data_recv);
        // The packet that closes a connection also counts as an acknowledgement.
        let since_close = ago(info.tcpi_last_ack_recv);
        let is_reading = if self.has_closed_early {
            since_request.min(ago(info.tcpi_last_data_sent)) < PATIENCE
        } else {
            since_request <= since_close + SAME_MOMENT && since_request < PATIENCE
        };
        if info.tcpi_state != CLOSE_WAIT || self.has_tls || !is_reading {
            return ClientState::Gone;
        }
        // The request may be a tick of the kernel's clock older than it seems.
        let since = self.accepted.min(now.before(since_request + SAME_MOMENT));
        ClientState::DoneSending { since }
    }
}

fn tcp_info(socket: RawFd) -> nix::Result<libc::tcp_info> {
    let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).or(Err(Errno::EINVAL))?;
    let buffer = info.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes, and `info` has that many.
    let result = unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_TCP,
            libc::TCP_INFO,
            buffer,
            &raw mut length,
        )
    };
    Errno::result(result)?;
    // SAFETY: all fields are integers, so the zeros that an older kernel leaves are valid too.
    Ok(unsafe { info.assume_init() })
}
