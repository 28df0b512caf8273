//! Holds a node that has started against the plan. A command says "Done" only of the process in the
//! expected unit, with the expected directory open, and with its own socket on the expected address.
//!
//! The number of keys is not compared, since clients may write at once.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use super::aside::SET_ASIDE;
use super::running::{POLL_INTERVAL, require_running, stop};
use super::{FileStep, files};
use crate::commands::wait_migration;
use crate::connection::client::{Client, HttpRequest};
use crate::connection::discover_members::status_of;
use crate::error::CtlError;
use crate::host::facts::processes::NodeProcess;
use crate::host::systemd::systemctl;
use crate::host::time_stamp;
use crate::output;
use aspen_base::config::settings::Settings;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::os::exit::Exit;
use aspen_base::protocol::api::responses::Page;
use aspen_migration::migration::detect::summary::DataSummary;

/// How long a node whose unit does not wait for it may take to open its files and its port.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node that serves may take to apply the entries that it had applied before.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);

/// A node of this release, as a plan leaves it.
#[derive(Debug)]
pub(in crate::host) struct ExpectedNode {
    pub(crate) unit: String,
    pub(crate) settings: Settings,
    /// With it, the node must serve from SQLite.
    pub(crate) data: Option<ExpectedData>,
}

/// Clients may write before the check, so the number of keys proves nothing. The node itself has
/// compared each row of its copy.
#[derive(Debug, Default)]
pub(in crate::host) struct ExpectedData {
    /// It has applied at least this entry.
    pub(crate) applied: Option<u64>,
    pub(crate) has_keys: bool,
}

impl ExpectedData {
    /// The data that a plan has found, if it could be read.
    pub(crate) fn of(data: Option<&DataSummary>) -> Self {
        Self {
            applied: data.and_then(|data| data.applied).map(|id| id.index),
            has_keys: data.is_some_and(|data| data.keys > 0),
        }
    }
}

fn mismatch(message: String) -> CtlError {
    let exit = Exit::Config.code();
    CtlError::Partial { message, exit }
}

impl ExpectedNode {
    pub(super) fn wait_and_check(&self) -> Result<(), CtlError> {
        let unit = &self.unit;
        let settings = &self.settings;
        let mut with_own_network = None;
        await_process(unit, |process| {
            require_dir(unit, process, &settings.node.data_dir)?;
            // It binds its API before it opens any other port, and before it migrates.
            if process.listens_on.is_empty() {
                return Ok(Readiness::NotYet);
            }
            if process.is_legacy {
                return Err(mismatch(format!("{unit} runs the legacy program")));
            }
            if process.has_own_network {
                with_own_network = Some(process.pid);
            }
            require_address(unit, process, settings.http.listen).map(|()| Readiness::Ready)
        })?;
        let Some(data) = &self.data else {
            return Ok(());
        };
        let check = || await_sqlite(unit, settings).and_then(|()| self.require_data(data));
        match with_own_network {
            Some(pid) => in_network_of(pid, check)
                .map_err(CtlError::file("enter the network of", Path::new(unit)))?,
            None => check(),
        }
    }

    fn require_data(&self, expected: &ExpectedData) -> Result<(), CtlError> {
        let unit = &self.unit;
        let client = Client::of_node(&self.settings)?;
        let endpoint = &client.endpoints()[0];
        let deadline = Instant::now() + REPLAY_TIMEOUT;
        while status_of(&client, endpoint)?.last_applied < expected.applied {
            if Instant::now() > deadline {
                let index = expected.applied.unwrap_or_default();
                return Err(CtlError::Data(format!(
                    "{unit} lacks writes: it has not applied entry {index}"
                )));
            }
            sleep(POLL_INTERVAL);
        }
        if expected.has_keys {
            // A member may have no leader yet.
            let request = HttpRequest::get("/api/kv?limit=1&consistency=stale");
            let page: Page<'static> = client.request_from(endpoint, request)?;
            if page.pairs.is_empty() {
                return Err(CtlError::Data(format!("{unit} serves no keys")));
            }
        }
        Ok(())
    }
}

#[allow(clippy::disallowed_methods)] // only the kernel's links lead to a namespace
fn in_network_of<T>(pid: i32, work: impl FnOnce() -> T) -> std::io::Result<T> {
    let own = File::open("/proc/thread-self/ns/net")?;
    setns(
        File::open(format!("/proc/{pid}/ns/net"))?,
        CloneFlags::CLONE_NEWNET,
    )?;
    let result = work();
    setns(own, CloneFlags::CLONE_NEWNET)?;
    Ok(result)
}

fn await_sqlite(unit: &str, settings: &Settings) -> Result<(), CtlError> {
    let client = Client::of_node(settings)?;
    let endpoint = &client.endpoints()[0];
    if durable::exists(&DataDir::new(&settings.node.data_dir).live_migration_unfinished()) {
        output::progress("The node serves while it migrates. If you end this command, it goes on.");
        // If the migration has failed again, the wait says why.
        let _ = wait_migration::retry(&client, endpoint);
    }
    match wait_migration::until_settled(&client, endpoint, None) {
        Ok(backend) if backend == "sqlite" => Ok(()),
        Ok(backend) => Err(CtlError::Partial {
            message: format!(
                "{unit} serves from {backend}; systemctl cat {unit} shows what may choose that"
            ),
            exit: Exit::Config.code(),
        }),
        Err(error) => require_running(unit).and(Err(error)),
    }
}

/// Stops the legacy node again if it does not use the data in `dir`: it would tell its clients that their
/// keys are gone.
pub(super) fn await_legacy(unit: &str, dir: &DataDir, listen: SocketAddr) -> Result<(), CtlError> {
    let has_data = await_process(unit, |process| {
        require_dir(unit, process, dir.path())?;
        let has_open = |name: &str| process.open_files.iter().any(|open| open == name);
        if has_open(names::LEGACY_SQLITE_LOG) || has_open(names::STATE_MACHINE_SQLITE) {
            return Ok(Readiness::Ready);
        }
        // It opens its data before its API.
        if has_open(names::RAFT_LOG) || process.listens_on.contains(&listen) {
            return Err(mismatch(format!(
                "{unit} did not open {}. Its program may have no SQLite backend",
                dir.sqlite().display()
            )));
        }
        Ok(Readiness::NotYet)
    });
    if has_data.is_err() {
        FileStep::guard(unit).run()?;
        systemctl(&["daemon-reload"])?;
        stop(unit)?;
        set_redb_files_aside(dir)?;
        return has_data;
    }
    // It may open its port for other actors first.
    let mut wrong_address = None;
    let listens = await_process(unit, |process| {
        wrong_address = require_address(unit, process, listen).err();
        Ok(if wrong_address.is_none() {
            Readiness::Ready
        } else {
            Readiness::NotYet
        })
    });
    listens.map_err(|error| match (error, wrong_address) {
        (CtlError::Transient(_), Some(wrong_address)) => wrong_address,
        (error, _) => error,
    })
}

/// The directory had none before this start. A node of this release would refuse to choose between them
/// and its data.
fn set_redb_files_aside(dir: &DataDir) -> Result<(), CtlError> {
    let name = format!("{SET_ASIDE}-redb-{}", time_stamp());
    let aside = durable::unused_name(dir.path().join(name));
    for name in [names::RAFT_LOG, names::STATE_MACHINE_REDB] {
        if durable::exists(&dir.path().join(name)) {
            durable::create_dir(&aside)?;
            files::rename(&dir.path().join(name), &aside.join(name))?;
        }
    }
    Ok(())
}

enum Readiness {
    Ready,
    NotYet,
}

/// Waits until `unit` has a node's process that `check` finds ready.
fn await_process(
    unit: &str,
    mut check: impl FnMut(&NodeProcess) -> Result<Readiness, CtlError>,
) -> Result<(), CtlError> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        require_running(unit)?;
        let processes = NodeProcess::all();
        let process = processes
            .iter()
            .find(|process| process.unit.as_deref() == Some(unit));
        if let Some(Readiness::Ready) = process.map(&mut check).transpose()? {
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
    Err(CtlError::Transient(format!(
        "{unit} runs, but has not opened its files and its port"
    )))
}

fn require_dir(unit: &str, process: &NodeProcess, expected: &Path) -> Result<(), CtlError> {
    if process.has_data_in(expected) {
        return Ok(());
    }
    Err(mismatch(format!(
        "{unit} runs on what it sees as {}, which is not the data in {}",
        process.data_dir.display(),
        expected.display()
    )))
}

fn require_address(
    unit: &str,
    process: &NodeProcess,
    expected: SocketAddr,
) -> Result<(), CtlError> {
    if process.listens_on.contains(&expected) {
        return Ok(());
    }
    Err(mismatch(format!(
        "{unit} listens on {:?}, and not on {expected}",
        process.listens_on
    )))
}
