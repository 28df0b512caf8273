//! `aspen-node --dry-run`: the preflight without the lock, and its result as text. In place of the
//! steps before the preflight, it tries whether they would succeed.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use nix::unistd::{AccessFlags, access};

use super::{Findings, Occasion, Preflight};
use crate::config::LoadedConfig;
use crate::config::settings::MigrationMode;
use crate::fs::lock::{self, LockError};
use crate::fs::names::DataDir;
use crate::fs::{durable, sqlite_vfs};
use crate::migration::decide::plan::Decision;
use crate::migration::start_plan::StartPlan;
use crate::raft::StartError;
use crate::raft::missing_state::{self, Beginning};
use crate::service::error::NodeError;
use crate::service::migration_options;

/// Prints what a start would do. Fails as that start would.
pub(in crate::service) fn run(loaded: &LoadedConfig) -> Result<(), NodeError> {
    let found = rehearse(loaded);
    let node = &loaded.settings.node;
    let dir = std::path::absolute(&node.data_dir).unwrap_or_else(|_| node.data_dir.clone());
    let mut lines = vec![format!(
        "Dry run of node {} on {}; nothing is changed.",
        node.id,
        dir.display()
    )];
    let only_in_use = matches!(
        found.obstacles[..],
        [NodeError::Lock(LockError::Held { .. })]
    );
    if let Some(plan) = found
        .plan
        .as_ref()
        .filter(|_| found.obstacles.is_empty() || only_in_use)
    {
        lines.push(match only_in_use {
            true => "The only obstacle found is the node that runs there. Once it has stopped, a start would:".into(),
            false => "No obstacle was found. A start would:".into(),
        });
        lines.extend(
            steps(loaded, plan, &found)
                .iter()
                .map(|step| format!("  - {step}")),
        );
    }
    lines.extend(
        loaded
            .legacy()
            .notice()
            .map(|notice| format!("Note: {notice}")),
    );
    let doubts = loaded.doubts().map(|(_, doubt)| doubt);
    let contradictions = loaded.contradictions().into_iter().map(|it| it.to_string());
    let warnings = doubts
        .chain(contradictions)
        .chain(found.warnings)
        .chain(found.never_formed);
    lines.extend(warnings.map(|warning| format!("Warning: {warning}")));
    lines.extend(
        found
            .unchecked
            .iter()
            .map(|what| format!("Not checked: {what}")),
    );
    // It is not an error if the reader has closed the pipe.
    let _ = writeln!(
        std::io::stdout(),
        "{}",
        crate::telemetry::visible_lines(&lines.join("\n"))
    );
    NodeError::of_all(found.obstacles).map_or(Ok(()), Err)
}

/// Adds all other obstacles of a start to the `conflicts` in its configuration.
pub(in crate::service) fn with_other_obstacles(
    conflicts: NodeError,
    loaded: &LoadedConfig,
) -> NodeError {
    let mut obstacles = rehearse(loaded).obstacles;
    // The address that a conflict concerns need not be free.
    obstacles.retain(|it| {
        !matches!(
            it,
            NodeError::Listen { .. } | NodeError::Raft(StartError::Listen { .. })
        )
    });
    if obstacles.is_empty() {
        return conflicts;
    }
    obstacles.insert(0, conflicts);
    NodeError::Obstacles(obstacles)
}

/// The obstacles are in the order in which a start would meet them.
fn rehearse(loaded: &LoadedConfig) -> Findings {
    sqlite_vfs::install();
    let settings = &loaded.settings;
    let dir = DataDir::new(&settings.node.data_dir);
    if let Err(held) = lock::require_unused(&dir) {
        let mut found = Preflight::run(loaded, Occasion::BesideNode, Arc::default());
        found.obstacles.insert(0, held.into());
        found.unchecked.push(
            "the checksums, whether the Raft log fits the state machine, the disk space for that \
             log, and the ports. A start checks them once the running node has stopped"
                .to_owned(),
        );
        return found;
    }
    let mut found = Preflight::run(loaded, Occasion::DryRun, Arc::default());
    let address = settings.http.listen;
    let listen = try_port(address).map(|source| NodeError::Listen { address, source });
    found
        .obstacles
        .splice(0..0, try_lock(&dir).into_iter().chain(listen));
    let (cluster, address) = (&settings.cluster, settings.cluster.peer_listen);
    if cluster.join || cluster.initial_members.len() > 1 {
        let listen = try_port(address).map(|source| StartError::Listen { address, source });
        found.obstacles.extend(listen.map(NodeError::from));
    }
    found
}

fn try_port(address: SocketAddr) -> Option<std::io::Error> {
    TcpListener::bind(address).err()
}

/// Fails if this user could create neither the data directory nor its lock file.
fn try_lock(dir: &DataDir) -> Option<NodeError> {
    let path = dir.lock();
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

fn steps(loaded: &LoadedConfig, plan: &StartPlan, found: &Findings) -> Vec<String> {
    let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
    let leftovers = plan.inventory.leftovers.iter();
    let mut steps: Vec<_> = leftovers
        .map(|it| format!("remove the leftover {}", name(it)))
        .collect();
    let renames = plan.renames.iter();
    steps.extend(renames.map(|(from, to)| format!("rename {} to {}", name(from), name(to))));
    if plan.takes_over_log() {
        steps.push("back up the Raft log, and take it over".to_owned());
    }
    let keys = found.keys.unwrap_or_default();
    let meanwhile = match loaded.settings.migration.mode {
        MigrationMode::Live => ", while it serves",
        MigrationMode::Offline => "",
    };
    steps.push(match (&plan.decision, &found.beginning) {
        (Decision::Migrate, _) => format!(
            "back up state-machine.redb, copy its {keys} keys to state-machine.db, and verify them{meanwhile}"
        ),
        (Decision::UpgradeRedb, _) => format!(
            "back up state-machine.redb, and convert its {keys} keys to the current format of redb, \
             not to SQLite; for SQLite, set {}",
            loaded.setting_for_sqlite()
        ),
        (Decision::FinishRetiring, _) => {
            "keep state-machine.redb as a backup, and open its copy state-machine.db".to_owned()
        }
        (Decision::OpenSqlite, _) => "open state-machine.db".to_owned(),
        (Decision::OpenRedb { .. }, _) => "open state-machine.redb".to_owned(),
        (_, Beginning::FromLog(_)) => "make the missing state machine again from the Raft log".to_owned(),
        (_, Beginning::Empty(signs)) if !signs.is_empty() => format!(
            "begin with an empty store, although there are signs of data: {}",
            missing_state::listed(signs)
        ),
        (Decision::Memory, _) => "keep the state machine in memory".to_owned(),
        _ => "begin with an empty store".to_owned(),
    });
    if matches!(plan.decision, Decision::Migrate | Decision::FinishRetiring) {
        let file = migration_options(loaded).config_file;
        steps.extend(file.map(|file| format!("record the migration in {}", file.display())));
    }
    steps.push(format!("serve on {}", loaded.settings.http.listen));
    steps
}
