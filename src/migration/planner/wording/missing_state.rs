//! The refusals of a node without a state machine: where its data may be, and how to get it back.

use std::path::Path;

use super::commands::{peer_of, restore_in};
use super::{CORRUPTION, damage, listed, members_of, own_log};
use crate::format::Kind;
use crate::format::advice::{MissingData, NewCluster, NodeState, WrongFile, next_step};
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
        "{} is missing, but there are signs of data: {}. The node does not start empty \
         unless you create the file {}. {}",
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
    if let Some(repair) = damage::repair_of(&dir.sqlite()) {
        return format!("{problem}. {repair}");
    }
    let files = Signs::around(dir, node.id, &[]).state_files();
    let fits = |file: &&StateFile| !file.is_backup && file.applied >= Some(purged.index);
    let state = match (files.iter().find(fits), own_log(dir.path())) {
        (Some(file), log) => NodeState::Missing(MissingData::CopyFitsLog {
            file: file.path.display().to_string(),
            put_back: if log.is_some() && file.kind == Kind::Sqlite {
                format!(
                    "{} --from {}",
                    shell_quote::repair(dir.path()),
                    shell_quote::path(&file.path)
                )
            } else {
                put_back(file, dir)
            },
        }),
        (None, Some(log)) if !damage::is_of_member(&log) => damage::after_total_loss(dir, &log),
        (None, _) => NodeState::Missing(MissingData::FilesDoNotFit {
            wrong_file: WrongFile::MissingState,
            members: members_of(dir.path()),
            new_cluster: files.first().map(|file| restore_of(file, dir, node)),
        }),
    };
    format!(
        "{problem}, and the Raft log was purged up to {purged}. {}",
        next_step(&state)
    )
}

/// The database was removed under a running node, which has left its write-ahead log. `None` if the
/// directory has another state machine, or no log of this release.
pub(super) fn removed_database(dir: &DataDir, node: &ConfiguredNode) -> Option<String> {
    if durable::exists(&dir.redb()) {
        return None;
    }
    let problem = format!("{CORRUPTION}: {} is missing", dir.sqlite().display());
    match own_log(dir.path())?.purged {
        Some(purged) => Some(purged_log(dir, &problem, purged, node)),
        None => Some(format!("{problem}. {}", damage::repair_of(&dir.sqlite())?)),
    }
}

fn restore_of(file: &StateFile, dir: &DataDir, node: &ConfiguredNode) -> NewCluster {
    NewCluster {
        data: file.with_loss(),
        restore: restore_in(dir.path(), &file.path, node.id, peer_of(node).as_deref()),
    }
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
            MissingData::BackupLeft(restore_of(file, dir, node))
        }
        (None, Some(file)) => MissingData::OlderCopyLeft {
            data: file.with_loss(),
            put_back: put_back(file, dir),
        },
        (None, None) => MissingData::NothingLeft,
    }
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
