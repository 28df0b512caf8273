//! The advice of an error that ends a node or a live migration. While that is unfinished, the usual
//! advice may lose the writes since it began, or leave the node down.

use crate::raft::StartError;
use crate::service::error::NodeError;
use crate::store::StorageError;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::{Backend, MigrationMode};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;
use aspen_base::telemetry::{Chain, events};
use aspen_migration::migration::detect::messages::corruption;
use aspen_migration::sqlite::OpenError;

/// The message of an error after which the node serves on.
pub(super) fn for_failed_attempt(error: &NodeError) -> String {
    let text = Chain(error);
    match error {
        NodeError::Storage(StorageError::Behind(_)) => {
            format!("do not stop the node before `aspenctl export` has saved its data; {text}")
        }
        NodeError::Storage(full) if full.is_full() => format!(
            "{text}; {}, or restart the node, which finishes the migration in less space",
            full.exhausted().remedy()
        ),
        _ if error.message_id() == events::SOURCE_DAMAGED => {
            format!(
                "read \"If the source is corrupt\" in migrate/live-migration.md before you act; {text}. \
                 To keep the new writes and every readable key, run `aspenctl repair --salvage`"
            )
        }
        _ => text.to_string(),
    }
}

/// The message of an error that ends the node.
pub(in crate::service) fn for_ended_node(
    error: &NodeError,
    dir: &DataDir,
    settings: &Settings,
) -> String {
    let text = match error {
        NodeError::Migration(error) => corruption::explain(error),
        NodeError::Raft(StartError::Log(_) | StartError::Identity { .. })
            if error.exit() == Exit::Data =>
        {
            corruption::with_next_step(&Chain(error).to_string(), &dir.raft_log())
        }
        NodeError::Storage(error) | NodeError::Raft(StartError::Storage(error)) => {
            explain_storage_error(error, dir, settings)
        }
        error => Chain(error).to_string(),
    };
    let is_live = settings.cluster.storage_backend == Backend::Sqlite
        && settings.migration.mode == MigrationMode::Live;
    match error.exit() {
        _ if !durable::exists(&dir.live_migration_unfinished()) => text,
        Exit::Io if !is_live && !durable::exists(&dir.sqlite()) => format!(
            "{text}. To serve until then, with all writes: set storage_backend = \"sqlite\" and \
             migration.mode = \"live\", and start the node"
        ),
        _ => text,
    }
}

fn explain_storage_error(error: &StorageError, dir: &DataDir, settings: &Settings) -> String {
    if let StorageError::Open(OpenError::Sqlite { path, .. }) = error
        && error.is_full()
    {
        // SQLite's own words for this are "disk I/O error", which suggests a broken disk.
        let shortage = error.exhausted();
        return format!(
            "Failed to open SQLite database {}: {shortage}. No data is lost; {}, and start the node again",
            path.display(),
            shortage.remedy()
        );
    }
    let finding = Chain(error).to_string();
    let named = match error {
        _ if error.exit() != Exit::Data => None,
        StorageError::Source(error) => corruption::corrupt_source(error),
        StorageError::Open(error) => corruption::corrupt_database(error),
        _ => None,
    };
    if let Some(path) = named.filter(|path| durable::exists(path)) {
        return corruption::with_next_step(&finding, path);
    }
    if error.corruption().is_none() {
        return finding;
    }
    let state = match settings.cluster.storage_backend {
        Backend::Redb => dir.redb(),
        _ => dir.sqlite(),
    };
    corruption::with_next_step(&finding, &state)
}
