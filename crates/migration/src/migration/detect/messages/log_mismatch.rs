//! The refusals of a Raft log that is missing, or does not belong to the state machine.

use std::path::Path;

use super::commands::{restore, set_node_aside};
use super::{corruption, ids, members_of, missing_state};
use crate::migration::detect::raft_log::stored_log::InvalidLogState;
use crate::migration::detect::request::ConfiguredNode;
use crate::migration::detect::start_problem::{LogMismatch, NodeFiles};
use aspen_base::config::values::Backend;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::advice::{
    Members, MissingData, NewCluster, NodeState, WrongFile, next_step,
};

/// Says what is wrong, and gives the next step. The caller puts [`CORRUPTION`](super::CORRUPTION) before
/// this text, unless the mismatch is that the two files belong to different clusters.
pub(crate) fn explain(mismatch: &LogMismatch, files: &NodeFiles, node: &ConfiguredNode) -> String {
    let log = files.log.display();
    let describe = |id: Option<LogId>| id.map_or("nothing".to_owned(), |id| id.to_string());
    let advice = |wrong_file, data: Option<&str>| {
        advice_for(MissingData::FilesDoNotFit {
            wrong_file,
            members: match members_of(durable::parent(&files.log)) {
                // Trust the settings over the log: it may be the wrong file, from a time when the node
                // was alone.
                Members::Alone if node.join || node.members.len() > 1 => Members::Aspen,
                members => members,
            },
            new_cluster: data.map(|data| NewCluster {
                data: data.to_owned(),
                restore: restore(files, node),
            }),
        })
    };
    match mismatch {
        LogMismatch::LogBeginsLate { first, expected } => {
            let finding = format!(
                "the Raft log {log} is corrupt: it begins with entry {first}, but should begin with \
                 entry {expected}"
            );
            corruption::with_next_step(&finding, &files.log)
        }
        LogMismatch::StateEmpty { purged } => {
            let dir = DataDir::new(durable::parent(&files.log));
            let problem = "the state machine is empty and has applied up to nothing";
            missing_state::purged_log(&dir, problem, *purged, node)
        }
        LogMismatch::LogEndsEarly { applied, last } => format!(
            "the state machine has applied up to {applied}, but the log {log} ends at {}: the log \
             is an older copy, or belongs to another node. {}",
            describe(*last),
            advice(
                WrongFile::OlderLog,
                Some("this state machine, which has more entries")
            )
        ),
        LogMismatch::OtherEntry { applied, in_log } => format!(
            "the state machine has applied {applied}, but the log {log} holds {in_log} at that \
             index; the two come from different nodes or times. {}",
            advice(WrongFile::Unknown, Some(THIS_STATE_MACHINE))
        ),
        LogMismatch::StateTooOld { applied, purged } => {
            let has_file = applied.is_some() || files.backend != Backend::Memory;
            // Suggest a repair only for SQLite. A redb file that is too old usually comes from a
            // rollback, and the newer data then still exists in a SQLite file.
            let repair = match files.backend {
                Backend::Sqlite => corruption::repair_of(&files.state),
                _ => None,
            };
            let data = "this state machine, without what was written after it";
            format!(
                "the state machine has applied up to {}, but the log {log} was purged up to \
                 {purged}: the entries between are gone. {}",
                describe(*applied),
                repair.unwrap_or_else(|| advice(older_state(files), has_file.then_some(data)))
            )
        }
        LogMismatch::OtherValues { applied, entry } => format!(
            "the state machine has applied up to {applied}, but does not hold what entry {entry} of \
             the log {log} wrote: they come from two copies of this node that ran separately, or \
             somebody changed the database. {}",
            advice(WrongFile::Unknown, Some(THIS_STATE_MACHINE))
        ),
        LogMismatch::OtherCluster { found, recorded } => {
            other_cluster(found, recorded, &files.log, &restore(files, node))
        }
    }
}

const THIS_STATE_MACHINE: &str = "this state machine";

fn advice_for(data: MissingData) -> String {
    next_step(&NodeState::Missing(data))
}

pub(crate) fn other_cluster(found: &str, recorded: &str, log: &Path, restore: &str) -> String {
    format!(
        "the state machine belongs to cluster {found}, but the Raft log {} belongs to cluster \
         {recorded}: a backup can only begin a new cluster, and cannot join an existing one. {}",
        log.display(),
        advice_for(MissingData::FilesDoNotFit {
            wrong_file: WrongFile::ForeignState,
            members: members_of(durable::parent(log)),
            new_cluster: Some(NewCluster {
                data: THIS_STATE_MACHINE.to_owned(),
                restore: restore.to_owned(),
            }),
        })
    )
}

fn older_state(files: &NodeFiles) -> WrongFile {
    match files.backend {
        Backend::Memory => WrongFile::OlderMemorySnapshot,
        Backend::Sqlite => WrongFile::OlderSqlite,
        Backend::Redb => {
            let redb = files.log.with_file_name(names::STATE_MACHINE_REDB);
            let [old, new] = [".set-aside", ".new"].map(|suffix| {
                shell_quote::path(&durable::unused_name(names::with_suffix(&redb, suffix)))
            });
            let redb = shell_quote::path(&redb);
            let convert = format!(
                "aspen-migrate --source NEWER/state-machine.db --target {new} --full-verify && mv \
                 -T {redb} {old} && mv -T {new} {redb}"
            );
            WrongFile::OlderRedb { convert }
        }
    }
}

pub(super) fn log_missing(members: &[u64], files: &NodeFiles) -> String {
    format!(
        "the Raft log {} is missing, and without it this node must not vote in its cluster of the \
         nodes {}. {}",
        files.log.display(),
        ids(members),
        advice_for(MissingData::FilesDoNotFit {
            wrong_file: WrongFile::MissingLog,
            members: Members::Aspen,
            new_cluster: None,
        })
    )
}

/// Explains why a member whose log is out of order must not start, and how to bring it back. `peer` is
/// the address at which the other members are to reach it.
pub(super) fn lost_writes(
    invalid_state: &InvalidLogState,
    peer: &str,
    files: &NodeFiles,
    node: &ConfiguredNode,
) -> String {
    let id = node.id;
    let mut node = node.clone();
    node.members.insert(id, peer.to_owned());
    format!(
        "node {id} must neither serve nor vote with its data, because {}.\n{}",
        invalid_state.cause(),
        advice_for(MissingData::LegacyLogOutOfOrder {
            id,
            peer: peer.to_owned(),
            applied: invalid_state.applied.index,
            set_aside: set_node_aside(durable::parent(&files.log)),
            restore: restore(files, &node),
        })
    )
}
