//! The shared texts that tell an operator what to do next about corrupt or missing data.
//!
//! An error says only what was found, because the code that reads a file knows only that file. A caller
//! that knows the whole node describes it as a [`NodeState`], and appends the text of [`next_step`]. So
//! `aspenctl status`, the status page, `systemctl status`, the journal and a refused start give the
//! same advice for the same state. This is not the only source of advice: `migration`, `service` and
//! `ctl` have their own texts for the problems that they detect.
//!
//! The advice says whether data is at risk, and names one safe command. Alternatives belong in the plan
//! that this command prints. No suggested command has `--yes`, so the operator always sees the plan.
//!
//! Where the advice ends with a command that is made for one directory, nothing may follow it:
//! operators copy the rest of the line.

mod missing_data;

use std::path::Path;

pub use self::missing_data::{Members, MissingData, NewCluster, WrongFile};
use crate::fs::shell_quote;
use crate::os::own_unit;

/// The command line of `aspenctl repair` for a node, and what it can achieve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairCommand {
    Lossless(String),
    /// The Raft log has lost entries and goes back to no known backup, so it needs `--salvage`.
    OnlySalvage(String),
}

impl RepairCommand {
    pub fn new(command: String, has_source: bool) -> Self {
        if has_source {
            Self::Lossless(command)
        } else {
            Self::OnlySalvage(command)
        }
    }
}

/// What the next step depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The data is intact, but a repair would have no source.
    NoRecentBackup,
    /// The node runs on a corrupt state machine, and no member has an intact one.
    ServingCorruptData { repair: RepairCommand },
    /// The node runs, and has failed to get the data of another member so far.
    WaitingForCopy { repair: String },
    /// The corruption has come back after each copy from another member.
    CorruptAgain,
    /// The state machine is corrupt, and the node does not run.
    CorruptState {
        repair: RepairCommand,
        has_other_members: bool,
    },
    /// The same for a legacy node whose log has every entry. `aspenctl repair` does not take it.
    CorruptLegacyState { set_aside: String },
    /// The same for a legacy node that seems to have no other members, and whose log lacks entries.
    LegacyKeysLost { repair: String, restore: String },
    /// The source of an unfinished live migration is corrupt.
    CorruptLiveSource { repair: String },
    /// The Raft log of a single node is corrupt, and its state machine is readable.
    CorruptLogOfSingleNode { id: u64, command: String },
    /// A Raft log is corrupt, and nothing tells whether its node has other members.
    CorruptLog,
    /// A file is corrupt, and no other file can make up for it.
    CorruptFile,
    /// The same for a file without any bytes, which loses nothing if it is removed.
    EmptyFile,
    /// The last commit of a redb file may be torn, and no other file tells.
    TornCommit { drop_commit: String },
    /// A backup is corrupt.
    CorruptBackup,
    /// A member is fenced or has lost its data, and the other members have it.
    LostMember,
    /// The same for a member of a legacy cluster, which has no cluster file.
    LostLegacyMember { id: Option<u64>, set_aside: String },
    /// Too few voters answer. Node `id` has the most up-to-date log among them.
    LostQuorum { id: u64, data_dir: String },
    /// A file is missing, or lacks writes.
    Missing(MissingData),
}

/// Where `aspen-node.service` has its copy of the cluster file.
pub const MEMBER_FILE: &str = "/etc/credstore/aspen-node.cluster.toml";

/// It is short, because a fenced node sends it to its peers, which cut off long texts.
fn replace_member(has_systemd: bool) -> &'static str {
    if has_systemd {
        "run `aspenctl join /etc/credstore/aspen-node.cluster.toml --replace` on its machine (without \
         that file, make one on a working member: `aspenctl cluster-file FILE`)"
    } else {
        "run `aspenctl members remove ID` on a working one, start it empty with a new node.id and \
         cluster.join = true, and run `aspenctl members add NEW_ID HOST:PORT`"
    }
}

/// How to let `unit` use the data directory `dir`, which `ProtectHome=` hides.
pub fn show_home(unit: &str, dir: &Path) -> String {
    let quoted = dir.to_string_lossy().replace('\\', "\\\\");
    let quoted = quoted.replace('"', "\\\"").replace('%', "%%");
    format!(
        "Run `systemctl edit {}`, add these lines, and start the node:\n    [Service]\n    \
         ProtectHome=tmpfs\n    BindPaths=\"{quoted}\"",
        shell_quote::word(unit)
    )
}

/// Comes before a step on legacy data. Its unit may still have the legacy program, which can lose writes at a start.
pub const BEFORE_LEGACY_STEP: &str = "Stop the node if it runs, and do not start the legacy program \
    again: after the following step, run `aspenctl upgrade`, or start this release if you migrate manually";
/// What a command says once it has done such a step.
pub const AFTER_LEGACY_STEP: &str = "Do not start the legacy program. If you migrate manually, start \
    this release. Otherwise, run: aspenctl upgrade";

/// Goes with the advice to add an empty node, which cannot know whether it was a member.
pub const NEEDS_NEW_ID: &str =
    "A member that has lost its data needs a new node.id to rejoin the same cluster";

const OTHERS_HAVE_ALL: &str = "If the other members serve, they have every acknowledged write";
const LOSSLESS: &str = "A repair loses no write";
const NO_REPAIR: &str =
    "No known backup is recent enough for a repair, so the corrupt keys are lost";
const SALVAGE: &str = "To list them, and serve the rest, run";

/// What to do in `state`, in whole sentences without the last full stop.
pub fn next_step(state: &NodeState) -> String {
    next_step_on(state, own_unit::has_systemd())
}

/// Like [`next_step`], on a machine with or without systemd.
fn next_step_on(state: &NodeState, has_systemd: bool) -> String {
    use NodeState::*;
    use RepairCommand::*;
    let replace = replace_member(has_systemd);
    let mut back_up = "aspenctl backup DIR";
    let mut how_to_stop = "";
    if has_systemd {
        back_up = "systemctl start aspen-backup";
        how_to_stop = " with `systemctl stop aspen-node`";
    }
    match state {
        NoRecentBackup => format!(
            "Run `{back_up}`. If this note returns, back up more often, or enlarge the disk"
        ),
        ServingCorruptData {
            repair: Lossless(repair),
        } => format!("{LOSSLESS}: run `{repair}`"),
        ServingCorruptData {
            repair: OnlySalvage(repair),
        } => format!("{NO_REPAIR}. {SALVAGE} `{repair} --salvage`"),
        WaitingForCopy { repair } => format!("If no member can provide it, run `{repair}`"),
        CorruptAgain => "Check its disk and memory; a restart tries again".to_owned(),
        CorruptState {
            repair,
            has_other_members,
        } => recover_stopped_node(repair, *has_other_members, replace),
        CorruptLegacyState { set_aside } => format!(
            "The Raft log has every write, so a start can rebuild the state machine, and loses \
             nothing. Run: {set_aside}"
        ),
        LegacyKeysLost { repair, restore } => format!(
            "If you have a recent backup, restore it with `{restore}`. Otherwise a single node has lost the \
             corrupt keys. {SALVAGE}: {repair} --salvage"
        ),
        CorruptLiveSource { repair } => format!(
            "Only the Raft log has the writes since the live migration began, so do not restore a backup \
             (\"If the source is corrupt\" in migrate/live-migration.md). To keep these writes and every \
             readable key, run: {repair} --salvage"
        ),
        CorruptLogOfSingleNode { id, command } => format!(
            "The state machine has every acknowledged write, except perhaps the last ones before a crash. \
             To go on without the log, as node {id}, run: {command}"
        ),
        CorruptLog => format!(
            "If this is the only node, move the file away (mv, never rm), together with \
             raft-log.journal, and start again: the last writes may be missing, and with \
             storage_backend = \"memory\" all writes after memory-snapshot.db. In a cluster, \
             replace the member: {replace}"
        ),
        CorruptFile => "It cannot be repaired, so restore it from a backup".to_owned(),
        EmptyFile => "It cannot be repaired, so restore it from a backup, or remove it: a start \
            then names the data that is left"
            .to_owned(),
        TornCommit { drop_commit } => format!(
            "Or, if a stop or a power cut has interrupted that commit, keep a copy, and drop the \
             commit: {drop_commit}"
        ),
        CorruptBackup => "It cannot be repaired, so use another backup".to_owned(),
        LostMember => format!("To replace the member, {replace}"),
        LostLegacyMember { id, set_aside } => replace_legacy_member(*id, set_aside),
        LostQuorum { id, data_dir } => format!(
            "Bring the missing members back, which loses nothing. Only if they are gone for good, begin a \
             new cluster, which can lose the last writes (\"Lost quorum\" in operate/disaster-recovery.md): \
             stop all remaining nodes{how_to_stop}, and on node {id} run: \
             aspenctl new-cluster --data-dir {data_dir}"
        ),
        Missing(data) => missing_data::next_step(data, replace),
    }
}

fn recover_stopped_node(repair: &RepairCommand, has_other_members: bool, replace: &str) -> String {
    match repair {
        RepairCommand::Lossless(repair) => format!("{LOSSLESS}. Run: {repair}"),
        RepairCommand::OnlySalvage(_) if has_other_members => {
            format!("{OTHERS_HAVE_ALL}. To replace this one, {replace}")
        }
        RepairCommand::OnlySalvage(repair) => format!("{NO_REPAIR}. {SALVAGE}: {repair} --salvage"),
    }
}

fn replace_legacy_member(id: Option<u64>, set_aside: &str) -> String {
    let id = id.map_or("ID".to_owned(), |id| id.to_string());
    format!(
        "The other members of its cluster have every acknowledged write, so do not restore a backup \
         while they serve. Run `aspenctl members remove {id}` on one of them, move this node's files \
         away with the command below, start this release with an ID that was never used and cluster.join = \
         true, and add it with `aspenctl members add`. To move the files away: {set_aside}"
    )
}

#[cfg(test)]
mod tests;
