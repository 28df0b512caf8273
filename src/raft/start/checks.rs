//! Checks before consensus starts: the data must belong to this node, and log and state machine
//! must belong together.
//!
//! - `missing_state`: whether a node may start without a state machine. `signs_of_data`: where its
//!   data may be.
//! - `state_matches_log`: whether the state machine contains the last writes of the log.
//! - `stored`: the same checks on files that are not open yet, and may be legacy files.

pub(crate) mod missing_state;
mod signs_of_data;
mod state_matches_log;
pub(crate) mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::config;
use crate::format::entry::Entry;
use crate::format::raft_metadata::{LogId, Membership};
use crate::fs::{durable, names, shell_quote};
use crate::raft::identity::cluster_view::new_cluster_id;
use crate::raft::identity::records::NodeIdentity;
use crate::raft::member_count_limits::MAX_VOTERS;
use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use crate::storage::Applied;
use crate::storage::log::Bounds;

/// Advice for a node whose data is unusable while the rest of its cluster serves.
const NEW_MEMBER: &str = "If other nodes serve, start a node with an empty data directory and a new id as a \
                          new member";

/// Checks the members of a cluster that is to be formed by node `id` and others.
pub(super) fn check_initial(members: &BTreeMap<u64, String>, id: u64) -> Result<(), StartError> {
    if members.len() > MAX_VOTERS {
        let found = members.len();
        return Err(StartError::TooManyInitial { found });
    }
    if !members.contains_key(&id) {
        let members: Vec<_> = members.keys().map(u64::to_string).collect();
        return Err(StartError::NotInitial {
            configured: id,
            members: members.join(", "),
        });
    }
    Ok(())
}

/// Refuses data of another node. `membership` counts only if no identity is recorded.
pub(super) fn check_owner(
    recorded: Option<&NodeIdentity>,
    membership: &Membership,
    configured: u64,
    path: &Path,
) -> Result<(), StartError> {
    match recorded {
        Some(_) => check_identity(recorded, configured, path),
        None => check_member(membership, configured, path),
    }
}

/// Refuses data that was recorded as another node's.
fn check_identity(
    recorded: Option<&NodeIdentity>,
    configured: u64,
    path: &Path,
) -> Result<(), StartError> {
    match recorded {
        Some(identity) if identity.node_id != configured => Err(StartError::OtherNode {
            configured,
            recorded: identity.node_id,
            cluster_id: identity.cluster_id.clone(),
            path: path.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Refuses to adopt data whose membership does not include this node.
pub(crate) fn check_member(
    membership: &Membership,
    configured: u64,
    path: &Path,
) -> Result<(), StartError> {
    if membership.nodes.is_empty() || membership.nodes.contains_key(&configured) {
        return Ok(());
    }
    let ids: Vec<_> = membership.nodes.keys().map(u64::to_string).collect();
    Err(StartError::NoMember {
        configured,
        members: ids.join(", "),
        path: path.to_owned(),
    })
}

/// Returns why a state machine without its log cannot take part in a cluster: the log held the
/// votes that this node gave and the entries that it acknowledged. `None` if the node is alone,
/// both in `membership` and in its configuration, and is not configured to join a cluster.
pub(super) fn orphan_reason(
    membership: &Membership,
    options: &Options,
    log: &Path,
    restore: &dyn Fn() -> String,
) -> Option<String> {
    let members = membership.nodes.keys().chain(options.members.keys());
    let members: BTreeSet<_> = members.copied().collect();
    let members: Vec<_> = members.iter().map(u64::to_string).collect();
    (options.join || members.len() > 1).then(|| {
        format!(
            "the Raft log {} is missing, and the state machine belongs to a cluster of the nodes \
             {}: this node has forgotten what it promised the others, and could undo confirmed \
             writes. If the others serve, run `aspenctl members remove {}` on one of them, start \
             this node with an empty data directory, an id that was never used and cluster.join = \
             true, and add it. Only if the others are permanently lost, begin a new cluster with \
             this data: {}",
            log.display(),
            members.join(", "),
            options.id,
            restore()
        )
    })
}

/// Refuses a state machine that belongs to a different cluster than the log, such as a backup.
/// Accepts it if either id is still unknown, or if the state machine has yet to apply the entry
/// that renames its cluster (see `NodeIdentity::since`).
fn check_cluster(
    recorded: Option<&NodeIdentity>,
    applied: &Applied,
    log: &Path,
    restore: &dyn Fn() -> String,
) -> Result<(), StartError> {
    let definitive = recorded.filter(|identity| !identity.provisional);
    let (Some(identity), Some(found)) = (definitive, &applied.cluster) else {
        return Ok(());
    };
    let applied_index = applied.last_applied.map(|last| last.index);
    if *found == identity.cluster_id || applied_index < identity.since {
        return Ok(());
    }
    Err(StartError::OtherCluster {
        found: found.clone(),
        recorded: identity.cluster_id.clone(),
        log: log.to_owned(),
        restore: restore(),
    })
}

/// The commands that begin a new cluster with the state machine beside `log`. They move nothing
/// until the restore has succeeded: otherwise the next start could find no data and begin empty.
pub(super) fn restore_command(log: &Path, backend: &str, options: &Options) -> String {
    let dir = log.parent().unwrap_or(Path::new("."));
    let file = match backend {
        "sqlite" => names::STATE_MACHINE_SQLITE,
        "redb" => names::STATE_MACHINE_REDB,
        _ => names::MEMORY_SNAPSHOT,
    };
    restore_in_place_of(dir, &dir.join(file), options)
}

/// The commands that replace the files in `dir` by a new cluster with the state machine `from`.
/// The directory itself stays: it may be a mount point, or a link to another disk.
fn restore_in_place_of(dir: &Path, from: &Path, options: &Options) -> String {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let [old, new] = ["set-aside", "restored"].map(|name| durable::unused_name(dir.join(name)));
    let restore = restore_into(&new, from, options);
    let set_aside = set_aside(&dir, &old);
    let [dir, new] = [&dir, &new].map(|path| shell_quote::path(path));
    format!("{restore} && {set_aside} && mv {new}/* {dir} && rmdir {new}")
}

/// The commands that move the files of the node in `dir` into the new directory `to`.
fn set_aside(dir: &Path, to: &Path) -> String {
    const OWN_FILES: &str = "\\( -name 'state-machine.*' -o -name 'raft-log.*' -o -name 'memory-snapshot.*' -o -name metadata.redb -o -name recoveries.jsonl \\)";
    let [dir, to] = [dir, to].map(shell_quote::path);
    format!("mkdir {to} && find -H {dir} -maxdepth 1 {OWN_FILES} -exec mv -t {to} {{}} +")
}

/// The command that begins a new cluster with the state machine `from` in `dir`, which has no data.
fn restore_into(dir: &Path, from: &Path, options: &Options) -> String {
    // The address at which peers reach this node, if known. The listen address may be a wildcard.
    let listen = options.peer_listen.to_string();
    let configured = options.members.get(&options.id);
    let mut known = configured.into_iter().chain([&listen]);
    let peer = known.find(|address| config::is_address(address));
    let peer = peer.map_or_else(String::new, |peer| {
        format!(" --peer {}", shell_quote::word(peer))
    });
    let (from, dir, id) = (shell_quote::path(from), shell_quote::path(dir), options.id);
    format!("aspenctl restore --from {from} --data-dir {dir} --node-id {id}{peer}")
}

/// The provisional cluster id, by which nodes with the same initial members find each other until
/// they have agreed on an id. A single node gets a random id.
pub(crate) fn cluster_id(members: &BTreeMap<u64, String>) -> String {
    if members.len() == 1 {
        return new_cluster_id();
    }
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for (id, address) in members {
        hash.update(&id.to_le_bytes());
        hash.update(&(address.len() as u64).to_le_bytes());
        hash.update(address.as_bytes());
    }
    format!("{:032x}", hash.digest128())
}

/// What [`check`] compares.
pub(crate) struct LogAndState<'a> {
    /// The state machine's engine.
    pub(crate) backend: &'static str,
    /// What the state machine has applied.
    pub(crate) applied: &'a Applied,
    /// The last purged entry and the last entry of the log.
    pub(crate) bounds: Bounds,
    /// The id of the log entry at the state machine's last applied index, if the log has that
    /// entry.
    pub(super) at_applied: Option<LogId>,
    /// The last entry of the snapshot that was installed last, or was about to be installed.
    pub(crate) installing: Option<LogId>,
    /// The path of the log, for the message.
    pub(crate) log: &'a Path,
    /// The commands by which a new cluster begins with the state machine.
    pub(crate) restore: &'a dyn Fn() -> String,
}

type Differs<'a, E> = &'a dyn Fn(&str, Option<&str>) -> Result<bool, E>;

/// Reads a log and its state machine, whether they are open or not.
pub(super) struct ContentReader<'a, E> {
    /// The entry at an index, if the log has it.
    pub(super) entry: &'a dyn Fn(u64) -> Result<Option<Entry>, E>,
    /// Whether a key has another value than this one, and damage does not explain that.
    pub(super) differs: Differs<'a, E>,
    /// An operator has accepted the rows at this index, whatever the entries up to it wrote.
    pub(super) accepted: Option<u64>,
    /// Whether the state machine holds a key.
    pub(super) has_keys: bool,
}

/// Checks that log and state machine belong together: by positions, last writes and cluster.
pub(super) fn check_together<E: From<StartError>>(
    input: &LogAndState<'_>,
    contents: &ContentReader<'_, E>,
    recorded: Option<&NodeIdentity>,
    options: &Options,
) -> Result<(), E> {
    if !contents.has_keys && input.applied.last_applied.is_none() && input.backend != "memory" {
        missing_state::check_empty(input.log, input.bounds.last_purged, options)?;
    }
    check(input)?;
    state_matches_log::check(input, contents)?;
    Ok(check_cluster(
        recorded,
        input.applied,
        input.log,
        input.restore,
    )?)
}

/// Checks that log and state machine can belong to one node: every applied entry is in the log or
/// was purged from it, and no unapplied entry was purged.
pub(crate) fn check(input: &LogAndState<'_>) -> Result<(), StartError> {
    let Bounds { last_purged, last } = input.bounds;
    let log = input.log.display();
    let describe = |id: Option<LogId>| id.map_or("nothing".to_owned(), |id| id.to_string());
    let applied = input.applied.last_applied;
    if let Some(applied) = applied {
        // The log may end before the state machine in one case: the node installed a snapshot, and
        // crashed before it purged the log up to that snapshot.
        let installed = input.installing == Some(applied);
        if !installed && last.is_none_or(|last| last.index < applied.index) {
            return Err(StartError::Inconsistent(format!(
                "the state machine has applied up to {applied}, but the log {log} ends at {}: \
                 the log is an older copy, or belongs to another node. Put the newer log back. \
                 {NEW_MEMBER}. Only if no other node is left, begin a new cluster with this state \
                 machine, which has more entries: {}",
                describe(last),
                (input.restore)()
            )));
        }
        if let Some(in_log) = input.at_applied.filter(|in_log| *in_log != applied) {
            return Err(StartError::Inconsistent(format!(
                "the state machine has applied {applied}, but the log {log} holds {in_log} at \
                 that index; the two come from different nodes or times: restore both from one \
                 backup"
            )));
        }
    }
    if let Some(purged) = last_purged
        && applied.is_none_or(|applied| applied.index < purged.index)
    {
        return Err(StartError::Inconsistent(format!(
            "the state machine has applied up to {}, but the log {log} was purged up to {purged}: \
             the entries between are gone. {}",
            describe(applied),
            advice_for_older_state(input)
        )));
    }
    Ok(())
}

/// Advice on how to replace a state machine that is older than the log's purge point.
fn advice_for_older_state(input: &LogAndState<'_>) -> String {
    let newer = match input.backend {
        "memory" => {
            "A state machine in memory begins with memory-snapshot.db, which is missing or older: set \
             cluster.storage_backend to the engine that this node had before"
                .to_owned()
        }
        "redb" => {
            let redb = input.log.with_file_name(names::STATE_MACHINE_REDB);
            let beside = |suffix| {
                shell_quote::path(&durable::unused_name(names::with_suffix(&redb, suffix)))
            };
            let (old, new, redb) = (beside(".set-aside"), beside(".new"), shell_quote::path(&redb));
            format!(
                "If you have newer data in SQLite, convert it: aspen-migrate --source \
                 NEWER/state-machine.db --target {new} --full-verify && mv -T {redb} {old} && mv \
                 -T {new} {redb}"
            )
        }
        _ => "This is an older copy of state-machine.db: put the newer one back".to_owned(),
    };
    if input.applied.last_applied.is_none() && input.backend == "memory" {
        return format!("{newer}. {NEW_MEMBER}");
    }
    format!(
        "{newer}. {NEW_MEMBER}. Only if no other node is left, begin a new cluster with this state \
         machine, without what was written after it: {}",
        (input.restore)()
    )
}

#[cfg(test)]
mod tests;
