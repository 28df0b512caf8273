//! A command, and all processes that it starts.
//!
//! They stay in this process's group, so that the terminal and job control work as without it. This
//! process adopts their orphans, and must start no other children. Those that it has inherited through
//! `exec`, such as a shell's `tee` for its log, get no signal, and nothing waits for them.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use procfs::process::{Process, all_processes};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

/// The signals by which a user or a service manager asks for an exit.
const STOP_SIGNALS: [i32; 3] = [SIGINT, SIGQUIT, SIGTERM];

pub(crate) struct ProcessTree {
    command: Pid,
    code: Option<u8>,
    /// The signal that has ended the command, if one has.
    pub(crate) ended_by: Option<i32>,
    last_received: Option<i32>,
    received: SignalsInfo<WithRawSiginfo>,
    /// A shell ends at a signal, and does not wait for its children.
    waits_for_all: bool,
    /// The descendants of this process from before the command.
    inherited: Vec<Descendant>,
}

#[derive(PartialEq)]
struct Descendant {
    id: Pid,
    /// Tells it from a later process with the same ID.
    started: u64,
}

impl ProcessTree {
    /// Call it on the main thread: the command is killed when the calling thread ends.
    pub(crate) fn start(mut command: Command) -> io::Result<Self> {
        prctl::set_child_subreaper(true)?;
        let signals = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
        let received = SignalsInfo::new(not_ignored(&signals))?;
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
        let inherited = descendants(&[]);
        let command = Pid::from_raw(command.spawn()?.id().cast_signed());
        Ok(Self {
            command,
            code: None,
            ended_by: None,
            last_received: None,
            received,
            waits_for_all: false,
            inherited,
        })
    }

    /// Passes signals on. Returns the command's exit code, as a shell gives it, once the command has
    /// ended. If a signal has ended it, its other processes are ended first.
    pub(crate) fn poll(&mut self) -> Option<u8> {
        for received in self.received.pending() {
            self.last_received = Some(received.si_signo);
            match Signal::try_from(received.si_signo) {
                // The terminal has sent it to the whole group.
                Ok(Signal::SIGINT | Signal::SIGQUIT)
                    if received.si_code == nix::libc::SI_KERNEL => {}
                Ok(Signal::SIGTERM) => self.signal(Signal::SIGTERM),
                // Processes in the background of a shell ignore these, and will need SIGTERM.
                Ok(signal @ (Signal::SIGINT | Signal::SIGQUIT)) => self.send_to_all(signal),
                // The command may take it for a reload.
                Ok(signal) if self.code.is_none() => drop(kill(self.command, signal)),
                _ => {}
            }
        }
        loop {
            let (code, signal) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                // A shell that traps a signal reports it by this code.
                Ok(WaitStatus::Exited(id, code)) if id == self.command => (
                    code,
                    self.last_received.filter(|signal| code == 128 + signal),
                ),
                Ok(WaitStatus::Signaled(id, signal, _)) if id == self.command => {
                    (128 + signal as i32, Some(signal as i32))
                }
                Ok(WaitStatus::StillAlive) if self.code.is_some() && self.waits_for_others() => {
                    return None;
                }
                Ok(WaitStatus::StillAlive) => return self.code,
                Err(nix::Error::ECHILD) => return self.code.or(Some(1)),
                _ => continue,
            };
            (self.code, self.ended_by) = (code.try_into().ok(), signal);
            if signal.is_some() && !self.waits_for_all {
                self.signal(Signal::SIGTERM);
            }
        }
    }

    /// Whether this process was asked to exit while the command ran.
    pub(crate) fn is_stopping(&mut self) -> bool {
        let pending = self.received.pending().map(|received| received.si_signo);
        pending
            .chain(self.last_received)
            .any(|signal| STOP_SIGNALS.contains(&signal))
    }

    /// Sends a signal to all the processes.
    pub(crate) fn signal(&mut self, signal: Signal) {
        self.waits_for_all = true;
        self.send_to_all(signal);
    }

    fn send_to_all(&self, signal: Signal) {
        for process in descendants(&self.inherited) {
            // It may have ended meanwhile.
            let _ = kill(process.id, signal);
        }
    }

    /// Whether a child that still runs may be one to wait for. /proc can hide those of other users.
    fn waits_for_others(&self) -> bool {
        self.waits_for_all
            && (self.inherited.is_empty() || !descendants(&self.inherited).is_empty())
    }
}

/// The descendants of this process, without the `excluded` ones and theirs.
fn descendants(excluded: &[Descendant]) -> Vec<Descendant> {
    let all = all_processes().into_iter().flatten().flatten();
    let mut others = Vec::from_iter(all.filter_map(|process| process.stat().ok()));
    let (mut found, mut parents) = (Vec::new(), vec![Pid::this()]);
    while let Some(parent) = parents.pop() {
        for stat in others.extract_if(.., |stat| stat.ppid == parent.as_raw()) {
            let child = Descendant {
                id: Pid::from_raw(stat.pid),
                started: stat.starttime,
            };
            if !excluded.contains(&child) {
                parents.push(child.id);
                found.push(child);
            }
        }
    }
    found
}

/// Lets Ctrl-C and SIGTERM end this process again. The handlers of a [`ProcessTree`] outlive it, and
/// would swallow them.
pub(crate) fn exit_at_stop_signals() {
    for signal in not_ignored(&STOP_SIGNALS) {
        // This fails only for an unknown signal.
        let _ = signal_hook::flag::register_conditional_default(
            signal,
            Arc::new(AtomicBool::new(true)),
        );
    }
}

/// What `nohup` has set to be ignored must stay so.
fn not_ignored(signals: &[i32]) -> impl Iterator<Item = i32> {
    let stat = Process::myself().and_then(|process| process.stat());
    let ignored = stat.map_or(0, |stat| stat.sigignore);
    signals
        .iter()
        .copied()
        .filter(move |signal| ignored >> (signal - 1) & 1 == 0)
}
