//! Messages to the service manager (sd_notify(3)). Without a service manager, nothing is sent.
//!
//! The `sd-notify` crate formats the messages. It does not send them, because it reads the address
//! from the environment at every call, and mistakes an abstract address (`@name`) for a file name.
//!
//! `NOTIFY_SOCKET` is not removed from the environment: changing the environment is undefined
//! behaviour while other threads may read it. Aspen starts no process that could inherit the
//! variable.

mod descriptor_store;

use parking_lot::Mutex;
use sd_notify::NotifyState;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long an exiting process waits for a service manager that does not read.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest status, in bytes; a longer one is cut.
///
/// systemd drops a whole message of more than 4096 bytes (`NOTIFY_BUFFER_MAX`),
/// and a message holds other assignments, too.
pub(crate) const MAX_STATUS: usize = 2048;

/// A connection to the service manager. Clones share it, and any thread may use it.
///
/// It enforces the order of a service's life cycle, in whatever order threads call it. `READY=1` is
/// never sent before [`ready`](Self::ready) or after [`stopping`](Self::stopping). The timeout is
/// not extended once a stop has begun. The first error in sending is logged at debug level. Errors
/// have no other effect.
///
/// Unlike libsystemd, no call here waits for the service manager to read. While its socket's queue
/// is full, the last message of each kind is kept. It is sent with the next message, or by
/// [`retry`](Self::retry) or [`finish`](Self::finish).
#[derive(Clone, Debug, Default)]
pub struct Notify(Option<Arc<ManagerSocket>>);

#[derive(Debug)]
struct ManagerSocket {
    socket: UnixDatagram,
    address: SocketAddr,
    watchdog: Option<Duration>,
    /// Held while sending, so that messages go out in the order of the phases.
    state: Mutex<NotifierState>,
    has_failed_to_send: AtomicBool,
}

#[derive(Debug)]
struct NotifierState {
    phase: ServicePhase,
    /// Messages that the service manager had no room for, at most one of each kind.
    unsent: VecDeque<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServicePhase {
    Starting,
    Ready,
    Stopping,
    Failed,
}

impl Notify {
    /// The service manager named in the environment (`NOTIFY_SOCKET`,
    /// `WATCHDOG_USEC`, `WATCHDOG_PID`), or none.
    #[must_use]
    pub fn from_env() -> Self {
        match std::env::var_os("NOTIFY_SOCKET") {
            Some(address) if !address.is_empty() => {
                Self::for_address(&address, sd_notify::watchdog_enabled())
            }
            _ => Self(None),
        }
    }

    fn for_address(address: &OsStr, watchdog: Option<Duration>) -> Self {
        let connected = socket_address(address).and_then(|address| {
            let socket = UnixDatagram::unbound()?;
            socket.set_nonblocking(true)?;
            Ok((socket, address))
        });
        match connected {
            Ok((socket, address)) => Self(Some(Arc::new(ManagerSocket {
                socket,
                address,
                watchdog: watchdog.filter(|interval| !interval.is_zero()),
                state: Mutex::new(NotifierState {
                    phase: ServicePhase::Starting,
                    unsent: VecDeque::new(),
                }),
                has_failed_to_send: AtomicBool::new(false),
            }))),
            Err(error) => {
                tracing::debug!(
                    target: "aspen::systemd_notify",
                    "Cannot use NOTIFY_SOCKET {address:?}: {error}"
                );
                Self(None)
            }
        }
    }

    /// Sets the status text for `systemctl status`. Control characters become spaces, and the text
    /// is cut at [`MAX_STATUS`]. The caller decides how often to send it.
    pub fn status(&self, status: &str) {
        self.send(|phase| {
            (*phase != ServicePhase::Failed).then(|| vec![NotifyState::Status(status)])
        });
    }

    /// Reports that the node serves (`READY=1`).
    pub fn ready(&self, status: &str) {
        self.send(|phase| {
            if !matches!(phase, ServicePhase::Starting | ServicePhase::Ready) {
                return None;
            }
            *phase = ServicePhase::Ready;
            Some(vec![NotifyState::Ready, NotifyState::Status(status)])
        });
    }

    /// The configuration is being read again; [`reloaded`](Self::reloaded) must follow. Does
    /// nothing on a node that is not ready yet, because the `READY=1` that ends a reload would
    /// declare the node ready too early.
    ///
    /// This works with `Type=notify` and an `ExecReload=` that sends SIGHUP, and with a plain
    /// SIGHUP. It also works with `Type=notify-reload` of systemd 253, which requires the time
    /// stamp in the message.
    pub fn reloading(&self, status: &str) {
        let Ok(now) = NotifyState::monotonic_usec_now() else {
            return;
        };
        self.send(|phase| {
            (*phase == ServicePhase::Ready)
                .then(|| vec![NotifyState::Reloading, now, NotifyState::Status(status)])
        });
    }

    /// The reload has ended, successfully or not (`READY=1`, on a ready node only).
    pub fn reloaded(&self, status: &str) {
        self.send(|phase| {
            (*phase == ServicePhase::Ready)
                .then(|| vec![NotifyState::Ready, NotifyState::Status(status)])
        });
    }

    /// The node has begun to stop (`STOPPING=1`).
    pub fn stopping(&self, status: &str) {
        self.send(|phase| {
            if *phase == ServicePhase::Failed {
                return None;
            }
            *phase = ServicePhase::Stopping;
            Some(vec![NotifyState::Stopping, NotifyState::Status(status)])
        });
    }

    /// Sets the reason of a failure as the last status. The process is about to exit, and its exit
    /// code gives the rest of the information.
    pub fn failed(&self, reason: &str) {
        self.send(|phase| {
            *phase = ServicePhase::Failed;
            Some(vec![NotifyState::Status(reason)])
        });
    }

    /// Asks the service manager to let the start continue for `time` from now, at most 71 minutes
    /// (2^32 microseconds). Call it only after progress, never from a timer. The first call must
    /// come before `TimeoutStartSec=` has passed.
    ///
    /// Does nothing once the node is ready or is stopping, because the same message would then
    /// extend the stop timeout.
    pub fn extend_timeout(&self, time: Duration) {
        let microseconds = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.send(|phase| {
            (*phase == ServicePhase::Starting)
                .then(|| vec![NotifyState::ExtendTimeoutUsec(microseconds)])
        });
    }

    /// The time within which the service manager expects each
    /// [`ping_watchdog`](Self::ping_watchdog), from [`ready`](Self::ready) on;
    /// ping at half of this interval. `None` if it expects no pings.
    #[must_use]
    pub fn watchdog(&self) -> Option<Duration> {
        self.0.as_ref().and_then(|manager| manager.watchdog)
    }

    /// Sends `WATCHDOG=1`. Does nothing if the service manager expects no pings.
    pub fn ping_watchdog(&self) {
        if self.watchdog().is_some() {
            self.send(|_| Some(vec![NotifyState::Watchdog]));
        }
    }

    /// Sends the messages that the service manager had no room for.
    pub fn retry(&self) {
        self.send(|_| None);
    }

    /// Retries until everything is sent, for a second at most. To be called before the process
    /// ends.
    pub fn finish(&self) {
        let end = Instant::now() + FLUSH_TIMEOUT;
        let has_unsent = |manager: &Arc<ManagerSocket>| !manager.state.lock().unsent.is_empty();
        while self.0.as_ref().is_some_and(has_unsent) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(10));
            self.retry();
        }
    }

    /// Calls `assignments`, which may change the phase, and sends its result as one message.
    fn send<'a>(
        &self,
        assignments: impl FnOnce(&mut ServicePhase) -> Option<Vec<NotifyState<'a>>>,
    ) {
        let Some(manager) = &self.0 else { return };
        let mut state = manager.state.lock();
        if let Some(assignments) = assignments(&mut state.phase) {
            let message: String = assignments.iter().map(format_assignment).collect();
            // A newer message replaces an older one of its kind.
            state.unsent.retain(|older| !kind(older).eq(kind(&message)));
            state.unsent.push_back(message);
        }
        let sent = manager.send(&mut state.unsent);
        drop(state);
        if let Err(error) = sent
            && !manager.has_failed_to_send.swap(true, Ordering::Relaxed)
        {
            tracing::debug!(
                target: "aspen::systemd_notify",
                "Cannot tell the service manager: {error}"
            );
        }
    }
}

impl ManagerSocket {
    /// Sends as many messages as there is room for. Messages that cannot be sent at all are
    /// dropped.
    fn send(&self, unsent: &mut VecDeque<String>) -> io::Result<()> {
        let mut result = Ok(());
        while let Some(message) = unsent.front() {
            // Sent by address each time, because the service manager may be restarted.
            let sent = self.socket.send_to_addr(message.as_bytes(), &self.address);
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => result = Err(error),
                Ok(_) => {}
            }
            unsent.pop_front();
        }
        result
    }
}

/// The kind of a message: the names of its assignments.
fn kind(message: &str) -> impl Iterator<Item = &str> {
    message
        .lines()
        .filter_map(|assignment| assignment.split('=').next())
}

/// Parses a path, or `@` and the name of an abstract socket. Addresses of other families (`vsock:`)
/// are for virtual machines, not for services.
fn socket_address(address: &OsStr) -> io::Result<SocketAddr> {
    match address.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        [b'/', ..] => SocketAddr::from_pathname(address),
        _ => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "neither a path nor an abstract socket",
        )),
    }
}

/// Formats one assignment. A line break in a status would begin another assignment, such as
/// `READY=1`.
fn format_assignment(assignment: &NotifyState<'_>) -> String {
    let NotifyState::Status(status) = assignment else {
        return format!("{assignment}\n");
    };
    let mut sanitized = String::new();
    for c in status.chars() {
        let c = if c.is_control() { ' ' } else { c };
        if sanitized.len() + c.len_utf8() > MAX_STATUS {
            break;
        }
        sanitized.push(c);
    }
    format!("{}\n", NotifyState::Status(&sanitized))
}

#[cfg(test)]
mod tests;
