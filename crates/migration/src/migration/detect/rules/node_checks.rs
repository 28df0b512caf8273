//! Whether a node with these settings may run on the files. Nothing here touches a file.
//!
//! A node without a state machine:
//!
//! | the Raft log | signs of data | a start |
//! |---|---|---|
//! | has every entry | any | makes the state machine again |
//! | was purged | any | is refused |
//! | is missing or empty | some | is refused if the node is alone, unless `start-empty` exists |
//! | is missing or empty | none | is empty |
//!
//! A member of a cluster may start empty: the other members have its data, and they fence it if they knew
//! it before. That exception does not apply if the files of a legacy node are nearby, because all members
//! may have been given the same wrong directory. A legacy node's log alone is no reason to start either,
//! because that node may have kept its state machine elsewhere.
//!
//! The signs of data are files near the directory (`prior_data`), and files elsewhere on the machine
//! (`host_evidence`). If the machine has such signs, an empty member only waits for a leader. Otherwise,
//! members whose disks are all missing would bootstrap an empty cluster.

use super::members;
use super::peer_addresses::{self, PeerAddresses};
use crate::migration::detect::decide::table::Decision;
use crate::migration::detect::facts::contents::FileContents;
use crate::migration::detect::facts::data_files::DataFiles;
use crate::migration::detect::facts::{DirectoryFacts, MissingStateFacts};
use crate::migration::detect::plan::{InitialState, StartPlan, StartWarning};
use crate::migration::detect::request::{ConfiguredNode, PlanCaller, StartRequest};
use crate::migration::detect::start_problem::{NodeFiles, StartProblem};
use aspen_base::config::LoadedConfig;
use aspen_base::config::values::Backend;

/// The ID with which a single node usually runs.
const FIRST_ID: u64 = 1;

/// The settings and the facts from the disk that the checks compare.
pub(super) struct NodeChecks<'a> {
    pub(super) request: &'a StartRequest<'a>,
    pub(super) config: &'a LoadedConfig,
    pub(super) node: &'a ConfiguredNode,
    pub(super) directory: &'a DirectoryFacts,
    pub(super) files: &'a DataFiles,
    pub(super) contents: &'a FileContents,
}

impl NodeChecks<'_> {
    /// Decides how a node without a state machine begins, by the table in this module's documentation.
    pub(super) fn initial_state(
        &self,
        missing_state: MissingStateFacts,
    ) -> Result<InitialState, StartProblem> {
        let backend = self.request.backend;
        let state = match backend {
            Backend::Redb => missing_state.dir.redb(),
            Backend::Sqlite | Backend::Memory => missing_state.dir.sqlite(),
        };
        // A legacy node on the memory backend has stored no data, so none can be missing.
        let is_legacy = self.directory.is_legacy && backend != Backend::Memory;
        if let Some(log) = &self.contents.log {
            if is_legacy && self.files.has_legacy_log() && !self.directory.has_start_empty {
                return Err(StartProblem::LegacyFileMissing(missing_state.dir.redb()));
            }
            if let Some(purged) = log.with_state.purged {
                return Err(StartProblem::StateMissing { state, purged });
            }
            if log.with_state.first.is_some() || missing_state.has_log_wal {
                return Ok(InitialState::ReplayLog(state));
            }
        }
        let mut seen = missing_state.prior_data.paths();
        if backend == Backend::Memory {
            seen.retain(|path| *path != missing_state.dir.legacy_metadata());
        }
        let host = &self.directory.host;
        let is_beside_legacy =
            is_legacy || missing_state.prior_data.has_legacy_node() || host.former_dir_has_data;
        if self.node.join || self.node.members.len() > 1 && !is_beside_legacy {
            return Ok(InitialState::Empty(seen));
        }
        if seen.is_empty() && host.is_empty() || self.directory.has_start_empty {
            seen.extend(missing_state.sibling_dirs);
            return Ok(InitialState::Empty(seen));
        }
        if is_legacy && seen.len() == 1 && host.is_empty() {
            return Err(StartProblem::LegacyFilesMissing { state });
        }
        Err(StartProblem::DataElsewhere {
            state,
            prior_data: missing_state.prior_data,
            host: host.clone().into(),
        })
    }

    /// Makes all checks except [`Self::initial_state`], and adds their problems and warnings to `plan`.
    pub(super) fn run(&self, plan: &mut StartPlan) {
        let mut peer = self.node.members.get(&self.node.id).cloned();
        match (self.check_id(), self.contents.unadopted()) {
            // The log belongs to another node. That explains any other problem with the log, so stop
            // here.
            (Err(error @ StartProblem::OtherNode { .. }), _) => {
                plan.errors.push(error);
                return;
            }
            (Err(error), _) => plan.errors.push(error),
            (Ok(()), None) => {}
            (Ok(()), Some(stored)) => {
                match peer_addresses::check(self.config, self.directory.is_legacy, &stored) {
                    PeerAddresses::Usable => {}
                    PeerAddresses::Unlisted(ids) => {
                        plan.warnings.push(StartWarning::UnlistedMembers(ids));
                    }
                    PeerAddresses::Unusable(advice) => {
                        peer = Some(advice.own.clone());
                        plan.errors
                            .push(StartProblem::NoPeerAddresses(advice.into()));
                    }
                }
            }
        }
        if self.contents.is_new() && !self.node.join && self.node.members.is_empty() {
            self.check_single_node_bootstrap(plan);
        }
        if self.contents.is_new() && self.node.members.len() > 1 {
            self.check_initial_member(plan);
        }
        if self.contents.has_corrupt_rows {
            plan.warnings.push(StartWarning::CorruptRows);
        }
        self.check_log(peer, plan);
    }

    fn check_id(&self) -> Result<(), StartProblem> {
        let id = self.node.id;
        let unadopted = self.contents.unadopted();
        let legacy_ids = &self.directory.legacy_ids;
        if let Some(own) = legacy_ids.first()
            && !legacy_ids.contains(&id)
            && unadopted.is_some()
            && self.files.state.is_some()
        {
            let origin = self.config.origin("node.id");
            return Err(StartProblem::OtherLegacyId { own: *own, origin });
        }
        if self.contents.is_new() && !self.node.join && !self.node.members.is_empty() {
            return members::check_initial(self.node);
        }
        let stored = unadopted.unwrap_or_default();
        match members::check_owner(self.contents.identity(), &stored, id, &self.files.log) {
            Err(StartProblem::NoMember { members, .. }) if legacy_ids.first() == Some(&id) => {
                Err(StartProblem::Removed { members })
            }
            checked => checked,
        }
    }

    /// Decides whether a node that has no cluster, and whose settings name no other node, bootstraps a
    /// cluster of its own.
    ///
    /// A legacy node without a cluster was waiting either for `/init` or for a leader, and its files do
    /// not tell which. Other nodes may count it as a voter. So such a node takes writes alone only if its
    /// ID is [`FIRST_ID`]; with any other ID, it waits for a leader.
    fn check_single_node_bootstrap(&self, plan: &mut StartPlan) {
        let has_legacy_files = self.directory.is_legacy && self.contents.log.is_some();
        if let Some(setting) = &self.config.legacy().discovery {
            plan.errors.push(StartProblem::NoDiscovery(setting.clone()));
        } else if has_legacy_files && self.node.id != FIRST_ID {
            plan.waits_for_leader = true;
            plan.warnings.push(StartWarning::LegacyNodeAwaitsCluster);
        } else if self.files.has_legacy_log() {
            plan.warnings.push(StartWarning::LegacyNodeBootstraps);
        }
    }

    /// Makes an empty initial member wait for a leader if its machine shows that it had data. A legacy
    /// node is exempt: if it never had a cluster, its files are empty even though the upgrade has left
    /// such signs.
    fn check_initial_member(&self, plan: &mut StartPlan) {
        let directory = self.directory;
        if !directory.host.is_empty() && !directory.is_legacy && !directory.has_start_empty {
            plan.waits_for_leader = true;
            plan.warnings
                .push(StartWarning::HadData(directory.host.clone().into()));
        }
    }

    /// Compares the log with the state machine. `peer` is this node's peer address, for the advice.
    fn check_log(&self, peer: Option<String>, plan: &mut StartPlan) {
        let files = self.node_files();
        let Some(log) = &self.contents.log else {
            match self.missing_log(&files) {
                Some(error) => plan.errors.push(error),
                None if self.contents.state.last_applied.is_some() => {
                    plan.warnings.push(StartWarning::LogMissing);
                }
                None => {}
            }
            return;
        };
        if let Some(invalid_state) = log.invalid_state {
            if invalid_state.alone.is_none() {
                plan.errors.push(StartProblem::LostWrites {
                    invalid_state,
                    peer,
                    files: files.into(),
                });
                return;
            }
            if invalid_state.shifted.is_some() {
                plan.warnings.push(StartWarning::WritesLost(invalid_state));
            }
        }
        if self.request.caller != PlanCaller::DryRunWhileRunning
            && let Some(mismatch) = log.with_state.mismatch(files.backend)
        {
            plan.errors.push(StartProblem::LogMismatch(mismatch, files));
        }
    }

    /// Decides whether a missing Raft log prevents the start. A member whose state machine has a cluster
    /// ID is refused. Legacy data has no cluster ID, and may be the operator's only copy, so a member
    /// starts on it without its log, but is fenced. The exception is unmigrated data in a legacy node's
    /// own directory: that node may have kept its log elsewhere.
    fn missing_log(&self, files: &NodeFiles) -> Option<StartProblem> {
        let state = &self.contents.state;
        if state.cluster.is_some() {
            return members::without_log(&self.contents.applied_members(), self.node, files);
        }
        let is_legacy = self.directory.is_legacy && self.files.inventory.record().is_none();
        if is_legacy && state.last_applied.is_some() {
            return Some(StartProblem::LegacyFileMissing(files.log.clone()));
        }
        None
    }

    fn node_files(&self) -> NodeFiles {
        let dir = self.request.dir;
        let (backend, usual) = match self.files.decision {
            Decision::Memory => (Backend::Memory, dir.memory_snapshot()),
            Decision::FreshSqlite | Decision::OpenSqlite | Decision::FinishRetiring => {
                (Backend::Sqlite, dir.sqlite())
            }
            _ => (Backend::Redb, dir.redb()),
        };
        NodeFiles {
            backend,
            state: self.files.state.clone().unwrap_or(usual),
            log: self.files.log.clone(),
        }
    }
}
