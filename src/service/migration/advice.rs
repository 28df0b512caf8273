//! The advice of an error that ends a node or a live migration. While that is unfinished, the usual
//! advice may lose the writes since it began, or leave the node down.

use crate::config::sections::Sections;
use crate::config::settings::{Backend, MigrationMode};
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::planner::wording::damage;
use crate::os::exit::Exit;
use crate::raft::StartError;
use crate::service::error::NodeError;
use crate::service::preflight;
use crate::storage::StorageError;
use crate::telemetry::{Chain, events};

/// The message of an error after which the node serves on.
pub(super) fn for_failed_attempt(error: &NodeError) -> String {
    let text = Chain(error);
    match error {
        NodeError::Storage(StorageError::Behind(_)) => {
            format!("do not stop the node before `aspenctl export` has saved its data; {text}")
        }
        NodeError::Storage(full) if full.is_full() => format!(
            "{text}; {}, or restart the node, which finishes the migration in less space",
            full.exhausted().cure()
        ),
        _ if error.message_id() == events::SOURCE_DAMAGED => {
            format!(
                "read \"If the source is damaged\" in migrate/live-migration.md before you act; {text}"
            )
        }
        _ => text.to_string(),
    }
}

/// The message of an error that ends the node.
pub(in crate::service) fn for_ended_node(
    error: &NodeError,
    dir: &DataDir,
    settings: &Sections,
) -> String {
    let text = match error {
        NodeError::Migration(error) => damage::explain(error),
        NodeError::Raft(StartError::Log(error)) => {
            preflight::explain_log_error(error, &dir.raft_log())
        }
        NodeError::Storage(storage) if storage.damage().is_some() => {
            let state = match settings.cluster.storage_backend {
                Backend::Redb => dir.redb(),
                _ => dir.sqlite(),
            };
            damage::with_way_out(Chain(error).to_string(), &state, damage::RESTORE)
        }
        error => Chain(error).to_string(),
    };
    let is_live = settings.cluster.storage_backend == Backend::Sqlite
        && settings.migration.mode == MigrationMode::Live;
    match error.exit() {
        _ if !durable::exists(&dir.live_migration_unfinished()) => text,
        Exit::Data if text.contains(&*dir.redb().to_string_lossy()) => {
            damage::in_live_migration(&text)
        }
        Exit::Io if !is_live && !durable::exists(&dir.sqlite()) => format!(
            "{text}. To serve until then, with all writes: set storage_backend = \"sqlite\" and \
             migration.mode = \"live\", and start the node"
        ),
        _ => text,
    }
}
