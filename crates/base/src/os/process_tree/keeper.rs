//! The keeper: a second process of this program, between a holder and its command.
//!
//! A process that gets SIGKILL cannot clean up, and an ordinary user has neither a cgroup nor a PID
//! namespace that would. So the keeper starts the command, adopts its orphans, and exits with the last
//! of them. It kills them all if the holder dies, or lets the deadline pass because it is stopped.
//!
//! The keeper has a session and a name of its own, so that a SIGKILL for the holder's group or name
//! misses it. It blocks all other signals.
//!
//! On their socket, the holder sends the milliseconds until each new deadline. The keeper sends the
//! command's process ID or a negative `errno`, and later the command's wait status.
//!
//! If the holder and the keeper get SIGKILL at the same time, only the command's main process dies with them.

use std::ffi::{CStr, OsStr, OsString};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, setsid};

use super::descendants::descendants;
use crate::os::exit::Exit;

/// The `argv[0]` that makes this program a keeper.
const NAME: &CStr = c"lock-keeper";
/// This works even if an upgrade has replaced the file.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// A process may fork between the search and the signal, so the keeper searches again.
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// About how long after closing its socket the keeper can be reaped.
const EXIT_TIME: Duration = Duration::from_micros(100);

/// The holder's side.
pub(super) struct Keeper {
    pub(super) id: Pid,
    socket: UnixStream,
}

impl Keeper {
    /// Returns the keeper, and the process ID of the command.
    pub(super) fn start(command: &[OsString], variable: (&str, &str)) -> io::Result<(Self, Pid)> {
        let (mut socket, theirs) = UnixStream::pair()?;
        let mut keeper = Command::new(OWN_PROGRAM);
        keeper
            .arg0(OsStr::from_bytes(NAME.to_bytes()))
            .arg(theirs.as_raw_fd().to_string())
            .args(command)
            .env(variable.0, variable.1);
        let inherit = move || Ok(fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty())).map(drop)?);
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        let started = unsafe { keeper.pre_exec(inherit) }.spawn();
        // This closes our copy of the keeper's end, which would hide the keeper's death.
        drop(keeper);
        let failed = |error| io::Error::other(format!("{OWN_PROGRAM} did not start: {error}"));
        let id = id_of(&started.map_err(failed)?);
        let command = match receive(&mut socket).map_err(failed)? {
            errno @ ..0 => return Err(io::Error::from_raw_os_error(-errno)),
            command => Pid::from_raw(command),
        };
        socket.set_nonblocking(true)?;
        Ok((Self { id, socket }, command))
    }

    pub(super) fn kill_at(&mut self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        let milliseconds = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        // The holder must not wait for a keeper that is stopped or gone.
        let _ = self.socket.write_all(&milliseconds.to_ne_bytes());
    }

    /// Waits up to `limit` for the keeper to close its socket, which it does when it exits.
    pub(super) fn wait_for_exit(&self, limit: Duration) {
        // A hang-up is always reported.
        let mut socket = [PollFd::new(self.socket.as_fd(), PollFlags::empty())];
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        if poll(&mut socket, timeout) != Ok(0) {
            sleep(EXIT_TIME);
        }
    }

    /// Returns the command's status once, after the command has exited.
    pub(super) fn take_status(&mut self) -> Option<ExitStatus> {
        receive(&mut self.socket).ok().map(ExitStatus::from_raw)
    }
}

fn id_of(child: &Child) -> Pid {
    Pid::from_raw(child.id().cast_signed())
}

fn receive(socket: &mut UnixStream) -> io::Result<i32> {
    let mut bytes = [0; 4];
    socket.read_exact(&mut bytes)?;
    Ok(i32::from_ne_bytes(bytes))
}

/// If this process was started as the keeper of `aspenctl lock`, does that work and returns the exit
/// code. Call it first, while the process has only one thread.
#[must_use]
pub fn run_if_keeper() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    if arguments.next()?.as_bytes() != NAME.to_bytes() {
        return None;
    }
    let descriptor: u16 = arguments.next()?.to_str()?.parse().ok()?;
    let mut command = Command::new(arguments.next()?);
    command.args(arguments);
    // SAFETY: `Keeper::start` has left this descriptor open, and nothing else here owns it.
    let socket = unsafe { UnixStream::from_raw_fd(descriptor.into()) };
    // After an error, the holder kills the processes that are left.
    Some(
        keep(&socket, command)
            .map_or(Exit::Io, |()| Exit::Ok)
            .into(),
    )
}

fn keep(mut socket: &UnixStream, mut command: Command) -> io::Result<()> {
    fcntl(socket, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    socket.set_nonblocking(true)?;
    prctl::set_name(NAME)?;
    prctl::set_child_subreaper(true)?;
    let exits = SignalFd::with_flags(
        &Signal::SIGCHLD.into(),
        SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK,
    )?;
    // If the holder is dead, nobody needs a report.
    let mut report = move |number: i32| drop(socket.write_all(&number.to_ne_bytes()));
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
    let command = match command.spawn() {
        Ok(child) => id_of(&child),
        Err(error) => {
            report(-error.raw_os_error().unwrap_or(libc::EINVAL));
            return Ok(());
        }
    };
    // Only now, because the command must inherit the holder's group, terminal and signal mask.
    SigSet::all().thread_block()?;
    setsid()?;
    report(command.as_raw());

    let mut deadline = None;
    let mut is_killing = false;
    loop {
        let mut status = 0;
        // SAFETY: the call only writes to `status`. nix's wrapper fails on a real-time signal.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            // No child is left.
            -1 => return Ok(()),
            0 if is_killing => {
                for process in descendants(&[]) {
                    let _ = kill(process.id, Signal::SIGKILL);
                }
                sleep(KILL_INTERVAL);
            }
            0 => is_killing = !wait(socket, &exits, &mut deadline),
            id if id == command.as_raw() => report(status),
            _ => {}
        }
    }
}

/// Waits for an exit, a message or the deadline. Returns whether the processes may go on.
fn wait(mut socket: &UnixStream, exits: &SignalFd, deadline: &mut Option<Instant>) -> bool {
    let left = deadline.map(|it| it.saturating_duration_since(Instant::now()));
    let timeout = left.and_then(|left| PollTimeout::try_from(left).ok());
    let mut sources = [socket.as_fd(), exits.as_fd()].map(|it| PollFd::new(it, PollFlags::POLLIN));
    let _ = poll(&mut sources, timeout.unwrap_or(PollTimeout::MAX));
    let _ = exits.read_signal();
    let mut bytes = [0; 8];
    loop {
        match socket.read_exact(&mut bytes) {
            Ok(()) => {
                let left = Duration::from_millis(u64::from_ne_bytes(bytes));
                *deadline = Instant::now().checked_add(left);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return deadline.is_none_or(|deadline| Instant::now() < deadline);
            }
            Err(_) => return false,
        }
    }
}
