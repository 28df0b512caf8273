//! Tells from a TCP socket whether its client has stopped waiting for a response.
//!
//! Some clients, such as `nc` and BusyBox's `wget`, close their side of the connection right after
//! the request, and still read the response. A client that gives up closes it later. The kernel
//! records both moments, so the difference shows even if this process did not run meanwhile.

use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;

/// The states of `tcp_info` in which the client may still be reading.
const ESTABLISHED: u8 = 1;
const CLOSE_WAIT: u8 = 8;

/// A close that follows the request within this time is part of sending it. The kernel's clock may
/// tick only every 10 ms.
const SAME_MOMENT: Duration = Duration::from_millis(20);
/// How long such a client is assumed to wait. Its end would not show, because it has already closed.
const PATIENCE: Duration = Duration::from_millis(500);

/// The socket of a client, which the connection's task owns.
#[derive(Clone, Copy)]
pub(crate) enum ClientSocket {
    Plain(RawFd),
    /// TLS sends a record before it closes, which hides when the request ended. So any close counts.
    Tls(RawFd),
}

/// What the socket says of its client.
pub(crate) enum ClientState {
    Waiting,
    /// It has closed its side with the request, and may be reading.
    DoneSending,
    Gone,
}

impl ClientSocket {
    /// Call this only after the whole request has arrived. If the node has closed the socket itself,
    /// nobody waits for the response, and the result does not matter.
    pub(crate) fn client(self) -> ClientState {
        let (Self::Plain(socket) | Self::Tls(socket)) = self;
        let Ok(info) = tcp_info(socket) else {
            return ClientState::Gone;
        };
        match (info.tcpi_state, self) {
            (ESTABLISHED, _) => ClientState::Waiting,
            (CLOSE_WAIT, Self::Plain(_)) => {
                let since_request = Duration::from_millis(info.tcpi_last_data_recv.into());
                // The packet that closes a connection also counts as an acknowledgement.
                let since_close = Duration::from_millis(info.tcpi_last_ack_recv.into());
                if since_request <= since_close + SAME_MOMENT && since_request < PATIENCE {
                    ClientState::DoneSending
                } else {
                    ClientState::Gone
                }
            }
            _ => ClientState::Gone,
        }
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
