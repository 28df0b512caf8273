//! `aspen-node --dry-run`: the checks of a start without the lock, and their result as text. In place of
//! the steps before these checks, it tries whether they would succeed.

use std::io::Write as _;
use std::sync::Arc;

use nix::unistd::{AccessFlags, access};

use super::listeners::Listener;
use crate::raft::StartError;
use crate::service::error::NodeError;
use crate::service::migration_options;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::durable;
use aspen_base::fs::lock::{self, LockError};
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::detect::messages::report;
use aspen_migration::migration::detect::plan::{StartPlan, Unchecked};
use aspen_migration::migration::detect::request::PlanCaller;
use aspen_migration::migration::detect::summary::has_served;

/// Prints what a start would do. Fails as that start would.
pub(in crate::service) fn run(loaded: &LoadedConfig) -> Result<(), NodeError> {
    let (plan, mut errors) = check_start(loaded);
    let node = &loaded.settings.node;
    let dir = DataDir::new(&node.data_dir);
    let mut lines = vec![format!(
        "Dry run of node {} on {}; nothing is changed.",
        node.id,
        dir.absolute().path().display()
    )];
    let is_held = matches!(
        errors.first(),
        Some(NodeError::Lock(LockError::Held { .. }))
    );
    let is_legacy = durable::exists(&dir.legacy_metadata()) && !has_served(&dir);
    if is_held && is_legacy && !durable::has_node_data(dir.path()) {
        lines.push(
            "Warning: The legacy node that runs there has no data files in this directory. If it \
             keeps its data in memory, a stop loses every key: leave it running"
                .to_owned(),
        );
    }
    let heading = match errors[..] {
        [] => Some("No problem was found. A start would:"),
        [NodeError::Lock(LockError::Held { .. })] => {
            Some("No problem was found. Once the running node has stopped, a start would:")
        }
        _ => None,
    };
    if let Some(heading) = heading.filter(|_| !plan.steps.is_empty()) {
        lines.push(heading.to_owned());
        let config_file = migration_options(loaded).config_file;
        for step in report::steps(&plan, loaded, config_file.as_deref()) {
            lines.push(format!("  - {step}"));
        }
    }
    if let Some(notice) = loaded.legacy().notice() {
        lines.push(format!("Note: {notice}"));
    }
    let mut warnings = Vec::from_iter(loaded.warnings().map(|(_, warning)| warning));
    warnings.extend(loaded.contradictions().iter().map(ToString::to_string));
    warnings.extend(plan.warnings.iter().map(|it| report::warning(it, &dir)));
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}")));
    for what in &plan.unchecked {
        lines.push(format!("Not checked: {}", report::unchecked(what)));
    }
    // It is not an error if the reader has closed the pipe.
    let _ = writeln!(
        std::io::stdout(),
        "{}",
        aspen_base::telemetry::visible_lines(&lines.join("\n"))
    );
    if let Some(NodeError::Lock(LockError::Held { path, owner })) = errors.first() {
        return Err(NodeError::DryRunWhileRunning {
            path: path.clone(),
            owner: owner.clone(),
            problems: errors.split_off(1),
        });
    }
    NodeError::combine(errors).map_or(Ok(()), Err)
}

/// Adds all other problems of a start to the `conflicts` in its configuration.
pub(in crate::service) fn with_other_errors(
    conflicts: NodeError,
    loaded: &LoadedConfig,
) -> NodeError {
    let (_, mut errors) = check_start(loaded);
    // The address that a conflict concerns need not be free.
    errors.retain(|it| {
        !matches!(
            it,
            NodeError::Listen { .. } | NodeError::Raft(StartError::Listen { .. })
        )
    });
    if errors.is_empty() {
        return conflicts;
    }
    errors.insert(0, conflicts);
    NodeError::Multiple(errors)
}

/// The first error has the exit code with which a start would end.
pub(super) fn check_start(loaded: &LoadedConfig) -> (StartPlan, Vec<NodeError>) {
    let settings = &loaded.settings;
    let dir = DataDir::new(&settings.node.data_dir);
    if let Err(held) = lock::require_unused(&dir) {
        let (mut plan, mut errors) =
            super::run(loaded, PlanCaller::DryRunWhileRunning, Arc::default());
        errors.insert(0, held.into());
        plan.unchecked.push(Unchecked::InUse);
        return (plan, errors);
    }
    let (plan, mut errors) = super::run(loaded, PlanCaller::DryRun, Arc::default());
    for listener in Listener::required_by(settings) {
        let error = listener.why_unusable().map(|it| listener.start_error(it));
        // A start opens the API before it looks at the data, and listens for peers afterwards.
        match listener {
            Listener::Api(_) => errors = error.into_iter().chain(errors).collect(),
            Listener::Peers(_) => errors.extend(error),
        }
    }
    errors.splice(0..0, try_lock(&dir));
    (plan, errors)
}

/// Fails if this user could not open the lock file, or could not create it and its directory.
fn try_lock(dir: &DataDir) -> Option<NodeError> {
    let path = dir.lock();
    if durable::exists(&path) {
        // Reading is enough to lock it.
        let source = durable::open(&path).err()?;
        return Some(LockError::Io { path, source }.into());
    }
    let absolute = std::path::absolute(&path).ok()?;
    let existing = absolute
        .ancestors()
        .skip(1)
        .find(|it| durable::exists(it) || durable::is_dir(it))?;
    let allowed = durable::require_dir(existing)
        .and_then(|()| Ok(access(existing, AccessFlags::W_OK | AccessFlags::X_OK)?));
    allowed
        .err()
        .map(|source| LockError::Io { path, source }.into())
}
