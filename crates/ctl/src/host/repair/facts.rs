//! Reads what a repair depends on: the corruption, the Raft log, and a backup that the log continues.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use crate::commands::{restore, verify_backup};
use crate::connection::client::{Client, HttpRequest};
use crate::error::CtlError;
use crate::host::facts::start::Space;
use crate::host::setup::own_service::OwnService;
use crate::host::steps::data;
use crate::host::time_stamp;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::checksum::WRONG_ROWS;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::protocol::api::corruption::Scrubbed;
use aspen_base::telemetry::Chain;
use aspen_migration::migration::convert::backup::allocated_bytes;
use aspen_migration::migration::convert::checks::RESERVE_BYTES;
use aspen_migration::migration::detect::facts::prior_data::{NIGHTLY_BACKUPS, SET_ASIDE_CORRUPT};
use aspen_migration::migration::detect::messages::corruption;
use aspen_migration::migration::history::RunInfo;
use aspen_node::recovery::repair_log::{RebuildError, RepairLog};
use aspen_node::recovery::salvage::{Loss, Salvage};

/// A corrupt state machine, and what it can be rebuilt from.
pub(super) struct CorruptionFacts {
    pub(super) state: PathBuf,
    pub(super) cause: Cause,
    pub(super) last_log_index: Option<u64>,
    pub(super) base: Base,
    /// An unused name for the corrupt files.
    pub(super) aside: PathBuf,
}

/// What is wrong with a state machine.
pub(super) struct Cause {
    pub(super) text: String,
    /// Whether an operator's edit of the rows would have this effect.
    pub(super) may_be_edit: bool,
}

impl Cause {
    /// Nodes of every release record a cause in their Raft log, and report it, only as text.
    pub(super) fn parse(text: String) -> Self {
        let may_be_edit = text.contains(WRONG_ROWS);
        Self { text, may_be_edit }
    }
}

/// What the entries of the Raft log are applied to.
pub(super) enum Base {
    /// The log has every entry.
    Nothing,
    Backup(ChosenBackup),
    /// The readable keys of the corrupt file.
    Salvage(Box<Salvage>, Space),
}

pub(super) struct ChosenBackup {
    pub(super) path: PathBuf,
    pub(super) applied: u64,
    pub(super) keys: u64,
    pub(super) space: Space,
}

impl CorruptionFacts {
    /// `None` without corruption. Fails if a backup is needed or named, and none fits, unless it
    /// `may_salvage`.
    pub(super) fn read(
        dir: &DataDir,
        own: Option<&OwnService>,
        from: Option<&Path>,
        may_salvage: bool,
    ) -> Result<Option<Self>, CtlError> {
        let cause = match find_corruption(dir, own)? {
            Some(cause) => cause,
            None if may_salvage && Loss::of_unfinished(dir, &read_log(dir)?).is_some() => {
                "a salvage was interrupted".to_owned()
            }
            None => return Ok(None),
        };
        let log = read_log(dir)?;
        let mut base = Base::Nothing;
        if from.is_some() || !log.is_whole() {
            base = match choose_backup(dir, &log, from) {
                Err(CtlError::Data(_)) if may_salvage => salvage(dir, &log)?,
                chosen => Base::Backup(chosen?),
            };
        }
        let aside = format!("{SET_ASIDE_CORRUPT}-{}", time_stamp());
        Ok(Some(Self {
            state: log.state.clone(),
            cause: Cause::parse(cause),
            last_log_index: log.last().map(|last| last.index),
            base,
            aside: durable::unused_name(dir.path().join(aside)),
        }))
    }
}

/// Fails for a member of a cluster: other members may have every key.
fn salvage(dir: &DataDir, log: &RepairLog) -> Result<Base, CtlError> {
    let members = log.members()?.map(|members| members.nodes);
    let (node_id, origin) = match (log.identity(), log.stored().vote) {
        (Some(identity), _) => (identity.node_id, format!("cluster {}", identity.cluster_id)),
        // A single node has voted for itself.
        (None, Some(vote)) if log.stored().is_legacy() => {
            (vote.node_id, "a legacy node".to_owned())
        }
        _ => {
            let reason = "the Raft log does not say which node it belongs to";
            return Err(CtlError::Data(reason.to_owned()));
        }
    };
    let own = members.as_ref().and_then(|members| members.get(&node_id));
    let peer = own
        .map_or(restore::DEFAULT_PEER_LISTEN, |own| &own.addr)
        .to_owned();
    if members.map_or(log.is_of_member(), |members| {
        members.keys().any(|id| *id != node_id)
    }) {
        return Err(CtlError::Data(format!(
            "node {node_id} is a member of a cluster, whose other members may have every key. Nothing was changed.\n\
             {}.\n\
             Only if no member is intact, stop all of them, run this here, and salvage again: \
             aspenctl new-cluster --data-dir {}",
            next_step(&NodeState::LostMember),
            shell_quote::path(dir.path())
        )));
    }
    let loss = Loss::preview(dir, log).map_err(|error| match error {
        RebuildError::Migration(error) if [Exit::Data, Exit::NoInput].contains(&error.exit()) => {
            CtlError::Data(format!(
                "no key can be salvaged: {}. Nothing was changed. {}",
                finding_in(&error),
                next_step(&corruption::after_total_loss(dir, log.stored()))
            ))
        }
        error => error.into(),
    })?;
    let bytes_of =
        |file: &PathBuf| durable::metadata(file).map_or(0, |file| allocated_bytes(&file));
    let state_bytes: u64 = names::with_companions(&log.state)
        .iter()
        .map(bytes_of)
        .sum();
    let saved_bytes = bytes_of(&Salvage::rows_file(dir));
    // The rows are written as they are found, and then once more in their order.
    let copies = 2 * state_bytes.max(saved_bytes) - saved_bytes + bytes_of(&dir.raft_log());
    let recovery = restore::new_recovery_record(
        "repair --salvage",
        &RunInfo::now(restore::PROGRAM),
        origin,
        "the keys that were corrupt",
    );
    let salvage = Salvage {
        loss,
        node_id,
        peer,
        recovery,
    };
    Ok(Base::Salvage(
        Box::new(salvage),
        Space::read(dir.path(), copies + RESERVE_BYTES),
    ))
}

/// A corrupt log rules out a repair, so its error names another step.
fn read_log(dir: &DataDir) -> Result<RepairLog, CtlError> {
    RepairLog::read(dir).map_err(|error| {
        if error.exit() != Exit::Data {
            return error.into();
        }
        let finding = Chain(&error).to_string();
        CtlError::Data(corruption::with_next_step(&finding, &dir.raft_log()))
    })
}

/// What is wrong with the state machine, if anything. Reads all of it, unless its node knows already.
fn find_corruption(dir: &DataDir, own: Option<&OwnService>) -> Result<Option<String>, CtlError> {
    if let Some((own, status)) = own.and_then(|own| Some((own, own.status()?)))
        && let Some(loaded) = &own.loaded
        // A node cannot scrub the source of its live migration.
        && !durable::exists(&dir.live_migration_unfinished())
    {
        if let Some(corruption) = status.integrity.damage {
            return Ok(Some(corruption.cause));
        }
        let client = Client::of_node(&loaded.settings)?;
        let request = HttpRequest::post("/admin/scrub", None);
        let scrubbed: Scrubbed =
            client.request_with_long_timeout(&client.endpoints()[0], request)?;
        // A scrub also reports a corrupt Raft log or backup, which a repair does not cure.
        let is_intact = own.status().is_some_and(|it| it.integrity.damage.is_none());
        return Ok(if is_intact { None } else { scrubbed.damage });
    }
    let log = read_log(dir)?;
    if !durable::exists(&log.state) {
        // A repair from the whole log leaves this marker, and the rest to the next start.
        let is_repaired = log.is_whole() && durable::exists(&dir.start_empty());
        return Ok((!is_repaired).then(|| "it is missing".to_owned()));
    }
    match verify_backup::read_all(&log.state) {
        Ok(verified) if verified.is_empty() && log.is_whole() => Ok(None),
        Ok(_) => Ok(log.continues(&log.state).err().map(|it| finding_in(&it))),
        Err(error) if [Exit::Data.code(), Exit::Io.code()].contains(&error.exit()) => {
            Ok(Some(finding_in(&error)))
        }
        Err(error) => Err(error),
    }
}

/// The message of `error` and of its causes, in one line: SQLite's complaints may have several.
fn finding_in(error: &(dyn std::error::Error + 'static)) -> String {
    Vec::from_iter(Chain(error).to_string().lines()).join(" ")
}

/// The newest intact backup that `log` continues.
fn choose_backup(
    dir: &DataDir,
    log: &RepairLog,
    from: Option<&Path>,
) -> Result<ChosenBackup, CtlError> {
    let from = from.map(std::path::absolute).transpose();
    let from = from.map_err(CtlError::file("find", Path::new(".")))?;
    let from = from.map(|it| durable::follow(&it).map_err(CtlError::file("read", &it)));
    let from = from.transpose()?;
    let is_named = from.as_ref().is_some_and(|it| !durable::is_dir(it));
    let searched = match &from {
        Some(from) => from.display().to_string(),
        None => format!("{} and {NIGHTLY_BACKUPS}", dir.path().display()),
    };
    let candidates = match from {
        Some(file) if is_named => vec![verify_backup::resolve_path(&file)?],
        Some(directory) => files_in(&directory),
        None => [files_in(dir.path()), nightly_backups()].concat(),
    };
    let mut fitting = Vec::new();
    let mut rejected = Vec::new();
    for path in candidates {
        match log.continues(&path) {
            Ok(applied) => fitting.push((applied.index, path)),
            Err(error @ RebuildError::LogMismatch(_)) => rejected.push(error.to_string()),
            Err(RebuildError::Migration(error)) if is_named => {
                return Err(verify_backup::advise_for_backup(error));
            }
            Err(error) if is_named => return Err(error.into()),
            // It is no state machine.
            Err(_) => {}
        }
    }
    fitting.sort_by_key(|(applied, _)| Reverse(*applied));
    for (applied, path) in fitting {
        match verify_backup::read_all(&path) {
            Ok(verified) => {
                let bytes = durable::metadata(&path).map_or(0, |file| file.len());
                return Ok(ChosenBackup {
                    path,
                    applied,
                    keys: verified.keys,
                    space: Space::read(dir.path(), bytes + RESERVE_BYTES),
                });
            }
            Err(error) => rejected.push(finding_in(&error)),
        }
    }
    Err(no_backup_fits(dir, log, &searched, &rejected))
}

/// Each instance of the service has a directory of its own there.
fn nightly_backups() -> Vec<PathBuf> {
    let top = Path::new(NIGHTLY_BACKUPS);
    let mut files = files_in(top);
    for name in durable::list(top).unwrap_or_default() {
        files.extend(files_in(&top.join(name)));
    }
    files
}

/// The files that may be backups.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = durable::list(dir).unwrap_or_default();
    files.sort();
    files.retain(|name| {
        let name = name.to_string_lossy();
        !data::is_replaced(&name) && !name.contains(names::TEMPORARY)
    });
    let files = files.into_iter().map(|name| dir.join(name));
    files
        .filter(|it| durable::require_file(it).is_ok())
        .collect()
}

fn no_backup_fits(dir: &DataDir, log: &RepairLog, searched: &str, rejected: &[String]) -> CtlError {
    let mut lines = vec![match log.purged() {
        Some(purged) => format!(
            "no intact backup is recent enough: the Raft log begins after entry {purged}. Nothing was changed."
        ),
        None => "no intact backup fits the Raft log. Nothing was changed.".to_owned(),
    }];
    lines.push(format!("  looked at {searched}"));
    lines.extend(rejected.iter().map(|reason| format!("  {reason}")));
    if log.is_whole() {
        lines.push("The log has every entry, so no backup is needed: leave out --from".to_owned());
    } else {
        lines.push("If you have a newer backup elsewhere, name it with --from.".to_owned());
        lines.push(next_step(&corruption::recovery(
            dir,
            &log.state,
            log.stored(),
            false,
        )));
        if log.is_of_member() {
            lines.push("Only if no member is intact, add --salvage".to_owned());
        }
    }
    CtlError::Data(lines.join("\n"))
}
