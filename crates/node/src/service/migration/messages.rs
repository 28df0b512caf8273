//! Logs the events of a migration, other than its progress.

use std::error::Error;
use std::path::{Path, PathBuf};

use aspen_base::config::rewrite::RewriteError;
use aspen_base::fs::names::DataDir;
use aspen_base::telemetry::{Chain, events, milliseconds};
use aspen_migration::migration::detect::messages::report;
use aspen_migration::migration::detect::plan::StartWarning;
use aspen_migration::migration::progress::{LogTakenOver, MigrationEvent, suggests_a_fault};
use aspen_migration::rows::read_error::Unsortable;

fn log_leftovers(paths: &[PathBuf], dir: &Path) {
    let names: Vec<_> = paths
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    tracing::info!(
        target: "aspen::migration",
        MESSAGE_ID = events::LEFTOVERS_REMOVED,
        ASPEN_DATA_DIR = %dir.display(),
        ASPEN_COUNT = paths.len(),
        "Removed {} partial files of an interrupted migration, or empty databases: {}",
        paths.len(),
        names.join(", ")
    );
}

/// Logs a warning of the plan, unless a step or the node itself reports the same.
pub(super) fn warn(warning: &StartWarning, dir: &DataDir) {
    let (event, path, count) = match warning {
        StartWarning::TornCommit(path) => (events::TORN_COMMIT, Some(path.display()), None),
        StartWarning::TtlsCleared(keys) => (events::TTLS_ENDED, None, Some(*keys)),
        StartWarning::LegacyNodeBootstraps => (events::LEGACY_NEVER_FORMED, None, None),
        StartWarning::LegacyNodeAwaitsCluster => (events::LEGACY_NEVER_REACHED, None, None),
        StartWarning::HadData(_) => (events::EMPTY_START, None, None),
        StartWarning::UnlistedMembers(_) => (events::MEMBERS_UNLISTED, None, None),
        StartWarning::CompanionsLeft(paths) => (events::COMPANIONS_LEFT, None, Some(paths.len())),
        StartWarning::WritesLost(_)
        | StartWarning::LogMissing
        | StartWarning::CorruptRows
        | StartWarning::LowSpace(_)
        | StartWarning::FailsWhileServing(_) => {
            return;
        }
    };
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = event,
        ASPEN_DATA_DIR = %dir.path().display(),
        ASPEN_SOURCE = path.map(tracing::field::display),
        ASPEN_COUNT = count,
        "{}",
        report::warning(warning, dir)
    );
}

fn warn_data_missing(config: &Path, dir: &Path) {
    let config = config.display();
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = events::DATA_MISSING,
        ASPEN_DATA_DIR = %dir.display(),
        ASPEN_CONFIG = %config,
        "The data directory is empty, though {config} records that data was migrated into it: is its \
         disk mounted?"
    );
}

/// Logs an event that does not affect the progress. `dir` is the data directory.
pub(super) fn log(event: &MigrationEvent<'_>, dir: &Path) {
    match event {
        MigrationEvent::LeftoversRemoved(paths) => log_leftovers(paths, dir),
        MigrationEvent::BackedUp { source, backup } => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::MIGRATION_BACKUP,
            ASPEN_SOURCE = %source.display(),
            ASPEN_BACKUP = %backup.display(),
            ASPEN_BYTES = aspen_base::fs::durable::metadata(backup).map_or(0, |metadata| metadata.len()),
            "The original {} is kept as {}",
            source.file_name().unwrap_or_default().display(),
            backup.file_name().unwrap_or_default().display()
        ),
        MigrationEvent::StaysShared { database, error } => warn_stays_shared(database, *error),
        MigrationEvent::Renamed { from, to } => log_renamed(from, to),
        MigrationEvent::WritesLost { cause } => warn_writes_lost(cause, dir),
        MigrationEvent::LogTakenOver(done) => log_takeover(done),
        MigrationEvent::ReadInKeyOrder { source, why } => log_read_in_key_order(source, why),
        MigrationEvent::BookkeepingRebuilt(path) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::SOURCE_REBUILT,
            ASPEN_SOURCE = %path.display(),
            "{} has a corrupt allocator state, which was rebuilt in memory; every row passes its checksum",
            path.display()
        ),
        MigrationEvent::NotRetired { source, error } => warn_not_retired(source, *error),
        MigrationEvent::HistoryFailed(error) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::RECORD_NOT_WRITTEN,
            ASPEN_DATA_DIR = %dir.display(),
            "The history of migrations was not written: {}",
            Chain(*error)
        ),
        MigrationEvent::RecordFailed(error) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::RECORD_NOT_WRITTEN,
            ASPEN_DATA_DIR = %dir.display(),
            "{}",
            Chain(*error)
        ),
        MigrationEvent::BackupsRemoved(paths) => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::BACKUPS_REMOVED,
            ASPEN_DATA_DIR = %dir.display(),
            ASPEN_COUNT = paths.len(),
            "Removed {} old backups (migration.keep_backups)",
            paths.len()
        ),
        MigrationEvent::PruneFailed(error) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::BACKUPS_NOT_REMOVED,
            ASPEN_DATA_DIR = %dir.display(),
            "The removal of old backups failed: {}",
            Chain(*error)
        ),
        MigrationEvent::DataMissing(config) => warn_data_missing(config, dir),
        MigrationEvent::ConfigRewritten(path) => tracing::info!(
            target: "aspen::migration",
            MESSAGE_ID = events::CONFIG_REWRITTEN,
            ASPEN_CONFIG = %path.display(),
            "{} now says storage_backend = \"sqlite\" and records the migration",
            path.display()
        ),
        MigrationEvent::ConfigFailed(error) => tracing::warn!(
            target: "aspen::migration",
            MESSAGE_ID = events::CONFIG_NOT_REWRITTEN,
            ASPEN_CONFIG = %error.path.display(),
            // The TOML comes last, so that the operator copies nothing else with it.
            "{}. Replace its setting of the backend, by hand or in the tool that manages it, with: {}",
            Chain(*error), error.by_hand
        ),
        MigrationEvent::ConfigLacksRecord(error) => log_config_lacks_record(error),
        _ => {}
    }
}

fn log_renamed(from: &Path, to: &Path) {
    let (from, to) = (from.display(), to.display());
    tracing::info!(
        target: "aspen::migration",
        MESSAGE_ID = events::LEGACY_FILE_RENAMED,
        ASPEN_SOURCE = %from,
        ASPEN_TARGET = %to,
        "Renamed {from} to {to}"
    );
}

fn warn_writes_lost(cause: &str, dir: &Path) {
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = events::LEGACY_WRITES_LOST,
        ASPEN_DATA_DIR = %dir.display(),
        "This node serves the rows that the legacy node had last, but {cause}"
    );
}

fn log_config_lacks_record(error: &RewriteError) {
    let config = error.path.display();
    tracing::info!(
        target: "aspen::migration",
        MESSAGE_ID = events::CONFIG_NOT_REWRITTEN,
        ASPEN_CONFIG = %config,
        "{config} has the right backend, and stays without a note of the migration: {}",
        Chain(&error.failure)
    );
}

fn log_read_in_key_order(source: &Path, reason: &Unsortable) {
    if suggests_a_fault(reason) {
        return warn_sorting_failed(source, reason);
    }
    let (source, reason) = (source.display(), Chain(reason));
    tracing::info!(
        target: "aspen::migration",
        ASPEN_SOURCE = %source,
        "{source} is larger than memory and is read in key order, which takes longer: {reason}"
    );
}

fn warn_sorting_failed(source: &Path, reason: &Unsortable) {
    let (source, reason) = (source.display(), Chain(reason));
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = events::SORTING_FAILED,
        ASPEN_SOURCE = %source,
        "{source} is read in key order instead, which takes longer: {reason}"
    );
}

fn warn_not_retired(source: &Path, error: &(dyn Error + 'static)) {
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = events::SOURCE_NOT_RETIRED,
        ASPEN_SOURCE = %source.display(),
        "The data is migrated and in use, but {} cannot be taken out of the way. Each start tries \
         again; make sure that this user may rename the file: {}",
        source.display(),
        Chain(error)
    );
}

fn warn_stays_shared(database: &Path, error: &(dyn Error + 'static)) {
    tracing::warn!(
        target: "aspen::migration",
        MESSAGE_ID = events::DATABASE_SHARED,
        ASPEN_PATH = %database.display(),
        "{} has another hard link, so the node's writes also change that copy. The node cannot make \
         its own copy of the file: {}",
        database.display(),
        Chain(error)
    );
}

fn log_takeover(done: &LogTakenOver) {
    let milliseconds = milliseconds(done.took);
    tracing::info!(
        target: "aspen::migration",
        MESSAGE_ID = events::RAFT_LOG_TAKEN_OVER,
        ASPEN_SOURCE = %done.path.display(),
        ASPEN_BACKUP = %done.backup.display(),
        ASPEN_FORMAT_FROM = 2_u8,
        ASPEN_FORMAT_TO = 3_u8,
        ASPEN_ENTRIES = done.entries,
        ASPEN_DURATION_MS = milliseconds,
        "Converted {} entries of the Raft log from redb format v2 to v3 in {milliseconds} ms; the backup is {}",
        done.entries,
        done.backup.display()
    );
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use aspen_base::telemetry::testing::text_of;

    /// Regression test: a corrupt file for sorting was logged like a lack of space, at `info`.
    #[test]
    fn corruption_of_sorted_rows_is_a_warning_and_a_lack_of_space_is_not() {
        for (reason, level) in [
            (Unsortable::Io(io::Error::other("different bytes")), " WARN"),
            (Unsortable::Different, " WARN"),
            (Unsortable::Io(io::ErrorKind::StorageFull.into()), " INFO"),
            (Unsortable::NoRoom(1), " INFO"),
        ] {
            let source = Path::new("/data/state-machine.redb");
            let event = MigrationEvent::ReadInKeyOrder {
                source,
                why: &reason,
            };
            let lines = text_of("info", || log(&event, Path::new("/data")));
            assert!(lines[0].starts_with(level), "{lines:?}");
        }
    }
}
