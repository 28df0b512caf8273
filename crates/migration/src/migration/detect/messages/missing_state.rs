//! The refusals of a node without a state machine: where its data may be, and how to get it back.
//!
//! A message may recommend a restore from a state machine whose rows were not read. If they are corrupt too,
//! `aspenctl restore` says so and changes nothing.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::commands::{peer_of, restore_in};
use super::{CORRUPTION, between_clusters, corruption, listed, members_of, own_log, restored};
use crate::migration::detect::facts::host_evidence::HostEvidence;
use crate::migration::detect::facts::prior_data::{
    PriorData, StateFile, is_legacy_node, state_file,
};
use crate::migration::detect::request::ConfiguredNode;
use crate::migration::detect::start_problem::ForeignData;
use crate::rows::kind::FileKind;
use aspen_base::config::LoadedConfig;
use aspen_base::config::backup_origins::BackupOrigin;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::shell_quote::{self, COPY};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::advice::{MissingData, NewCluster, NodeState, WrongFile, next_step};

/// Explains that a legacy node's state machine or Raft log is `missing`, while the other file exists.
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

/// Explains that a legacy node's directory has neither a state machine nor a Raft log.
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
    prior_data: &PriorData,
    host: &HostEvidence,
    node: &ConfiguredNode,
) -> String {
    let dir = dir.absolute();
    let mut found = Vec::from_iter(host.sign.clone());
    found.extend(prior_data.paths());
    let mut advice = Vec::new();
    if !host.is_empty() {
        advice.push(where_to_look(&dir, host));
    }
    let is_other_dir = host.unexamined_service.is_some() && !host.is_empty();
    if !host.former_dir_has_data && !is_other_dir {
        advice.push(next_step(&recovery_step(&dir, prior_data, host, node)));
    }
    let advice = advice.join(". ");
    format!(
        "{} is missing, but there are signs of data: {}. The node does not start empty \
         unless you create the file {}. {advice}",
        state.display(),
        listed(&found),
        dir.start_empty().display(),
    )
}

/// The warning of an empty member that only waits for a leader.
pub(super) fn bootstrap_warning(dir: &DataDir, host: &HostEvidence) -> String {
    let dir = dir.absolute();
    format!(
        "This member is empty, but there are signs of data: {}. So it waits for a leader, and forms no \
         new cluster unless you create the file {} and restart it. {}. If no member has its data, \
         restore a backup (`aspenctl restore`)",
        listed(host.sign.as_slice()),
        dir.start_empty().display(),
        where_to_look(&dir, host)
    )
}

/// Why the service `unit`, which has `config` and no cluster yet, would not bootstrap a cluster. `None`
/// if it would bootstrap one.
pub fn bootstrap_blocker(config: &LoadedConfig, unit: &str) -> Option<String> {
    let dir = DataDir::new(&config.settings.node.data_dir);
    if is_legacy_node(dir.path()) || durable::exists(&dir.start_empty()) {
        return None;
    }
    let host = HostEvidence::in_unit(config, Some(unit.trim_end_matches(".service")));
    if host.is_empty() {
        return None;
    }
    Some(format!(
        "this machine had data: see {}. {}. If the data is lost, restore a backup (`aspenctl restore`). \
         To begin a new cluster without it, create the file {}, and run this command again",
        listed(host.sign.as_slice()),
        where_to_look(&dir, &host),
        dir.start_empty().display()
    ))
}

/// Explains that the data directory does not hold the data that this node last ran on.
pub(super) fn foreign_data(dir: &DataDir, foreign: &ForeignData) -> String {
    let dir = dir.absolute();
    let record = &foreign.record;
    let shown = dir.path().display();
    let problem = match &foreign.missing_mount {
        Some(mount) => format!(
            "This node had its data on a disk at {}, which is not mounted now. {shown} holds other \
             files, which that disk used to hide. Nothing was changed. Mount the disk",
            mount.display()
        ),
        None => format!(
            "{shown} holds {}, but this node last ran {}in {}. Nothing was changed. Check that \
             the data's disk is mounted, and that node.data_dir is right",
            foreign
                .found
                .as_ref()
                .map_or("an empty store".to_owned(), |id| format!("cluster {id}")),
            record
                .cluster_id
                .as_ref()
                .map_or(String::new(), |id| format!("cluster {id} ")),
            record.data_dir.display()
        ),
    };
    let keep = if foreign.is_new {
        format!("touch {}", shell_quote::path(&dir.start_empty()))
    } else {
        shell_quote::remove(&record.files)
    };
    format!(
        "{problem}. Only if {shown} has the data that the node should serve from now on, run: {keep}"
    )
}

/// Explains that the data is behind the position in `records`.
pub(super) fn older_copy(
    dir: &DataDir,
    records: &[PathBuf],
    former_dir: Option<&Path>,
    is_member: bool,
) -> String {
    let dir = dir.absolute();
    let mut advice = match former_dir.filter(|former| !durable::is_same_dir(former, dir.path())) {
        Some(former) => format!("Set node.data_dir to {} again", former.display()),
        None => "Put the newer data back".to_owned(),
    };
    if is_member {
        advice += &format!(". {}", next_step(&NodeState::LostMember));
    }
    format!(
        "{} is an older copy of this node's data, and may lack acknowledged writes. Nothing was changed. \
         {advice}. Only to give those writes up{}, run: {}",
        dir.path().display(),
        if is_member { " on every member" } else { "" },
        shell_quote::remove(records)
    )
}

/// Tells the operator where the missing data may be. The hint to check the mount is given even if the
/// former directory still has data, because the operator may have moved the data on purpose and left a
/// copy behind.
fn where_to_look(dir: &DataDir, host: &HostEvidence) -> String {
    let former = host.former_dir.as_ref().map(|former| {
        let tense = if host.former_dir_has_data {
            "is"
        } else {
            "was"
        };
        format!("The data {tense} in {}", former.display())
    });
    if let Some(unit) = &host.unexamined_service {
        return format!(
            "These signs are about the service {unit}, which may have its data elsewhere: this command \
             sees no setting for the data directory, so it has looked only at the default. {}. Name that \
             directory with --data-dir",
            former.unwrap_or_else(|| "`aspenctl status` names the service's".to_owned())
        );
    }
    let mount = format!(
        "If {} belongs on another disk, check that the disk is mounted",
        dir.path().display()
    );
    match former {
        Some(former) => format!(
            "{mount}. {former}. Unless you have moved it, the configuration has lost that path: set \
             node.data_dir to it, also in the tool that manages the file"
        ),
        None => mount,
    }
}

/// Chooses how to recover the latest data that is left, for a directory `dir` that has neither a state
/// machine nor a Raft log.
fn recovery_step(
    dir: &DataDir,
    prior_data: &PriorData,
    host: &HostEvidence,
    node: &ConfiguredNode,
) -> NodeState {
    let mut files = prior_data.state_files();
    let nearby = files.len();
    files.extend(host.backups.iter().filter_map(backup_file));
    let restore = |backup: &Path| match &host.packaged_unit {
        // With `--unit`, the restore also creates a missing data directory for the service's user.
        Some(unit) => format!(
            "aspenctl restore --from {} --replace --unit {}",
            shell_quote::path(backup),
            shell_quote::word(unit)
        ),
        None => restore_in(dir.path(), backup, node.id, peer_of(node).as_deref()),
    };
    if let Some(again) = restored::restore_again(dir, None, &files, restore) {
        return NodeState::Missing(again);
    }
    let is_as_recent = |file: &StateFile, backup: &StateFile| {
        file.cluster == backup.cluster && file.applied >= backup.applied
    };
    let backup = files.get(nearby).filter(|backup| {
        let mut nearby = files[..nearby].iter();
        !nearby.any(|file| is_as_recent(file, backup))
    });
    // A member must get its data from the other members: a restore would begin a second cluster.
    if host.has_other_members && nearby == 0 || backup.is_some_and(|it| it.has_other_members) {
        return NodeState::LostMember;
    }
    let Some(backup) = backup else {
        return NodeState::Missing(data_without_log(dir, prior_data, node));
    };
    let command = |file: &StateFile| {
        if file.is_backup {
            restore(&file.path)
        } else {
            put_back(file, dir)
        }
    };
    let choices = between_clusters::choices(&files, command);
    NodeState::Missing(choices.unwrap_or_else(|| {
        MissingData::BackupLeft(NewCluster {
            data: backup.with_loss(),
            restore: command(backup),
        })
    }))
}

/// Describes the scheduled backup that `origin` records. `None` if the backup is corrupt or compressed.
/// If the node's user may not read the backup, the description comes from `origin` instead.
fn backup_file(origin: &BackupOrigin) -> Option<StateFile> {
    let path = origin.backup.clone();
    let is_hidden = |error: std::io::Error| {
        error.kind() == ErrorKind::PermissionDenied || !durable::is_dir(durable::parent(&path))
    };
    if !durable::open(&path).is_err_and(is_hidden) {
        return state_file(path, 0);
    }
    Some(StateFile {
        path,
        kind: FileKind::Sqlite,
        applied: origin.last_applied,
        cluster: origin.cluster_id.clone(),
        has_other_members: origin.has_other_members,
        is_backup: true,
        rank: 0,
    })
}

/// Explains a state machine that is missing or empty, as `problem` says, and cannot be rebuilt from the
/// Raft log alone, because the log was purged up to `purged`.
pub(super) fn purged_log(
    dir: &DataDir,
    problem: &str,
    purged: LogId,
    node: &ConfiguredNode,
) -> String {
    let dir = &dir.absolute();
    if let Some(repair) = corruption::repair_of(&dir.sqlite()) {
        return format!("{problem}. {repair}");
    }
    let mut files = PriorData::around(dir, node.id, &[]).state_files();
    if let Some(log) = own_log(dir.path()) {
        files.retain(|file| !between_clusters::is_foreign(file, &log));
    }
    let fits = |file: &&StateFile| !file.is_backup && file.applied >= Some(purged.index);
    let state = match (files.iter().find(fits), own_log(dir.path())) {
        (Some(file), log) => NodeState::Missing(MissingData::CopyFitsLog {
            file: file.path.display().to_string(),
            put_back: if log.is_some() && file.kind == FileKind::Sqlite {
                format!(
                    "{} --from {}",
                    shell_quote::repair(dir.path()),
                    shell_quote::path(&file.path)
                )
            } else {
                put_back(file, dir)
            },
        }),
        (None, Some(log)) if !corruption::is_of_member(&log) => {
            corruption::after_total_loss(dir, &log)
        }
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

/// Explains a SQLite database that was removed under a running node, so that only its write-ahead log is
/// left. `None` if the directory has another state machine, or no Raft log of this release.
pub(super) fn removed_database(dir: &DataDir, node: &ConfiguredNode) -> Option<String> {
    if durable::exists(&dir.redb()) {
        return None;
    }
    let problem = format!("{CORRUPTION}: {} is missing", dir.sqlite().display());
    match own_log(dir.path())?.purged {
        Some(purged) => Some(purged_log(dir, &problem, purged, node)),
        None => Some(format!(
            "{problem}. {}",
            corruption::repair_of(&dir.sqlite())?
        )),
    }
}

fn restore_of(file: &StateFile, dir: &DataDir, node: &ConfiguredNode) -> NewCluster {
    NewCluster {
        data: file.with_loss(),
        restore: restore_in(dir.path(), &file.path, node.id, peer_of(node).as_deref()),
    }
}

fn data_without_log(dir: &DataDir, prior_data: &PriorData, node: &ConfiguredNode) -> MissingData {
    let files = prior_data.state_files();
    let command = |file: &StateFile| {
        if file.is_backup {
            restore_of(file, dir, node).restore
        } else {
            put_back(file, dir)
        }
    };
    if let Some(choices) = between_clusters::choices(&files, command) {
        return choices;
    }
    // Prefer a whole data directory elsewhere to any single file in this directory.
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

/// The commands that make `file` the state machine of `dir`. They also bring back the files that were
/// moved or renamed in the same way as `file`, such as the Raft log. A file in `dir` is copied instead of
/// moved, since it may be the only backup. The state machine comes last, so that no node starts with only
/// some of the files.
pub(super) fn put_back(file: &StateFile, dir: &DataDir) -> String {
    let state = match file.kind {
        // A legacy SQLite database that is named `state-machine.redb` keeps that name: a start renames
        // it.
        FileKind::Sqlite if !file.path.ends_with(names::STATE_MACHINE_REDB) => dir.sqlite(),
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
    let program = if durable::parent(&file.path) == dir.path() {
        COPY
    } else {
        "mv -T"
    };
    let commands = pairs.iter().map(|(from, to)| {
        format!(
            "{program} {} {}",
            shell_quote::path(from),
            shell_quote::path(to)
        )
    });
    // In a dry run, the data directory may not exist yet.
    let make_dir = format!("mkdir -p {}", shell_quote::path(dir.path()));
    let make_dir = (!durable::exists(dir.path())).then_some(make_dir);
    Vec::from_iter(make_dir.into_iter().chain(commands)).join(" && ")
}
