//! The service manager's descriptor store: <https://systemd.io/FILE_DESCRIPTOR_STORE/>.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use sd_notify::NotifyState::Custom;

use super::Notify;

impl Notify {
    /// Whether `$FDSTORE` says that the service manager has a store for this process.
    pub fn has_store(&self) -> bool {
        self.0.is_some() && std::env::var("FDSTORE").is_ok_and(|most| most != "0")
    }

    /// Asks the service manager to keep `descriptor` for the next process, if it has a store.
    /// This is tried once, and does not wait.
    pub fn store(&self, name: &str, descriptor: &OwnedFd) {
        if !self.has_store() {
            return;
        }
        let Some(manager) = &self.0 else {
            return;
        };
        let send = || -> io::Result<usize> {
            let socket = UnixDatagram::unbound()?;
            socket.connect_addr(&manager.address)?;
            let text = format!("FDSTORE=1\nFDNAME={name}\n");
            let (text, descriptors) = ([IoSlice::new(text.as_bytes())], [descriptor.as_raw_fd()]);
            let (rights, flags) = (
                [ControlMessage::ScmRights(&descriptors)],
                MsgFlags::MSG_DONTWAIT,
            );
            Ok(sendmsg::<()>(
                socket.as_raw_fd(),
                &text,
                &rights,
                flags,
                None,
            )?)
        };
        if let Err(error) = send() {
            tracing::debug!(target: "aspen::systemd_notify", "Cannot store {name}: {error}");
        }
    }

    /// Takes a descriptor out of the store. A process gets one at most.
    pub fn take_stored(&self, name: &str) -> Option<OwnedFd> {
        static IS_TAKEN: AtomicBool = AtomicBool::new(false);
        let mut passed = sd_notify::listen_fds_with_names().ok()?;
        let (number, _) = passed.find(|(_, its_name)| its_name == name)?;
        if IS_TAKEN.swap(true, Ordering::Relaxed) {
            return None;
        }
        let named = format!("FDNAME={name}");
        self.send(|_| Some(vec![Custom("FDSTOREREMOVE=1"), Custom(&named)]));
        // SAFETY: the service manager has passed the descriptor to this very process (`LISTEN_PID`),
        // and nothing has taken it before.
        Some(unsafe { OwnedFd::from_raw_fd(number) })
    }
}
