//! The result of a dry run as a value, for the commands that are about to start a node.

use std::path::Path;

use super::check_config::start_errors;
use super::check_legacy_unit::require_plain_start;
use super::dry_run::check_start;
use crate::service::error::NodeError;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::lock::LockError;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;
use aspen_base::telemetry::Chain;
use aspen_migration::migration::detect::messages::report;

/// What a start with some settings would do.
#[derive(Debug, Default)]
pub struct DryRunResult {
    pub steps: Vec<String>,
    pub warnings: Vec<String>,
    /// The message and the exit code of each.
    pub errors: Vec<(String, Exit)>,
    /// The space for taking over a legacy Raft log.
    pub log_bytes: u64,
}

impl DryRunResult {
    /// If `replaces_running_node`, the node that uses the data directory now does not count.
    pub fn of(loaded: &LoadedConfig, replaces_running_node: bool) -> Self {
        let (plan, errors) = check_start(loaded);
        let dir = DataDir::new(&loaded.settings.node.data_dir);
        let mut problems = Vec::new();
        for error in errors {
            let is_held = matches!(error, NodeError::Lock(LockError::Held { .. }));
            if !(is_held && replaces_running_node) {
                problems.push((Chain(&error).to_string(), error.exit()));
            }
        }
        let warnings = plan.warnings.iter().map(|it| report::warning(it, &dir));
        Self {
            steps: report::steps(&plan, loaded, None),
            warnings: warnings.collect(),
            errors: problems,
            log_bytes: plan.log_bytes,
        }
    }
}

/// Why the next start in a legacy unit would be refused, as far as a few records of its data tell. Its node
/// may be running. `found_in` is the directory that the unit's drop-in names.
pub fn refusal_in_legacy_unit(loaded: &LoadedConfig, found_in: &Path) -> Option<String> {
    let errors = || Vec::from_iter(start_errors(loaded).into_iter().map(NodeError::from));
    let error = require_plain_start(loaded, found_in, Vec::new).err();
    let error = error.or_else(|| NodeError::combine(errors()))?;
    Some(Chain(&error).to_string())
}
