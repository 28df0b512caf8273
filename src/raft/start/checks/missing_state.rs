//! Whether a node may start without a state machine, and how it gets its data back.
//!
//! | the Raft log | signs of data | a start |
//! |---|---|---|
//! | has every entry | any | makes the state machine again |
//! | was purged | any | is refused |
//! | is missing or empty | some | is refused if the node is alone, unless [`START_EMPTY`] exists |
//! | is missing or empty | none | is empty |
//!
//! A member of a cluster may start empty: the others have its data, and bar it if they knew it. That
//! does not hold beside the files of a legacy node: all members may have the same wrong directory.
//! And a legacy node could keep each file elsewhere, so its log alone is no reason to start.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::signs_of_data::{Signs, StateFile};
pub(crate) use super::signs_of_data::{is_legacy_node, listed};
use super::{NEW_MEMBER, restore_in_place_of, restore_into};
use crate::config::settings::Backend;
use crate::format::Kind;
use crate::format::entry::LAST_PURGED;
use crate::format::raft_metadata::{self, LogId};
use crate::fs::durable;
use crate::fs::names::{self, DataDir, START_EMPTY};
use crate::fs::shell_quote::{self, COPY};
use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use crate::statefile::reader::{Source, SourceError};

/// How a node begins.
pub(crate) enum Beginning {
    /// With its state machine, or with files about which the migration decides.
    Usual,
    /// With a new state machine in place of this missing one. The Raft log has all its entries.
    FromLog(PathBuf),
    /// With no data, although these paths may hold some.
    Empty(Vec<PathBuf>),
    /// Not at all, for this reason.
    Refused(String),
}

/// Decides how the node in `dir` begins. Changes nothing. `also_meant` are other directories that
/// the configuration may mean.
///
/// # Errors
/// When there is no state machine, and the Raft log cannot be read.
pub(crate) fn decide(
    dir: &DataDir,
    backend: Backend,
    options: &Options,
    also_meant: &[PathBuf],
    stop: Arc<AtomicBool>,
) -> Result<Beginning, SourceError> {
    if is_usual(dir, backend) {
        return Ok(Beginning::Usual);
    }
    let dir = &absolute(dir.path());
    let state = match backend {
        Backend::Redb => dir.redb(),
        _ => dir.sqlite(),
    };
    let marker = dir.path().join(START_EMPTY);
    // A legacy node in memory has stored no data.
    let is_legacy = backend != Backend::Memory && is_legacy_node(dir.path());
    if durable::exists(&dir.raft_log()) {
        let log = Source::open(&dir.raft_log(), stop)?;
        if is_legacy && log.identity().is_legacy() && !durable::exists(&marker) {
            return Ok(Beginning::Refused(moved_legacy_file(dir, &dir.redb())));
        }
        let purged = log.log_records()?.remove(LAST_PURGED).and_then(|bytes| {
            // A legacy node may have stored an `Option<LogId>`.
            let plain = raft_metadata::position(LAST_PURGED, &bytes).ok();
            plain.or_else(|| raft_metadata::last_applied(&bytes).ok()?)
        });
        if let Some(purged) = purged {
            let problem = format!("{} is missing", state.display());
            let error = purged_log(dir, &problem, purged, options);
            return Ok(Beginning::Refused(error.to_string()));
        }
        if log.entries()? > 0 || durable::exists(&names::raft_log_wal(log.path())) {
            return Ok(Beginning::FromLog(state));
        }
    }
    let signs = Signs::around(dir, options.id, also_meant);
    let mut seen = signs.paths();
    if backend == Backend::Memory {
        seen.retain(|path| *path != dir.legacy_metadata());
    }
    let is_beside_legacy = is_legacy || signs.has_legacy_node();
    if options.join || options.members.len() > 1 && !is_beside_legacy {
        return Ok(Beginning::Empty(seen));
    }
    if seen.is_empty() || durable::exists(&marker) {
        seen.extend(Signs::namesakes(dir.path()));
        return Ok(Beginning::Empty(seen));
    }
    if is_legacy && seen.len() == 1 {
        return Ok(Beginning::Refused(format!(
            "{} is missing, but a legacy node has run here: there is {}. No empty store was made. \
             If the legacy settings gave its files other paths, set those again: a start then \
             prints the commands that move the files here. If it kept its data in memory, as it \
             did without ASPEN_STORAGE_BACKEND, or to start empty on purpose, create the file {}",
            state.display(),
            dir.legacy_metadata().display(),
            marker.display(),
        )));
    }
    Ok(Beginning::Refused(format!(
        "{} is missing, but there are signs of data: {}. No empty store was made. To start empty \
         on purpose, create the file {}. {}",
        state.display(),
        listed(&seen),
        marker.display(),
        advice_without_log(dir, &signs, options)
    )))
}

/// The refusal of a legacy node's directory that has only one of its two files.
pub(crate) fn moved_legacy_file(dir: &DataDir, missing: &Path) -> String {
    let metadata = dir.legacy_metadata();
    let aside = durable::unused_name(dir.path().join("metadata.set-aside"));
    format!(
        "{} is missing, but a legacy node has run here. If the legacy settings gave that file \
         another path, set it again: a start then prints the command that moves the file here. \
         Only if the file is lost, set node.id, and go on without it: mv -n {} {}",
        missing.display(),
        shell_quote::path(&metadata),
        shell_quote::path(&aside)
    )
}

fn is_usual(dir: &DataDir, backend: Backend) -> bool {
    let mut files = vec![dir.sqlite(), dir.redb(), names::retired(&dir.redb())];
    files.push(dir.restoring());
    match backend {
        Backend::Sqlite => files.extend(names::sqlite_companions(&dir.sqlite())),
        Backend::Redb => {}
        Backend::Memory => files.extend(dir.data_files()),
    }
    // A file that cannot be examined is not missing.
    let is_missing = |error: std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
    let mut found = files.iter().map(|file| durable::metadata(file));
    found.any(|found| !found.is_err_and(is_missing))
}

/// Messages must be true in any working directory.
fn absolute(dir: &Path) -> DataDir {
    DataDir::new(std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()))
}

/// Refuses a state machine that holds nothing, if its `log` was purged.
pub(crate) fn check_empty(
    log: &Path,
    purged: Option<LogId>,
    options: &Options,
) -> Result<(), StartError> {
    let Some(purged) = purged else {
        return Ok(());
    };
    let problem = "the state machine is empty and has applied up to nothing";
    let dir = absolute(durable::parent(log));
    Err(purged_log(&dir, problem, purged, options))
}

fn purged_log(dir: &DataDir, problem: &str, purged: LogId, options: &Options) -> StartError {
    let signs = Signs::around(dir, options.id, &[]);
    let fits = |file: &StateFile| !file.is_backup && file.applied >= Some(purged.index);
    let files = signs.state_files();
    let advice = match (files.iter().find(|file| fits(file)), files.first()) {
        (Some(file), _) => format!(
            "{} reaches the log, which has the later writes. To go on with it: {}",
            file.path.display(),
            put_back(file, dir)
        ),
        (None, Some(file)) => format!(
            "Put the state machine back if you have it. {NEW_MEMBER}. Only if no other node is \
             left, begin a new cluster from your newest backup, {}: {}",
            with_loss(file),
            restore_in_place_of(dir.path(), &file.path, options)
        ),
        (None, None) => format!("{NEW_MEMBER}. {NOTHING_TO_USE}"),
    };
    StartError::Inconsistent(format!(
        "{problem}, but the log {} was purged up to {purged}, so it cannot be made again. Other \
         signs of data: {}. To start empty on purpose, move the files in {} away. {advice}",
        dir.raft_log().display(),
        listed(&signs.paths()),
        dir.path().display(),
    ))
}

const NOTHING_TO_USE: &str = "To get the data back, put its files back, correct node.data_dir, or \
                              restore a backup with aspenctl";

fn advice_without_log(dir: &DataDir, signs: &Signs, options: &Options) -> String {
    let files = signs.state_files();
    // A whole data directory comes before any single file.
    let is_elsewhere = |file: &&StateFile| durable::parent(&file.path) != dir.path();
    match (
        files
            .iter()
            .filter(is_elsewhere)
            .min_by_key(|file| file.rank),
        files.first(),
    ) {
        (Some(file), _) => format!(
            "To use the data in {}, set node.data_dir to that directory, or move the data here \
             while no node uses it: {}",
            durable::parent(&file.path).display(),
            put_back(file, dir)
        ),
        (None, Some(file)) if file.is_backup => {
            let log = dir.raft_log();
            let restore = match durable::exists(&log) || durable::exists(&names::raft_log_wal(&log))
            {
                true => restore_in_place_of,
                false => restore_into,
            };
            let command = restore(dir.path(), &file.path, options);
            format!(
                "To restore your newest backup, {}: {command}",
                with_loss(file)
            )
        }
        (None, Some(file)) => format!(
            "If nothing newer is left, go on {}: {}",
            with_loss(file),
            put_back(file, dir)
        ),
        (None, None) => NOTHING_TO_USE.to_owned(),
    }
}

fn with_loss(file: &StateFile) -> String {
    let applied = file.applied.map(|index| format!(" (entry {index})"));
    format!(
        "here with {}{}, without what was written after it",
        file.path.display(),
        applied.unwrap_or_default()
    )
}

/// The commands that make `file` the state machine of `dir`, together with the files that were
/// moved or renamed as it was. A file in `dir` is copied, since it may be the only backup. The
/// state machine comes last, so that no node starts on a part of the files.
fn put_back(file: &StateFile, dir: &DataDir) -> String {
    let state = match file.kind {
        // A start gives a legacy database of that name its proper one.
        Kind::Sqlite if !file.path.ends_with(names::STATE_MACHINE_REDB) => dir.sqlite(),
        _ => dir.redb(),
    };
    let name_of = |path: &Path| {
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    let [wal, ..] = names::sqlite_companions(&state);
    let [own_wal, ..] = names::sqlite_companions(&file.path);
    let mut pairs = vec![(own_wal, wal.clone())];
    let (name, usual_name) = (name_of(&file.path), name_of(&state));
    if let Some((prefix, suffix)) = name.split_once(&usual_name) {
        let log = dir.raft_log();
        let mut others = vec![wal];
        if !durable::exists(&log) {
            others.extend([names::raft_log_wal(&log), log]);
            others.extend([dir.legacy_sqlite_log(), dir.legacy_metadata()]);
        }
        let renamed = |to: &Path| {
            file.path
                .with_file_name(format!("{prefix}{}{suffix}", name_of(to)))
        };
        pairs.extend(others.into_iter().map(|to| (renamed(&to), to)));
    }
    pairs.retain(|(from, to)| from != to && durable::exists(from));
    pairs.dedup_by(|a, b| a.1 == b.1);
    pairs.push((file.path.clone(), state));
    let program = match durable::parent(&file.path) == dir.path() {
        true => COPY,
        false => "mv -T",
    };
    let commands = pairs.iter().map(|(from, to)| {
        format!(
            "{program} {} {}",
            shell_quote::path(from),
            shell_quote::path(to)
        )
    });
    // A dry run has not made the directory.
    let make_dir = format!("mkdir -p {}", shell_quote::path(dir.path()));
    let make_dir = (!durable::exists(dir.path())).then_some(make_dir);
    Vec::from_iter(make_dir.into_iter().chain(commands)).join(" && ")
}
