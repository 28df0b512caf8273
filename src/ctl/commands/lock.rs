//! `aspenctl lock`: runs a command while it holds a key with a ttl.
//!
//! The key lives for at least its ttl from when a confirmed write of it was *sent*. The command is
//! ended within that time, by a thread that never waits for a node.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signal::Signal;
use nix::unistd::gethostname;
use parking_lot::Mutex;
use serde_json::json;
use signal_hook::consts::SIGINT;

use super::keys::{delete_if, key_path, parse_ttl};
use super::watch::{ChangeFeed, current};
use crate::ctl::connection::client::{Client, HttpRequest};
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
/// A renewal that takes this part of the ttl is also sent to the next node, and the first response
/// counts. So neither a hung node nor a slow cluster costs the lock.
const HEDGE_AT: f64 = 0.1;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Options of `aspenctl lock`.
#[derive(Args, Debug)]
pub(crate) struct LockOptions {
    /// The key to use as the lock
    #[arg(value_parser = crate::ctl::parse_key)]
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
    /// Whether the key is known to be lost, or the command has ended.
    is_over: bool,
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
            is_over: false,
        }),
    });
    let index = lock.acquire(options.wait.map(Duration::from_secs))?;
    lock.in_background("renew", KeyLock::keep_renewing)?;
    lock.in_background("watch", |lock| lock.keep_watching())?;
    let mut command = Command::new(&options.command[0]);
    command
        .args(&options.command[1..])
        .env("ASPENCTL_LOCK_INDEX", index.to_string());
    let mut signal = None;
    let code = match ProcessTree::start(command) {
        Ok(mut processes) => {
            let code = lock.supervise(&mut processes)?;
            signal = processes.ended_by;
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
    lock.lease.lock().is_over = true;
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
    if signal == Some(SIGINT) {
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

    fn is_held(&self) -> bool {
        !self.lease.lock().is_over
    }

    fn in_background(
        self: &Arc<Self>,
        name: &'static str,
        work: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> Result<(), CtlError> {
        let lock = Arc::clone(self);
        let started = threads::start(name, move || work(&lock));
        started
            .map(drop)
            .map_err(|error| CtlError::Transient(error.to_string()))
    }

    /// Takes the lock, or renews it if it `is_held`; on one `endpoint`, or on whichever answers.
    /// Returns the index of the write. A renewal that comes twice, or after the release, does no harm.
    fn write(&self, is_held: bool, endpoint: Option<&str>) -> Result<u64, CtlError> {
        let (since, value, ttl) = (Instant::now(), self.holder.clone(), Some(self.ttl));
        let expect = Some(is_held.then(|| value.clone()));
        let (path, body) = (key_path(&self.name), json!(Set { value, expect, ttl }));
        let request = HttpRequest::post(&path, Some(&body));
        let written: Written = match endpoint {
            Some(endpoint) => self.client.ask_one(endpoint, request)?,
            None => self.client.write(request)?,
        };
        let mut lease = self.lease.lock();
        (lease.since, lease.failure) = (lease.since.max(since), None);
        Ok(written.index)
    }

    /// `None` if another holds the lock.
    fn try_acquire(&self) -> Result<Option<u64>, CtlError> {
        let mut taken = self.write(false, None);
        // After a slow attempt, little may be left of the ttl.
        if taken.is_ok() && self.until_renewal().is_zero() {
            taken = self.write(true, None);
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

    fn keep_renewing(self: &Arc<Self>) {
        for endpoint in self.client.by_preference().iter().cycle() {
            loop {
                sleep(self.until_renewal());
                if !self.is_held() {
                    return;
                }
                if !self.renew_on(endpoint.clone()) {
                    break;
                }
            }
        }
    }

    /// Returns whether the renewal is confirmed before [`HEDGE_AT`]. It goes on after that.
    fn renew_on(self: &Arc<Self>, endpoint: String) -> bool {
        let (confirm, confirmed) = channel();
        let started = self.in_background("renewal", move |lock| {
            match lock.write(true, Some(&endpoint)) {
                Ok(_) => _ = confirm.send(()),
                Err(error) if error.has_code("conflict") => lock.lease.lock().is_over = true,
                Err(error) => lock.lease.lock().failure = Some(error),
            }
        });
        if let Err(error) = started {
            self.lease.lock().failure = Some(error);
        }
        let result = confirmed.recv_timeout(self.part_of_ttl(HEDGE_AT));
        if result == Err(RecvTimeoutError::Disconnected) {
            sleep(RETRY_PAUSE);
        }
        result.is_ok()
    }

    /// Ends the lease as soon as the key is removed or overwritten. Without a watch, the reads are polls.
    fn keep_watching(&self) {
        let note = |value: Option<&str>| self.lease.lock().is_over |= value != Some(&self.holder);
        while self.is_held() {
            let mut feed = ChangeFeed::from_now(&self.client, "key", &self.name);
            if let Ok(pair) = current(&self.client, &self.name) {
                note(pair.as_ref().map(|it| &*it.value));
                while self.is_held()
                    && let Ok(Ok(changes)) = feed.as_mut().map(ChangeFeed::poll)
                {
                    changes.iter().for_each(|it| note(it.value.as_deref()));
                }
            }
            sleep(RETRY_PAUSE);
        }
    }

    /// Waits for the command's exit code, or ends it because the lock is lost.
    fn supervise(&self, processes: &mut ProcessTree) -> Result<u8, CtlError> {
        let (why, since) = loop {
            // In this order: if this process was suspended, the command may have run without the lock.
            let code = processes.poll();
            let lease = self.lease.lock();
            let is_late = lease.since.elapsed() >= self.part_of_ttl(TERMINATE_AT);
            match (&lease.failure, code) {
                _ if lease.is_over => {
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
