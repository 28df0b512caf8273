//! `aspenctl lock`: runs a command while it holds a key with a ttl.
//!
//! The key lives for at least its ttl from when a confirmed write of it was *sent*. The command is
//! ended within that time, by a thread that never waits for a node. The lock is held until the last
//! process of the command has exited.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::time::{Duration, Instant};

use aspen_client::Lock;
use aspen_client::internal::{LOST_AT, Loss};
use clap::Args;
use nix::sys::signal::Signal;
use signal_hook::consts::SIGINT;

use super::keys::parse_ttl;
use crate::connection::client::{Client, HttpRequest, failed_write, key_path};
use crate::error::CtlError;
use crate::output;
use aspen_base::input::quantity;
use aspen_base::os::process_tree::{ProcessTree, exit_at_stop_signals};
use aspen_base::protocol::api::responses::KeyValue;

/// The part of the TTL without a renewal after which the command gets SIGKILL. It gets SIGTERM at
/// [`LOST_AT`].
const KILL_AT: f64 = 0.9;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The processes that outlive the command by this long are named.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

/// Options of `aspenctl lock`.
#[derive(Args, Debug)]
pub(crate) struct LockOptions {
    /// The key to use as the lock
    #[arg(value_parser = crate::parse_key)]
    name: String,
    /// The lock expires this long after its last renewal, for example if its holder dies
    #[arg(long, value_name = "SECONDS", default_value = "15", value_parser = parse_ttl)]
    ttl: u32,
    /// Wait at most this long for the lock, then exit 75; 0 tries once [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = quantity::seconds)]
    wait: Option<u64>,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl LockOptions {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl.into())
    }
}

/// Returns the command's exit code.
pub(crate) fn run(client: Client, options: &LockOptions) -> Result<u8, CtlError> {
    let lock = acquire(&client, options)?;
    let token = lock.fencing_token().to_string();
    let (mut signal, mut is_stopping) = (None, false);
    let code = match ProcessTree::start(&options.command, ("ASPENCTL_LOCK_INDEX", &token)) {
        Ok(mut processes) => {
            let code = supervise(&lock, options, &mut processes)?;
            (signal, is_stopping) = (processes.ended_by, processes.is_stopping());
            code
        }
        Err(error) => {
            output::stderr_line(&format!(
                "aspenctl: cannot run {:?}: {error}",
                options.command[0]
            ));
            // As a shell does.
            if error.kind() == ErrorKind::NotFound {
                127
            } else {
                126
            }
        }
    };
    exit_at_stop_signals();
    let released = if is_stopping {
        lock.release_quickly()
    } else {
        lock.release()
    };
    match released.map_err(failed_write) {
        Ok(()) => {}
        Err(error) if error.has_code("conflict") && lock.renewed_at().elapsed() < options.ttl() => {
            return Err(CtlError::Transient(format!(
                "the command has ended with {code}, but its lock was removed or overwritten"
            )));
        }
        Err(error) => output::stderr_line(&format!(
            "aspenctl: the lock is left to expire, since {error}"
        )),
    }
    if signal == Some(SIGINT) {
        // A shell stops its script at Ctrl-C only if the program dies of the signal.
        let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    Ok(code)
}

fn acquire(client: &Client, options: &LockOptions) -> Result<Lock, CtlError> {
    let name = &options.name;
    let library = client.library();
    let wait = options.wait.map_or(Duration::MAX, Duration::from_secs);
    let lock =
        library.try_lock_with_notice(name, options.ttl(), wait, || report_holder(client, name));
    lock.map_err(failed_write)?.ok_or_else(|| {
        CtlError::Transient(format!(
            "another holds the lock {name:?}; `aspenctl get` shows who"
        ))
    })
}

fn report_holder(client: &Client, name: &str) {
    match client.request(HttpRequest::get(&key_path(name))) {
        Ok(KeyValue { ttl: None, .. }) => output::stderr_line(&format!(
            "aspenctl: warning: the key {name:?} has no ttl, and blocks until it is deleted"
        )),
        Ok(KeyValue { value, .. }) if io::stderr().is_terminal() => {
            output::stderr_line(&format!("aspenctl: {name:?} is held by {value:?}"))
        }
        _ => {}
    }
}

/// Waits for the command's processes and returns its exit code, or ends them because the lock is lost.
fn supervise(
    lock: &Lock,
    options: &LockOptions,
    processes: &mut ProcessTree,
) -> Result<u8, CtlError> {
    let expiring_at = || lock.renewed_at() + options.ttl().mul_f64(KILL_AT);
    let mut deadline = Instant::now();
    let mut notice_at = Some(Instant::now() + NOTICE_AFTER);
    let reason = loop {
        // In this order: if this process was suspended, the command may have run without the lock.
        let code = processes.poll();
        match (lock.loss(), code) {
            (Some(Loss::Late(Some(error))), _) => break CtlError::from(error).to_string(),
            (Some(loss), _) => break loss.to_string(),
            (None, Some(code)) => return Ok(code),
            (None, None) => {}
        }
        if expiring_at() > deadline + POLL_INTERVAL {
            deadline = expiring_at();
            processes.kill_at(deadline);
        }
        if !processes.has_command_exited() {
            notice_at = Some(Instant::now() + NOTICE_AFTER);
        } else if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
            report_remaining(processes);
        }
        processes.wait(POLL_INTERVAL);
    };
    lock.abandon();
    let after_grace = Instant::now() + options.ttl().mul_f64(KILL_AT - LOST_AT);
    let kill_at = after_grace.min(expiring_at());
    processes.signal(Signal::SIGTERM);
    while processes.poll().is_none() {
        if Instant::now() >= kill_at {
            processes.signal(Signal::SIGKILL);
        }
        processes.wait(POLL_INTERVAL);
    }
    Err(CtlError::Transient(format!(
        "the lock {:?} is lost, so the command was ended: {reason}",
        options.name
    )))
}

/// A command may start a daemon that nobody expects, such as an agent of ssh or gpg.
fn report_remaining(processes: &ProcessTree) {
    let ids = Vec::from_iter(processes.ids().iter().map(ToString::to_string));
    output::stderr_line(&format!(
        "aspenctl: the command has exited; holding the lock until its other processes exit: {}",
        ids.join(", ")
    ));
}
