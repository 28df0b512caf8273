//! The checks of a start on files that are not migrated or opened yet. They only read.

use std::path::Path;

use super::{
    ContentReader, LogAndState, check_initial, check_owner, check_together, orphan_reason,
};
use super::{restore_in_place_of, set_aside};
use crate::format::Kind;
use crate::format::entry::Entry;
use crate::format::raft_metadata::{LogId, Membership};
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::MigrationError;
use crate::migration::decide::plan::Decision;
use crate::migration::legacy::stored_log::{Disorder, StoredLog, after};
use crate::migration::start_plan::StartPlan;
use crate::raft::disk::damage::{ACCEPTED, DAMAGE, accepted_index};
use crate::raft::identity::records::{self, NodeIdentity};
use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use crate::statefile::reader::{FileRole, Metadata, Source, SourceError, legacy_node_ids};
use crate::storage::Applied;
use crate::storage::log::{self, Bounds};

/// Why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoredError {
    #[error(transparent)]
    Unreadable(#[from] MigrationError),
    #[error(transparent)]
    Refused(#[from] StartError),
}

impl From<SourceError> for StoredError {
    fn from(error: SourceError) -> Self {
        Self::Unreadable(error.into())
    }
}

/// The state machine and the log of a start.
pub(crate) struct StoredData<'a> {
    plan: &'a StartPlan,
    options: &'a Options,
    state: Option<Source>,
    pub(crate) metadata: Metadata,
    log: Option<StoredLog>,
    recorded: Option<NodeIdentity>,
    installing: Option<LogId>,
    /// The members, as long as no release of Aspen has recorded its identity in the data.
    pub(crate) unadopted: Option<Membership>,
    pub(crate) disorder: Option<Disorder>,
}

/// The id of the node whose data is in `dir`, if a legacy node has run there.
pub(crate) fn legacy_id(dir: &DataDir) -> Option<u64> {
    let legacy = *legacy_node_ids(&dir.legacy_metadata()).first()?;
    // The directory may have been given to another node since.
    let recorded = || {
        let log = StoredLog::peek(&dir.raft_log()).ok()?;
        records::in_stored(&log.records, log.path()).ok()?.0
    };
    Some(recorded().map_or(legacy, |identity| identity.node_id))
}

impl<'a> StoredData<'a> {
    pub(crate) fn read(plan: &'a StartPlan, options: &'a Options) -> Result<Self, StoredError> {
        let log = plan
            .inventory
            .log
            .as_ref()
            .map(|_| StoredLog::peek(&plan.log));
        let state = plan
            .state
            .as_deref()
            .map(|path| Source::peek(path, FileRole::StateMachine));
        let (log, state) = (log.transpose()?, state.transpose()?);
        let metadata = state
            .as_ref()
            .map(Source::metadata)
            .transpose()?
            .unwrap_or_default();
        let (mut recorded, mut installing, mut disorder) = (None, None, None);
        let mut unadopted = Some(metadata.membership.clone().unwrap_or_default().membership);
        if let Some(log) = &log {
            (recorded, installing) = records::in_stored(&log.records, log.path())?;
            disorder = log.disorder(&metadata)?;
            unadopted = recorded
                .is_none()
                .then(|| log.membership(&metadata))
                .transpose()?;
        }
        Ok(Self {
            plan,
            options,
            state,
            metadata,
            log,
            recorded,
            installing,
            unadopted,
            disorder,
        })
    }

    /// How many keys the state machine holds, if it is in redb: SQLite would have to count them.
    pub(crate) fn keys_in_redb(&self) -> Option<u64> {
        let redb = self
            .state
            .as_ref()
            .filter(|it| it.identity().kind == Kind::Redb);
        redb?.rows().ok()
    }

    /// Whether the node would form a cluster, or wait to be added to one.
    pub(crate) fn is_new(&self) -> bool {
        let has_history = |log: &StoredLog| log.last.is_some() || log.vote.is_some();
        self.recorded.is_none()
            && self.metadata.last_applied.is_none()
            && !self.log.as_ref().is_some_and(has_history)
    }

    /// Whether the state machine is a legacy node's, has applied entries, and has no log.
    pub(crate) fn lacks_legacy_log(&self) -> bool {
        let is_legacy = self.metadata.cluster.is_none() && self.plan.inventory.record().is_none();
        is_legacy && self.log.is_none() && self.metadata.last_applied.is_some()
    }

    /// Refuses data of another node, and initial members that lack this node.
    pub(crate) fn check_id(&self) -> Result<(), StartError> {
        let Options {
            id, members, join, ..
        } = self.options;
        if self.is_new() && !join && !members.is_empty() {
            return check_initial(members, *id);
        }
        let membership = self.unadopted.clone().unwrap_or_default();
        check_owner(self.recorded.as_ref(), &membership, *id, &self.plan.log)
    }

    /// Refuses a log and a state machine that do not belong together.
    pub(crate) fn check_fit(&self) -> Result<(), StoredError> {
        let applied = Applied {
            last_applied: self.metadata.last_applied,
            membership: self.metadata.membership.clone().unwrap_or_default(),
            cluster: self.metadata.cluster.clone(),
            feature_level: self.metadata.feature_level,
        };
        let (path, restore) = (&self.plan.log, || self.restore_command(self.options));
        let Some(log) = &self.log else {
            let why = orphan_reason(&applied.membership.membership, self.options, path, &restore);
            let why = why.filter(|_| applied.cluster.is_some());
            return why.map_or(Ok(()), |why| Err(StartError::NoLog(why).into()));
        };
        require_no_gap(log)?;
        let in_wal = log
            .wal_mark()
            .map(|mark| log::entries_in_wal(path, mark, log.last));
        let in_wal = in_wal
            .transpose()
            .map_err(StartError::from)?
            .unwrap_or_default();
        let entry = |index| match in_wal.iter().find(|entry| entry.log_id.index == index) {
            Some(entry) => Ok(Some(Entry::clone(entry))),
            None => log.entry(index).map_err(StoredError::from),
        };
        let record = |name| log.records.get(name).map(Vec::as_slice);
        let contents = ContentReader {
            entry: &entry,
            differs: &|key, value| match &self.state {
                Some(_) if record(DAMAGE).is_some_and(|cause| !cause.is_empty()) => Ok(false),
                Some(state) => Ok(state.get(key)?.as_deref() != value),
                None => Ok(value.is_some()),
            },
            accepted: accepted_index(record(ACCEPTED)),
            // It matters only if nothing was applied.
            has_keys: applied.last_applied.is_some()
                || self.state.as_ref().map_or(Ok(0), Source::rows)? > 0,
        };
        let at_applied = applied.last_applied.map(|id| entry(id.index));
        let shifted = self.disorder.and_then(|it| it.shifted);
        let input = LogAndState {
            backend: self.backend(),
            applied: &applied,
            bounds: Bounds {
                last_purged: log.purged,
                last: in_wal.last().map(|entry| entry.log_id).or(log.last),
            },
            at_applied: at_applied.transpose()?.flatten().map(|entry| entry.log_id),
            installing: shifted.or(self.installing),
            log: path,
            restore: &restore,
        };
        check_together(&input, &contents, self.recorded.as_ref(), self.options)
    }

    /// The engine of the file, which a migration may yet change.
    fn backend(&self) -> &'static str {
        match self.plan.decision {
            Decision::Memory => "memory",
            Decision::FreshSqlite | Decision::OpenSqlite | Decision::FinishRetiring => "sqlite",
            _ => "redb",
        }
    }

    fn restore_command(&self, options: &Options) -> String {
        let dir = durable::parent(&self.plan.log);
        let state = self.plan.state.as_deref().unwrap_or(Path::new("BACKUP"));
        restore_in_place_of(
            dir,
            &std::path::absolute(state).unwrap_or_else(|_| state.to_owned()),
            options,
        )
    }

    /// The refusal of a member whose log is out of order. Its peers are to reach it at `peer`.
    pub(crate) fn set_back(&self, peer: &str) -> Option<String> {
        let disorder = self.disorder.filter(|it| it.alone.is_none())?;
        let dir = durable::parent(&self.plan.log);
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let set_aside = set_aside(&dir, &durable::unused_name(dir.join("set-aside")));
        let (id, applied) = (self.options.id, disorder.applied.index);
        let mut options = self.options.clone();
        options.members.insert(id, peer.to_owned());
        Some(format!(
            "node {id} must neither serve nor vote with its data, because {cause}.\n\
             If a majority of the members start without this message, they have all writes. Once \
             they are ready, run this on one of them:\n    aspenctl members remove {id}\n\
             Then move this node's files away:\n    {set_aside}\n\
             Start this node with node.id = {id} and cluster.join = true \
             (ASPEN_CLUSTER__JOIN=true), and run this on one of the others:\n    \
             aspenctl members add {id} {peer}\n\
             If no majority is sound, choose one member: of those without this message, or else of \
             all, the one that has applied the highest index (`aspenctl verify` on its state \
             machine; here {applied}). Stop all nodes, and begin a new cluster on that member \
             alone. On this one, the command would be:\n    {restore}\n\
             Start it, and bring each other member back as above, but without `members remove`",
            cause = disorder.cause(),
            restore = self.restore_command(&options),
        ))
    }
}

fn require_no_gap(log: &StoredLog) -> Result<(), StartError> {
    let expected = after(log.purged);
    match log.first.filter(|first| first.index > expected) {
        Some(first) => Err(StartError::Inconsistent(format!(
            "the Raft log {} is damaged: it begins with entry {}, but should begin with entry \
             {expected}. If this is the only node, move the file away, and start again: the last \
             writes may be missing. {}",
            log.path().display(),
            first.index,
            super::NEW_MEMBER
        ))),
        None => Ok(()),
    }
}
