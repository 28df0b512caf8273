//! The refusals of a node without a state machine: where its data may be, and how to get it back.

use std::path::Path;

use super::commands::{restore_in_place_of, restore_into};
use super::{damage, listed, members_of};
use crate::format::Kind;
use crate::format::advice::{
    MissingData, NewCluster, NodeState, RepairCommand, WrongFile, next_step,
};
use crate::format::raft_metadata::LogId;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::fs::shell_quote::{self, COPY};
use crate::migration::planner::request::ConfiguredNode;
use crate::migration::planner::signs_of_data::{Signs, StateFile};

/// A legacy node's directory has only one of its two files.
pub(super) fn legacy_file(missing: &Path) -> String {
    let dir = DataDir::new(durable::parent(missing));
    let aside = durable::unused_name(dir.path().join("metadata.set-aside"));
    format!(
        "{} is missing, but a legacy node has run here. If the legacy settings gave that file \
         another path, set it again: a start then prints the command that moves the file here. \
         Only if the file is lost, set node.id, and go on without it: mv -n {} {}",
        missing.display(),
        shell_quote::path(&dir.legacy_metadata()),
        shell_quote::path(&aside)
    )
}

/// A legacy node's directory has neither of its two files.
pub(super) fn legacy_files(dir: &DataDir, state: &Path) -> String {
    let dir = dir.absolute();
    format!(
        "{} is missing, but a legacy node has run here: there is {}. No empty store was made. \
         If the legacy settings gave its files other paths, set those again: a start then \
         prints the commands that move the files here. If it kept its data in memory, as it \
         did without ASPEN_STORAGE_BACKEND, or to start empty on purpose, create the file {}",
        state.display(),
        dir.legacy_metadata().display(),
        dir.start_empty().display(),
    )
}

pub(super) fn data_elsewhere(
    dir: &DataDir,
    state: &Path,
    signs: &Signs,
    node: &ConfiguredNode,
) -> String {
    let dir = dir.absolute();
    format!(
        "{} is missing, but there are signs of data: {}. No empty store was made. To start empty \
         on purpose, create the file {}. {}",
        state.display(),
        listed(&signs.paths()),
        dir.start_empty().display(),
        next_step(&NodeState::Missing(data_without_log(&dir, signs, node)))
    )
}

/// The state machine is missing or empty, as `problem` says, and its log was purged.
pub(super) fn purged_log(
    dir: &DataDir,
    problem: &str,
    purged: LogId,
    node: &ConfiguredNode,
) -> String {
    let dir = &dir.absolute();
    let signs = Signs::around(dir, node.id, &[]);
    let fits = |file: &StateFile| !file.is_backup && file.applied >= Some(purged.index);
    let files = signs.state_files();
    let state = match (
        files.iter().find(|file| fits(file)),
        damage::state_without(&dir.sqlite()),
    ) {
        (Some(file), _) => NodeState::Missing(MissingData::CopyFitsLog {
            file: file.path.display().to_string(),
            put_back: put_back(file, dir),
        }),
        (
            None,
            repairable @ NodeState::CorruptState {
                repair: RepairCommand::Lossless(_),
                ..
            },
        ) => repairable,
        (None, _) => NodeState::Missing(MissingData::FilesDoNotFit {
            wrong_file: WrongFile::MissingState,
            members: members_of(dir.path()),
            new_cluster: files.first().map(|file| NewCluster {
                data: with_loss(file),
                restore: restore_in_place_of(dir.path(), &file.path, node),
            }),
        }),
    };
    format!(
        "{problem}, but the log {} was purged up to {purged}, so it cannot be made again from the log alone. \
         Other signs of data: {}. To start empty on purpose, move the files in {} away. {}",
        dir.raft_log().display(),
        listed(&signs.paths()),
        dir.path().display(),
        next_step(&state)
    )
}

fn data_without_log(dir: &DataDir, signs: &Signs, node: &ConfiguredNode) -> MissingData {
    let files = signs.state_files();
    // A whole data directory comes before any single file.
    let elsewhere = files
        .iter()
        .filter(|file| durable::parent(&file.path) != dir.path());
    match (elsewhere.min_by_key(|file| file.rank), files.first()) {
        (Some(file), _) => MissingData::DataElsewhere {
            dir: durable::parent(&file.path).display().to_string(),
            put_back: put_back(file, dir),
        },
        (None, Some(file)) if file.is_backup => {
            let log = dir.raft_log();
            let restore = match durable::exists(&log) || durable::exists(&names::raft_log_wal(&log))
            {
                true => restore_in_place_of,
                false => restore_into,
            };
            MissingData::BackupLeft(NewCluster {
                data: with_loss(file),
                restore: restore(dir.path(), &file.path, node),
            })
        }
        (None, Some(file)) => MissingData::OlderCopyLeft {
            data: with_loss(file),
            put_back: put_back(file, dir),
        },
        (None, None) => MissingData::NothingLeft,
    }
}

fn with_loss(file: &StateFile) -> String {
    let applied = file.applied.map(|index| format!(" (entry {index})"));
    format!(
        "{}{}, without what was written after it",
        file.path.display(),
        applied.unwrap_or_default()
    )
}

/// The commands that make `file` the state machine of `dir`, together with the files that were
/// moved or renamed as it was. A file in `dir` is copied, since it may be the only backup. The
/// state machine comes last, so that no node starts on a part of the files.
pub(super) fn put_back(file: &StateFile, dir: &DataDir) -> String {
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
