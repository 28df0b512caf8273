//! Applies the rules of `migration::detect` to the open log and state machine.
//!
//! Planning the start has already applied the same rules, but to the files as they were before a
//! migration or a repair changed them. So this is the only check of the files that the node really runs
//! on.

use std::path::Path;

use crate::raft::options::Options;
use crate::raft::start_error::StartError;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::raft_metadata::Membership;
use aspen_migration::migration::detect::messages::{self, ExplainedError};
use aspen_migration::migration::detect::raft_log::log_consistency::LogAndState;
use aspen_migration::migration::detect::request::ConfiguredNode;
use aspen_migration::migration::detect::rules::members;
use aspen_migration::migration::detect::start_problem::{NodeFiles, StartProblem};

fn configured(options: &Options) -> ConfiguredNode {
    ConfiguredNode {
        id: options.id,
        members: options.members.clone(),
        join: options.join,
        peer_listen: options.peer_listen,
    }
}

/// The files of a node with this `log`, whose state machine is stored by `backend`.
pub(super) fn files(log: &Path, backend: Backend) -> NodeFiles {
    let dir = DataDir::new(durable::parent(log));
    let state = match backend {
        Backend::Sqlite => dir.sqlite(),
        Backend::Redb => dir.redb(),
        Backend::Memory => dir.memory_snapshot(),
    };
    NodeFiles {
        backend,
        state,
        log: log.to_owned(),
    }
}

/// Checks the members of the cluster that this node is to form.
pub(super) fn check_initial(options: &Options, log: &Path) -> Result<(), StartError> {
    members::check_initial(&configured(options)).map_err(|error| refusal(error, options, log))
}

/// Refuses data that belongs to another node. The `recorded` identity decides; `membership` is
/// consulted only if no identity is recorded.
pub(super) fn check_owner(
    recorded: Option<&NodeIdentity>,
    membership: &Membership,
    options: &Options,
    log: &Path,
) -> Result<(), StartError> {
    let checked = members::check_owner(recorded, membership, options.id, log);
    checked.map_err(|error| refusal(error, options, log))
}

/// Checks that log and state machine belong together.
pub(super) fn check_together(
    compared: &LogAndState,
    files: &NodeFiles,
    options: &Options,
) -> Result<(), StartError> {
    match compared.mismatch(files.backend) {
        None => Ok(()),
        Some(mismatch) => Err(refusal(
            StartProblem::LogMismatch(mismatch, files.clone()),
            options,
            &files.log,
        )),
    }
}

/// Why a state machine without its log cannot take part in a cluster. `None` if the node is alone.
pub(super) fn orphan_reason(
    membership: &Membership,
    files: &NodeFiles,
    options: &Options,
) -> Option<String> {
    let node = configured(options);
    let error = members::without_log(membership, &node, files)?;
    let dir = DataDir::new(durable::parent(&files.log));
    Some(messages::explain(error, &dir, &node).text)
}

fn refusal(error: StartProblem, options: &Options, log: &Path) -> StartError {
    let dir = DataDir::new(durable::parent(log));
    let ExplainedError { text, exit, .. } = messages::explain(error, &dir, &configured(options));
    StartError::Refused { text, exit }
}
