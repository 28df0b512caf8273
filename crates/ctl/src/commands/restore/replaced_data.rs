//! What a restore replaces, as far as the files in the data directory tell.

use std::path::Path;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::CtlError;
use aspen_base::fs::durable;
use aspen_base::fs::names::{DataDir, SET_ASIDE};
use aspen_base::model::rfc3339;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::detect::raft_log::stored_log::StoredLog;
use aspen_migration::migration::detect::summary::stored_identity;
use aspen_migration::redb::tables::FileRole;
use aspen_migration::rows::metadata::Metadata;
use aspen_node::raft::Predecessors;

/// The predecessors of a cluster that is restored from `backup` in the place of `dir`. Fails if nothing
/// tells to which index that cluster can safely skip ahead.
pub(crate) fn predecessors(dir: &DataDir, backup: &Path) -> Result<Predecessors, CtlError> {
    let mut found = of_files_in(dir);
    // This restore, or an interrupted one, may have moved the data already.
    for name in durable::list(dir.path()).unwrap_or_default() {
        if name.to_string_lossy().starts_with(SET_ASIDE) {
            found.add(of_files_in(&DataDir::new(dir.path().join(name))));
        }
    }
    let backup = metadata_of(backup).unwrap_or_default();
    found.backup_of = backup.cluster_id().map(str::to_owned);
    if backup
        .last_applied
        .is_some_and(|last| last.index > found.index)
    {
        require_clock_after(&backup)?;
    }
    Ok(found)
}

/// Skips the files that cannot be read: corruption is a reason for a restore.
fn of_files_in(dir: &DataDir) -> Predecessors {
    let log = StoredLog::peek(&dir.raft_log()).ok();
    let state = metadata_of(&dir.sqlite()).or_else(|| metadata_of(&dir.redb()));
    let state = state.unwrap_or_default();
    let earlier = log.as_ref().map(|log| Predecessors::among(&log.records));
    let mut found = earlier.unwrap_or_default();
    let identity = stored_identity(dir).map(|identity| identity.cluster_id);
    found.clusters.extend(identity.or(state.cluster));
    let positions = [log.and_then(|log| log.last), state.last_applied];
    for position in positions.into_iter().flatten() {
        found.note_index(position.index);
    }
    found
}

fn metadata_of(state: &Path) -> Option<Metadata> {
    let source = Source::peek(state, FileRole::StateMachine).ok()?;
    source.metadata_without_ttls().ok()
}

/// The backup may have been restored before, and only the clock leads beyond the index of that cluster.
fn require_clock_after(backup: &Metadata) -> Result<(), CtlError> {
    let now = OffsetDateTime::now_utc();
    let made_at = backup.backup.as_ref().map(|it| &it.made_at);
    match made_at.filter(|at| OffsetDateTime::parse(at, &Rfc3339).is_ok_and(|at| at > now)) {
        None => Ok(()),
        Some(made_at) => Err(CtlError::Transient(format!(
            "this machine's clock says {}, but the backup was made at {made_at}. With a clock that is \
             behind, the restored cluster could repeat fencing tokens. Nothing was restored. Set the \
             clock, and run the command again",
            rfc3339(now)
        ))),
    }
}
