//! `aspenctl lock`: runs a command while it holds a key with a ttl.
//!
//! The key lives for at least its ttl from when a confirmed write of it was *sent*. The command is
//! ended within that time, by a thread that never waits for a node.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signal::Signal;
use nix::unistd::gethostname;
use parking_lot::Mutex;
use serde_json::json;
use signal_hook::consts::SIGINT;

use super::keys::{delete_if, key_path, parse_ttl};
use super::watch::ChangeFeed;
use crate::ctl::connection::client::{Client, HttpRequest, Wait};
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::format::wire::api::answers::{KeyValue, Written};
use crate::format::wire::api::requests::Set;
use crate::os::process_tree::ProcessTree;
use crate::os::threads;
use crate::typed::quantity;

/// Parts of the ttl after which the lock is renewed; and, without a renewal, after which the command
/// gets SIGTERM, and SIGKILL.
const RENEW_AT: f64 = 0.2;
const TERMINATE_AT: f64 = 0.75;
const KILL_AT: f64 = 0.9;
/// With a shorter ttl, a renewal cannot afford the usual wait for a silent node.
const LONG_TTL: u32 = 60;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Options of `aspenctl lock`.
#[derive(Args, Debug)]
pub(crate) struct LockOptions {
    /// The key that is the lock
    #[arg(value_parser = crate::ctl::parse_key)]
    name: String,
    /// How long the lock outlives a holder that has died
    #[arg(long, value_name = "SECONDS", default_value = "15", value_parser = parse_ttl)]
    ttl: u32,
    /// Exit 75 if another still holds the lock after so many seconds [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = quantity::seconds)]
    wait: Option<u64>,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct KeyLock {
    client: Client,
    name: String,
    /// The key's value: who holds it, and a random number.
    holder: String,
    ttl: u32,
    lease: Mutex<LockLease>,
}

struct LockLease {
    /// When the last confirmed write was sent.
    since: Instant,
    /// Why the write after it has failed.
    failure: Option<CtlError>,
}

/// Returns the command's exit code.
pub(crate) fn run(client: Client, options: &LockOptions) -> Result<u8, CtlError> {
    let (host, process) = (gethostname().unwrap_or_default(), std::process::id());
    let lock = Arc::new(KeyLock {
        client,
        name: options.name.clone(),
        holder: format!(
            "{} {process} {:016x}",
            host.display(),
            rand::random::<u64>()
        ),
        ttl: options.ttl,
        lease: Mutex::new(LockLease {
            since: Instant::now(),
            failure: None,
        }),
    });
    let index = lock.acquire(options.wait.map(Duration::from_secs))?;
    let (renewing, (running, ended)) = (Arc::clone(&lock), channel());
    threads::start("renew", move || renewing.renew_until(&ended))
        .map_err(|error| CtlError::Transient(error.to_string()))?;
    let mut command = Command::new(&options.command[0]);
    command
        .args(&options.command[1..])
        .env("ASPENCTL_LOCK_INDEX", index.to_string());
    let code = match ProcessTree::start(command) {
        Ok(processes) => lock.supervise(processes)?,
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
    drop(running);
    match delete_if(&lock.client, &lock.name, &lock.holder) {
        Ok(_) => {}
        Err(error) if error.has_code("conflict") && lock.age() < lock.part_of_ttl(1.0) => {
            return Err(CtlError::Transient(format!(
                "the command has ended with {code}, but its lock was removed or overwritten"
            )));
        }
        Err(error) => output::stderr_line(&format!(
            "aspenctl: the lock is left to expire, since {error}"
        )),
    }
    if i32::from(code) == 128 + SIGINT {
        // A shell stops its script at Ctrl-C only if the program dies of the signal.
        let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    Ok(code)
}

impl KeyLock {
    fn part_of_ttl(&self, part: f64) -> Duration {
        Duration::from_secs(self.ttl.into()).mul_f64(part)
    }

    fn age(&self) -> Duration {
        self.lease.lock().since.elapsed()
    }

    fn until_renewal(&self) -> Duration {
        self.part_of_ttl(RENEW_AT).saturating_sub(self.age())
    }

    /// Takes the lock, or renews it if it `is_held`. Returns the index of the write.
    fn write(&self, is_held: bool) -> Result<u64, CtlError> {
        let (since, value, ttl) = (Instant::now(), self.holder.clone(), Some(self.ttl));
        let expect = Some(is_held.then(|| value.clone()));
        let (path, body) = (key_path(&self.name), json!(Set { value, expect, ttl }));
        let wait = if is_held && self.ttl < LONG_TTL {
            Wait::Brief
        } else {
            Wait::Normal
        };
        let written: Written = self
            .client
            .write_waiting(HttpRequest::post(&path, Some(&body)), wait)?;
        *self.lease.lock() = LockLease {
            since,
            failure: None,
        };
        Ok(written.index)
    }

    /// `None` if another holds the lock.
    fn try_acquire(&self) -> Result<Option<u64>, CtlError> {
        let mut taken = self.write(false);
        // After a slow attempt, little may be left of the ttl.
        if taken.is_ok() && self.until_renewal().is_zero() {
            taken = self.write(true);
        }
        match taken {
            Err(error) if error.has_code("conflict") => Ok(None),
            Ok(_) if self.age() >= self.part_of_ttl(TERMINATE_AT) => Err(CtlError::Transient(
                "the cluster answers too slowly for this --ttl".to_owned(),
            )),
            taken => taken.map(Some),
        }
    }

    fn acquire(&self, wait: Option<Duration>) -> Result<u64, CtlError> {
        let (began, name) = (Instant::now(), &self.name);
        if let Some(index) = self.try_acquire()? {
            return Ok(index);
        }
        match self.client.ask(HttpRequest::get(&key_path(name))) {
            Ok(KeyValue { ttl: None, .. }) => output::stderr_line(&format!(
                "aspenctl: warning: the key {name:?} has no ttl, and blocks until it is deleted"
            )),
            Ok(KeyValue { value, .. }) if io::stderr().is_terminal() => {
                output::stderr_line(&format!("aspenctl: {name:?} is held by {value:?}"))
            }
            _ => {}
        }
        let is_patient = || wait.is_none_or(|wait| began.elapsed() < wait);
        while is_patient() {
            // Before the attempt, so that no release is missed. Without a watch, attempts are polls.
            let mut feed = ChangeFeed::from_now(&self.client, "key", name);
            if let Some(index) = self.try_acquire()? {
                return Ok(index);
            }
            while is_patient() {
                let Ok(Ok(changes)) = feed.as_mut().map(ChangeFeed::poll) else {
                    sleep(RETRY_PAUSE);
                    break;
                };
                if changes.iter().any(|change| change.value.is_none()) {
                    break;
                }
            }
        }
        Err(CtlError::Transient(format!(
            "another holds the lock {name:?}; `aspenctl get` shows who"
        )))
    }

    fn renew_until(&self, ended: &Receiver<()>) {
        while ended.recv_timeout(self.until_renewal()) == Err(RecvTimeoutError::Timeout) {
            if let Err(error) = self.write(true) {
                self.lease.lock().failure = Some(error);
                sleep(RETRY_PAUSE);
            }
        }
    }

    /// Waits for the command's exit code, or ends it because the lock is lost.
    fn supervise(&self, mut processes: ProcessTree) -> Result<u8, CtlError> {
        let (why, since) = loop {
            // In this order: if this process was suspended, the command may have run without the lock.
            let code = processes.poll();
            let lease = self.lease.lock();
            let is_late = lease.since.elapsed() >= self.part_of_ttl(TERMINATE_AT);
            match (&lease.failure, code) {
                (Some(error), _) if error.has_code("conflict") => {
                    break ("its key was removed or overwritten".to_owned(), lease.since);
                }
                (Some(error), _) if is_late => break (error.to_string(), lease.since),
                (None, _) if is_late => {
                    break ("no renewal was confirmed in time".to_owned(), lease.since);
                }
                (_, Some(code)) => return Ok(code),
                (_, None) => drop(lease),
            }
            sleep(POLL_INTERVAL);
        };
        let after_grace = Instant::now() + self.part_of_ttl(KILL_AT - TERMINATE_AT);
        let kill_at = after_grace.min(since + self.part_of_ttl(KILL_AT));
        processes.signal(Signal::SIGTERM);
        while processes.poll().is_none() {
            if Instant::now() >= kill_at {
                processes.signal(Signal::SIGKILL);
            }
            sleep(POLL_INTERVAL);
        }
        Err(CtlError::Transient(format!(
            "the lock {:?} is lost, so the command was ended: {why}",
            self.name
        )))
    }
}
