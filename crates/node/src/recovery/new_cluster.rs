//! Bootstraps a cluster of one node on data that another cluster wrote. The node must not be running.
//!
//! The Raft log gets two more entries: a membership with only this node, and the new cluster's ID. The
//! identity recorded in the log changes too, so that nodes of the old cluster are fenced when they
//! connect. Further members are added in the usual way.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;

use crate::raft::identity::predecessors::Predecessors;
use crate::raft::identity::records::{self, NodeIdentity};
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::start::cluster_formation::initial_membership;
use crate::raft::start_error::StartError;
use aspen_base::fs::durable;
use aspen_base::model::entry::{Entry, Payload, Request, Vote};
use aspen_base::model::log_records::RECOVERY;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::exit::Exit;
use aspen_migration::raft_log::{Done, Log, LogError};

/// How many entries [`bootstrap_cluster`] appends: the membership and the cluster's id.
const BOOTSTRAP_ENTRIES: u64 = 2;

/// A key in the log's metadata table. It is present if [`bootstrap_cluster`] created the log.
const BOOTSTRAPPED: &str = "founded";

/// Why a new cluster could not be bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum NewClusterError {
    /// The log cannot be made, opened or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The node's identity in the log's metadata is corrupt, or cannot be read or written.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The [`RecoveryRecord`] cannot be encoded.
    #[error("the record of the recovery cannot be encoded")]
    Record(#[from] serde_json::Error),
    /// The log did not store the purge, the vote or the entries.
    #[error("the Raft log cannot be written")]
    Write(#[source] std::io::Error),
}

impl NewClusterError {
    /// The exit code for this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Log(error) => error.exit(),
            Self::Start(error) => error.exit(),
            Self::Record(_) => Exit::Software,
            Self::Write(error) => Exit::of_io(error),
        }
    }
}

/// The new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCluster {
    /// Its id, drawn at random.
    pub cluster_id: String,
    /// The id of its only member.
    pub node_id: u64,
    /// The first entry of the new cluster: its membership.
    pub at: LogId,
}

/// Which node a Raft log belongs to, and whether the log holds data of that node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    /// The node's id and its cluster's id; `None` if they are not recorded yet.
    pub node: Option<(u64, String)>,
    /// Whether the log holds only what `bootstrap_cluster` wrote, even if that was interrupted, and
    /// no node has run on it since.
    pub(crate) only_founded: bool,
    /// The last entry of a snapshot that the node began to install, if the log ends before that
    /// entry. Only the state machine shows whether the snapshot was installed.
    pub installing: Option<LogId>,
}

/// Creates an empty Raft log that binds node `node_id` to the cluster `cluster_id`. Without this log,
/// an empty node joins the first cluster that connects to it, and a former cluster may still have the
/// node's address.
pub fn assign_cluster(log: &Path, node_id: u64, cluster_id: &str) -> Result<(), NewClusterError> {
    let opened = Log::open(log, None)?;
    let identity = NodeIdentity {
        node_id,
        cluster_id: cluster_id.to_owned(),
        provisional: false,
        since: None,
    };
    records::record(&opened, &identity, log)?;
    opened.close()?;
    durable::fsync_parent(log).map_err(|error| NewClusterError::Write(error.into_io()))
}

/// Reads which node a Raft log belongs to.
pub fn owner(log: &Path) -> Result<Owner, NewClusterError> {
    let opened = Log::open(log, None)?;
    let identity = records::recorded(&opened, log)?;
    let bounds = opened.bounds();
    let next_index = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    let entries = next_index(bounds.last) - next_index(bounds.last_purged);
    let is_bootstrap = match opened.meta(BOOTSTRAPPED)? {
        Some(_) => entries <= BOOTSTRAP_ENTRIES,
        // The process that created the log was killed before it wrote `BOOTSTRAPPED`.
        None => entries == 0 && identity.is_none(),
    };
    // `bootstrap_cluster` saves an uncommitted vote. A committed vote shows that a node has run since.
    let has_run = opened.vote().is_some_and(|vote| vote.committed);
    let installing = records::installing(&opened)?;
    let installing = installing.filter(|snapshot| ends_before(&opened, *snapshot));
    opened.close()?;
    Ok(Owner {
        node: identity.map(|identity| (identity.node_id, identity.cluster_id)),
        only_founded: is_bootstrap && !has_run,
        installing,
    })
}

/// Whether the last index of `log` is below the index of `entry`.
fn ends_before(log: &Log, entry: LogId) -> bool {
    let last = log.bounds().last;
    last.is_none_or(|last| last.index < entry.index)
}

/// Makes node `node_id`, which its peers reach at `address`, the only member of the new cluster
/// that `recovery` describes. An existing log keeps its entries, and all of them will be applied.
///
/// `applied` is the state machine's last applied entry. If the log is new, or ends before that entry,
/// the new entries follow `applied`. Pass `None` if the log is known to reach that entry.
///
/// The clusters in `replaced`, and the cluster of an existing log, are recorded as predecessors of the
/// new cluster.
///
/// # Errors
/// When the log cannot be opened or written. Its unapplied entries are then still there, but it may
/// already have the new cluster's identity.
pub fn bootstrap_cluster(
    log: &Path,
    applied: Option<LogId>,
    node_id: u64,
    address: &str,
    recovery: &RecoveryRecord,
    mut replaced: Predecessors,
) -> Result<NewCluster, NewClusterError> {
    let is_new = !durable::exists(log);
    let opened = Log::open(log, applied)?;
    if is_new {
        // Write `BOOTSTRAPPED` first. It tells a repeated `restore` that no node's data was in this log,
        // so the log may be removed (see `owner`).
        opened.set_meta(BOOTSTRAPPED, b"")?;
    }
    if let Some(applied) = applied.filter(|applied| ends_before(&opened, *applied)) {
        // The node stopped after it installed a snapshot, and before it purged the log. The state
        // machine would never apply new entries whose indexes the snapshot covers.
        wait_until_durable(|done| opened.purge(applied, done))?;
    }
    let last = opened.bounds().last;
    let voted_term = opened.vote().map_or(0, |vote| vote.term);
    let term = last.map_or(0, |last| last.term).max(voted_term) + 1;
    let at = LogId {
        term,
        node_id,
        index: last.map_or(0, |last| last.index + 1),
    };
    let cluster_id_index = at.index + 1;
    let identity = NodeIdentity {
        node_id,
        cluster_id: recovery.cluster_id.clone(),
        provisional: false,
        since: Some(cluster_id_index),
    };
    // Save the predecessors first, because the new identity overwrites the only record of the old
    // cluster's ID.
    replaced.add(Predecessors::load(&opened)?);
    let former = records::recorded(&opened, log).ok().flatten();
    replaced.clusters.extend(former.map(|it| it.cluster_id));
    replaced.save(&opened)?;
    records::record(&opened, &identity, log)?;
    records::forget_others(&opened, log)?;
    opened.set_meta(RECOVERY, &serde_json::to_vec(recovery)?)?;
    let membership = initial_membership(&BTreeMap::from([(node_id, address.to_owned())]));
    let vote = Vote {
        term,
        node_id,
        committed: false,
    };
    wait_until_durable(|done| opened.save_vote(vote, done))?;
    let set_cluster_id = Request::Name {
        cluster: identity.cluster_id.clone(),
        anew: true,
    };
    let payloads = [
        Payload::Membership(membership),
        Payload::Normal(set_cluster_id),
    ];
    let entries = (at.index..).zip(payloads).map(|(index, payload)| Entry {
        log_id: LogId { index, ..at },
        payload,
    });
    wait_until_durable(|done| opened.append(entries.collect(), done))?;
    opened.close()?;
    Ok(NewCluster {
        cluster_id: identity.cluster_id,
        node_id,
        at,
    })
}

/// Starts an operation of the log, and waits until it is durable.
fn wait_until_durable(operation: impl FnOnce(Done)) -> Result<(), NewClusterError> {
    let (sender, receiver) = mpsc::channel();
    operation(Box::new(move |done| {
        // The receiver lives until it has the result.
        let _ = sender.send(done);
    }));
    let done = receiver.recv().unwrap_or_else(|_| {
        let reason = "the log's writer thread has ended";
        Err(std::io::Error::other(reason))
    });
    done.map_err(NewClusterError::Write)
}
