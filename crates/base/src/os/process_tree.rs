//! A command, and all processes that it starts.
//!
//! They stay in this process's group, so that the terminal and job control work as without it. Their
//! parent is a [`keeper`], which kills them if this process dies. If the keeper dies instead, this
//! process adopts and kills them, so it must start no other children. Those that it has inherited
//! through `exec`, such as a shell's `tee` for its log, get no signal, and nothing waits for them.

mod descendants;
pub mod keeper;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, getpgid, getpgrp};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use self::descendants::{Descendant, descendants};
use self::keeper::Keeper;

/// The signals by which a user or a service manager asks for an exit.
const STOP_SIGNALS: [i32; 3] = [SIGINT, SIGQUIT, SIGTERM];
/// How long a process may take to stop. Another program may have continued it.
const STOP_TIME: Duration = Duration::from_secs(2);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The exit code that stands for SIGKILL.
const KILLED: u8 = 137;

pub struct ProcessTree {
    keeper: Keeper,
    keeper_state: KeeperState,
    command: Pid,
    code: Option<u8>,
    /// The signal that has ended the command, if one has.
    pub ended_by: Option<i32>,
    last_received: Option<i32>,
    received: SignalsInfo<WithRawSiginfo>,
    /// Whether all processes have got SIGTERM.
    is_terminating: bool,
    /// The descendants of this process from before the command.
    inherited: Vec<Descendant>,
}

#[derive(PartialEq)]
enum KeeperState {
    Running,
    /// It has exited after the last process.
    Done,
    /// It was killed, and its children are now those of this process.
    Dead,
}

impl ProcessTree {
    /// Starts a program with its arguments, and with one more environment variable.
    pub fn start(command: &[OsString], variable: (&str, &str)) -> io::Result<Self> {
        prctl::set_child_subreaper(true)?;
        let signals = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
        let received = SignalsInfo::new(not_ignored(&signals))?;
        // If SIGCHLD stayed ignored, the kernel would discard the exit codes.
        signal_hook::flag::register(SIGCHLD, Arc::default())?;
        // The search reads the state of every process on the machine, which takes milliseconds.
        let inherited = if has_children() {
            descendants(&[])
        } else {
            Vec::new()
        };
        let (keeper, command) = Keeper::start(command, variable)?;
        Ok(Self {
            keeper,
            keeper_state: KeeperState::Running,
            command,
            code: None,
            ended_by: None,
            last_received: None,
            received,
            is_terminating: false,
            inherited,
        })
    }

    /// Has all processes killed at `deadline`, even if this process is stopped by then. A later call
    /// moves the deadline.
    pub fn kill_at(&mut self, deadline: Instant) {
        self.keeper.kill_at(deadline);
    }

    /// Passes signals on. Returns the command's exit code, as a shell gives it, once all processes have
    /// ended. If a signal has ended the command, the others get SIGTERM.
    pub fn poll(&mut self) -> Option<u8> {
        // The keeper reports the command's status before it exits, and a signal for the whole group
        // arrives before the status that it causes. So look at them in the opposite order.
        self.reap();
        let status = self.keeper.take_status();
        self.forward_signals();
        if let Some(status) = status {
            let code = status.code().or(status.signal().map(|signal| 128 + signal));
            self.code = code.and_then(|code| code.try_into().ok());
            // A shell that traps a signal reports it by this code.
            let signal = status.signal().or(self.last_received);
            self.ended_by = signal.filter(|signal| code == Some(128 + signal));
            // A shell ends at a signal, and does not wait for its children.
            if self.ended_by.is_some() && !self.is_terminating {
                self.signal(Signal::SIGTERM);
            }
        }
        match self.keeper_state {
            KeeperState::Running => None,
            KeeperState::Done => self.code.or(Some(1)),
            KeeperState::Dead if self.ids().is_empty() => self.code.or(Some(KILLED)),
            KeeperState::Dead => {
                self.signal(Signal::SIGKILL);
                None
            }
        }
    }

    /// Sleeps for `limit`, or until the last process has ended.
    pub fn wait(&self, limit: Duration) {
        match self.keeper_state {
            KeeperState::Running => self.keeper.wait_for_exit(limit),
            KeeperState::Done | KeeperState::Dead => sleep(limit),
        }
    }

    fn reap(&mut self) {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) | Err(nix::Error::ECHILD) => return,
                Ok(status) if status.pid() == Some(self.keeper.id) => {
                    self.keeper_state = match status {
                        WaitStatus::Exited(_, 0) => KeeperState::Done,
                        _ => KeeperState::Dead,
                    };
                }
                _ => {}
            }
        }
    }

    fn forward_signals(&mut self) {
        for received in self.received.pending() {
            self.last_received = Some(received.si_signo);
            match Signal::try_from(received.si_signo) {
                Ok(Signal::SIGTERM) => self.signal(Signal::SIGTERM),
                // What the command has left in the background ignores these, or has no terminal.
                Ok(signal @ (Signal::SIGINT | Signal::SIGQUIT)) if self.has_command_exited() => {
                    self.ended_by = Some(signal as i32);
                    self.signal(Signal::SIGTERM);
                }
                // The terminal has sent it to this process group, but `timeout`, for one, makes its own.
                Ok(signal @ (Signal::SIGINT | Signal::SIGQUIT))
                    if received.si_code == nix::libc::SI_KERNEL =>
                {
                    self.signal_those(signal, |id| getpgid(Some(id)) != Ok(getpgrp()));
                }
                Ok(signal @ (Signal::SIGINT | Signal::SIGQUIT)) => self.signal(signal),
                // The command may take it for a reload.
                Ok(signal) if !self.has_command_exited() => drop(kill(self.command, signal)),
                _ => {}
            }
        }
    }

    /// Whether the command's own process has exited. Others may still run.
    pub fn has_command_exited(&self) -> bool {
        self.code.is_some()
    }

    /// Whether this process was asked to exit while the command ran.
    pub fn is_stopping(&mut self) -> bool {
        let pending = self.received.pending().map(|received| received.si_signo);
        pending
            .chain(self.last_received)
            .any(|signal| STOP_SIGNALS.contains(&signal))
    }

    /// Sends a signal to all the processes.
    pub fn signal(&mut self, signal: Signal) {
        self.is_terminating |= signal == Signal::SIGTERM;
        self.signal_those(signal, |_| true);
    }

    /// Stops the processes first, because the child of one that forks during the search would be missed. That
    /// includes those which get no signal, so that no parent sees its child stopped.
    fn signal_those(&self, signal: Signal, is_meant: impl Fn(Pid) -> bool) {
        if !self.ids().into_iter().any(&is_meant) {
            return;
        }
        let mut stopped = Vec::new();
        let deadline = Instant::now() + STOP_TIME;
        loop {
            let known = stopped.len();
            // A process stops only after the fork that it has begun, so this comes before the search.
            let may_fork = |it: &Descendant| stopped.contains(&it.id) && it.is_running();
            if Instant::now() < deadline && descendants(&self.inherited).iter().any(may_fork) {
                sleep(STOP_POLL_INTERVAL);
                continue;
            }
            for id in self.ids() {
                // It may have ended meanwhile, or be another user's.
                if !stopped.contains(&id) && kill(id, Signal::SIGSTOP).is_ok() {
                    stopped.push(id);
                }
            }
            if stopped.len() == known {
                break;
            }
        }
        for id in stopped.iter().filter(|id| is_meant(**id)) {
            let _ = kill(*id, signal);
        }
        for id in stopped.iter().rev() {
            let _ = kill(*id, Signal::SIGCONT);
        }
    }

    /// The processes that are left.
    pub fn ids(&self) -> Vec<Pid> {
        if self.keeper_state == KeeperState::Done {
            return Vec::new();
        }
        let found = descendants(&self.inherited).into_iter();
        let mut ids = Vec::from_iter(found.map(|it| it.id).filter(|id| *id != self.keeper.id));
        // `/proc` may hide it.
        let is_running = self.keeper_state == KeeperState::Running && !self.has_command_exited();
        if is_running && !ids.contains(&self.command) {
            ids.insert(0, self.command);
        }
        ids
    }
}

fn has_children() -> bool {
    let without_reaping = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    waitid(Id::All, without_reaping) != Err(nix::Error::ECHILD)
}

/// Lets Ctrl-C and SIGTERM end this process again. The handlers of a [`ProcessTree`] outlive it, and
/// would swallow them.
pub fn exit_at_stop_signals() {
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
    signals
        .iter()
        .copied()
        .filter(|signal| !super::threads::is_ignored(*signal))
}
