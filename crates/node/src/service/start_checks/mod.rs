//! Finds all that would stop a start, before the start changes anything: it plans the start, and
//! makes a dry run of its steps. `aspen-node --dry-run` runs the same code.
//!
//! A start leaves the dry run out, because its steps make the same checks before their own first
//! change, and the data would be read twice. But once there is a problem, it looks for all others.
//! An offline start also makes the dry run before it renames or removes a legacy file.
//!
//! - `dry_run` prints the result, and `dry_run_result` returns it.
//! - `check_config` prints the configuration, and compares it with the data.
//! - `check_legacy_unit`: a start in a legacy unit, or beside one.
//! - `check_manual_start`: a manual start that would miss the service's data.
//! - `listeners` tries the addresses, for the dry run, the check and a reload.

pub(super) mod check_config;
pub(super) mod check_legacy_unit;
pub(super) mod check_manual_start;
pub(super) mod dry_run;
pub(super) mod dry_run_result;
mod listeners;

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::error::NodeError;
use super::migration_options;
use crate::raft::{self, StartError};
use aspen_base::config::LoadedConfig;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;
use aspen_base::os::own_unit;
use aspen_base::protocol::advice;
use aspen_migration::migration::detect;
use aspen_migration::migration::detect::messages;
use aspen_migration::migration::detect::plan::StartPlan;
use aspen_migration::migration::detect::request::{ConfiguredNode, PlanCaller, StartRequest};
use aspen_migration::migration::dry_run::DryRun;
use aspen_migration::migration::progress::{Control, NoObserver};

/// Returns the plan, and its errors. Temporary failures come first, then errors in the data, then the
/// others, and I/O errors last.
pub(super) fn run(
    loaded: &LoadedConfig,
    caller: PlanCaller,
    stop: Arc<AtomicBool>,
) -> (StartPlan, Vec<NodeError>) {
    let settings = &loaded.settings;
    let dir = DataDir::new(&settings.node.data_dir);
    let mut errors = Vec::new();
    if let Some(protection) = settings.cluster.protection()
        && let Err(error) = raft::check_protection(settings.node.id, &protection)
    {
        errors.push(StartError::from(error).into());
    }
    let mut plan = detect::plan_start(&StartRequest {
        dir: &dir,
        backend: settings.cluster.storage_backend,
        mode: settings.migration.mode,
        caller,
        node: Some(loaded),
    });
    let is_refused = !errors.is_empty() || !plan.errors.is_empty();
    // In the live mode, clients would wait for what the node is going to find while it serves.
    let changes_files_first = plan.tidies_legacy_files(&dir) && !plan.is_live();
    if caller != PlanCaller::Start || is_refused || changes_files_first {
        let dry_run = DryRun {
            dir: &dir,
            options: &migration_options(loaded),
            log_keep: settings.raft.log_keep,
            caller,
            control: &Control {
                observer: &NoObserver,
                stop,
            },
        };
        dry_run.run(&mut plan);
    }
    let node = ConfiguredNode::of(loaded);
    for failed_check in plan.errors.drain(..) {
        errors.push(messages::explain(failed_check, &dir, &node).into());
    }
    errors.sort_by_key(|error: &NodeError| match error.exit() {
        Exit::TemporaryFailure => 0,
        Exit::Data => 1,
        Exit::Io => 3,
        _ => 2,
    });
    (plan, errors)
}

/// Adds the refusal of an empty start to the `error` of a data directory that cannot be made or locked.
/// A bare mount point usually belongs to root, and the error alone would only advise changing that.
///
/// A directory that this process cannot look into may have all its data, so that gets no such advice.
pub(super) fn explain_lock_failure(error: NodeError, loaded: &LoadedConfig) -> NodeError {
    let dir = &loaded.settings.node.data_dir;
    if own_unit::is_in_hidden_home(dir) {
        let unit = own_unit::enclosing_service().unwrap_or("UNIT");
        return NodeError::HiddenHome {
            dir: dir.clone(),
            fix: advice::show_home(unit, dir),
            exit: error.exit(),
        };
    }
    let is_closed =
        durable::list(dir).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    if error.exit() == Exit::TemporaryFailure || is_closed || durable::has_node_data(dir) {
        return error;
    }
    let (_, errors) = run(loaded, PlanCaller::DryRun, Arc::default());
    match errors
        .into_iter()
        .find(|failed_check| failed_check.exit() == Exit::Data)
    {
        Some(refusal) => NodeError::Multiple(vec![error, refusal]),
        None => error,
    }
}
