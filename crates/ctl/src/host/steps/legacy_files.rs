//! Makes the files for the legacy release, and puts them in place of the node's own.
//!
//! A rollback works in a directory beside the data. What that holds tells how far it is:
//!
//! 1. `new` is missing or incomplete, and nothing else is there: the node's own files count.
//! 2. `new` has the state machine, which is made last: the swap is due. The node's files are moved to
//!    the work directory, and those of `new` take their place, again the state machine last.
//! 3. Only the node's former files are left. The directory gets its lasting name.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::IgnoredAny;

use super::aside::{SET_ASIDE, files_in};
use super::{files, running};
use crate::connection::client::{Client, HttpRequest};
use crate::error::CtlError;
use crate::host::cluster::file::random_secret;
use crate::host::refusal::Refusal;
use crate::host::service::NODE_PROGRAM;
use crate::host::systemd::{self, UnitFacts};
use crate::host::time_stamp;
use crate::progress::Steps;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::launch::Launch;
use aspen_base::config::rewrite::{NewSetting, with_settings};
use aspen_base::fs::durable;
use aspen_base::fs::durable::system_files;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::model::raft_metadata::Membership;
use aspen_base::os::exit::Exit;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::MigrationError;
use aspen_migration::migration::convert::{Conversion, convert_with};
use aspen_migration::migration::detect::standalone::SourceOverrides;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::migration::history::RunInfo;
use aspen_migration::migration::legacy::rollback_to_legacy::{self, CheckedLog};
use aspen_migration::migration::progress::{Control, NoObserver};
use aspen_migration::rows::kind::FileKind;

const PROGRAM: &str = concat!("aspenctl ", env!("CARGO_PKG_VERSION"));
const WORK: &str = "rollback-unfinished";
const NEW: &str = "new";
/// The temporary service that brings a state machine up to date, and its configuration.
const CATCH_UP_UNIT: &str = "aspenctl-catch-up.service";
const CATCH_UP_CONFIG: &str = "/run/aspenctl-catch-up.toml";

/// Whether `dir` has the two files of a legacy node on SQLite, and no others. That backend loses nothing
/// at a start.
pub(in crate::host) fn suits_legacy_node(dir: &DataDir) -> bool {
    let has = |path: PathBuf| durable::exists(&path);
    has(dir.sqlite()) && has(dir.legacy_sqlite_log()) && !has(dir.redb()) && !has(dir.raft_log())
}

/// Whether a swap is due or half done. No node may start on `dir` then.
pub(in crate::host) fn is_swapping(dir: &DataDir) -> bool {
    has_begun_to_swap(dir) || durable::exists(&staging_dir(dir).sqlite())
}

pub(in crate::host) fn has_begun_to_swap(dir: &DataDir) -> bool {
    let names = durable::list(&dir.path().join(WORK)).unwrap_or_default();
    names.iter().any(|name| name != NEW)
}

pub(super) fn convert_for_legacy(dir: &DataDir, node_id: u64) -> Result<(), CtlError> {
    stop_catch_up()?;
    // A plan cannot see data that is not mounted.
    if is_swapping(dir) || suits_legacy_node(dir) {
        return Ok(());
    }
    if !durable::has_node_data(dir.path()) {
        return Err(Refusal::NoData(dir.path().to_owned()).into());
    }
    let states: Vec<_> = [dir.sqlite(), dir.redb()]
        .into_iter()
        .filter(|it| durable::exists(it))
        .collect();
    if let [only] = states.as_slice()
        && !durable::exists(&dir.live_migration_unfinished())
    {
        match convert_from(dir, only) {
            // A start may cure anything else: writes that are only in the log, or a torn commit.
            Err(error) if error.exit() != Exit::Io.code() => {}
            result => return result,
        }
    }
    catch_up(dir, node_id)?;
    convert_from(dir, &dir.sqlite())
}

fn convert_from(dir: &DataDir, source: &Path) -> Result<(), CtlError> {
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    let metadata = Source::open(source, Arc::default())?.metadata()?;
    let log = CheckedLog::beside(source, metadata.last_applied, &Control::new(&NoObserver))?;
    write_legacy_files(dir, source, &SourceOverrides::default(), &log)
}

/// The entries that this member has not applied were never confirmed: see [`super::transfer::most_advanced`].
pub(super) fn convert_for_members(dir: &DataDir, file: &ClusterFile) -> Result<(), CtlError> {
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    let data = DataSummary::read(dir)?.ok_or(Refusal::NoData(dir.path().to_owned()))?;
    let overrides = SourceOverrides {
        renamed_members: legacy_ids(&data.membership, file),
        ..SourceOverrides::default()
    };
    write_legacy_files(dir, &data.state, &overrides, &CheckedLog::default())
}

/// For each member, the id of the legacy node on its machine. `file` is the one of the upgrade; a member
/// that was replaced since has another id, at the same address.
pub(in crate::host) fn legacy_ids(
    membership: &Membership,
    file: &ClusterFile,
) -> BTreeMap<u64, u64> {
    let mut ids = BTreeMap::new();
    for (id, node) in &membership.nodes {
        let line = file.members.iter().find(|(_, line)| line.peer == node.addr);
        ids.insert(*id, line.map_or(*id, |(legacy_id, _)| *legacy_id));
    }
    ids
}

/// Where the files for the legacy release are made.
pub(super) fn staging_dir(dir: &DataDir) -> DataDir {
    DataDir::new(dir.path().join(WORK).join(NEW))
}

pub(super) fn empty_staging_dir(dir: &DataDir) -> Result<DataDir, CtlError> {
    let new = staging_dir(dir);
    durable::create_dir(new.path())?;
    for leftover in files_in(new.path(), |_| true)? {
        durable::remove(&leftover)?;
    }
    Ok(new)
}

fn write_legacy_files(
    dir: &DataDir,
    source: &Path,
    overrides: &SourceOverrides,
    log: &CheckedLog,
) -> Result<(), CtlError> {
    let new = empty_staging_dir(dir)?;
    let bar = Steps::new();
    let control = Control::new(&bar);
    let target = new.sqlite();
    let request = Conversion {
        source,
        target: &target,
        target_kind: FileKind::Sqlite,
        for_legacy: true,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
        run_info: &RunInfo::now(PROGRAM),
    };
    let published: Result<_, MigrationError> = convert_with(&request, overrides, &control)
        .and_then(|converted| rollback_to_legacy::publish(converted, &target, log, &control));
    Ok(published.map(drop)?)
}

/// Runs a node on `dir` until its state machine is in SQLite and has every entry of the log.
///
/// It does not use the service, whose start may be what the operator is going back from. No client
/// knows its port or its token.
fn catch_up(dir: &DataDir, node_id: u64) -> Result<(), CtlError> {
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    let address = address.map_err(CtlError::file("find a free port for", dir.path()))?;
    let settings = [
        NewSetting::number("node.id", node_id),
        NewSetting::path("node.data_dir", dir.path()),
        NewSetting::text("http.listen", &address.to_string()),
        NewSetting::text("http.token", random_secret().reveal()),
        NewSetting::text("cluster.storage_backend", "sqlite"),
    ];
    let file = Path::new(CATCH_UP_CONFIG);
    let text = with_settings("", &settings)?;
    system_files::write_file(file, text.as_bytes(), durable::FILE_MODE, None)?;
    let (loaded, _) = Launch::default().load(Some((file, &text)))?;

    let mut run = systemd::command("systemd-run");
    run.args([
        "--quiet",
        "--service-type=notify",
        "--property=TimeoutStartSec=infinity",
    ]);
    run.args([
        "--unit",
        CATCH_UP_UNIT,
        NODE_PROGRAM,
        "--config",
        CATCH_UP_CONFIG,
    ]);
    let started = run
        .output()
        .map_err(CtlError::file("run", Path::new("systemd-run")))?;
    let result = if started.status.success() {
        // A linearizable read waits until all entries are applied.
        let read = HttpRequest::get("/api/kv?limit=1");
        Client::of_node(&loaded.settings)
            .and_then(|it| it.request_with_retry::<IgnoredAny>(read).map(drop))
    } else {
        Err(running::failure_of(&UnitFacts::of(CATCH_UP_UNIT)?))
    };
    stop_catch_up()?;
    result
}

/// Whether a command that was killed may have left the node of [`catch_up`] running.
pub(in crate::host) fn is_catching_up() -> bool {
    durable::exists(Path::new(CATCH_UP_CONFIG))
}

pub(super) fn stop_catch_up() -> Result<(), CtlError> {
    if is_catching_up() {
        running::stop(CATCH_UP_UNIT)?;
        // A unit that has not failed is gone already.
        let _ = systemd::systemctl(&["reset-failed", CATCH_UP_UNIT]);
        durable::remove(Path::new(CATCH_UP_CONFIG))?;
    }
    Ok(())
}

/// The state machine goes first, since it makes the swap due.
pub(super) fn discard(dir: &DataDir) -> Result<(), CtlError> {
    let staged = staging_dir(dir).sqlite();
    if durable::exists(&staged) && !has_begun_to_swap(dir) {
        durable::remove(&staged)?;
        durable::fsync_parent(&staged)?;
        empty_staging_dir(dir)?;
    }
    Ok(())
}

pub(super) fn swap(dir: &DataDir) -> Result<(), CtlError> {
    if !is_swapping(dir) {
        return Ok(());
    }
    let _lock = LockedDir::take(dir.clone(), "aspenctl")?;
    let work = dir.path().join(WORK);
    let new = staging_dir(dir);
    if durable::exists(&new.legacy_sqlite_log()) {
        for file in files_in(dir.path(), names::is_data_file)? {
            files::rename(&file, &work.join(file.file_name().unwrap_or_default()))?;
        }
        files::rename(&new.legacy_sqlite_log(), &dir.legacy_sqlite_log())?;
    }
    files::rename(&new.sqlite(), &dir.sqlite())?;
    if durable::exists(new.path()) {
        system_files::remove_dir(empty_staging_dir(dir)?.path())?;
    }
    let name = format!("{SET_ASIDE}-upgrade-{}", time_stamp());
    files::rename(&work, &durable::unused_name(dir.path().join(name)))
}
