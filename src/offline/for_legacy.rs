//! `--for-legacy`: the checks that the conversion shares with its dry run, and then either of them.

use super::error::ToolError;
use crate::format::Kind;
use crate::migration::MigrationError;
use crate::migration::convert::{Conversion, convert, survey};
use crate::migration::history::Record;
use crate::migration::legacy::rollback_to_legacy::{self, CheckedLog};
use crate::migration::progress::Control;
use crate::os::system_resources::memory;
use crate::statefile::reader::{FileRole, Source};
use crate::statefile::writer::legacy_snapshot;

/// Makes the state machine and the Raft log for the legacy release, unless this is a dry run.
pub(super) fn run(
    request: &Conversion<'_>,
    dry_run: bool,
    control: &Control<'_>,
) -> Result<Record, ToolError> {
    let (log, snapshot_bytes) =
        inspect(request, control).map_err(|error| error.normalize(request.target, 0))?;
    // Format v2 leaves pages half empty, which takes at most twice the bytes of the pairs.
    let slack = 2 * snapshot_bytes.unwrap_or(0);
    let request = &Conversion {
        extra_bytes: snapshot_bytes.map_or(Ok(0), space_for_snapshot)? + slack,
        ..*request
    };
    if dry_run {
        return Ok(survey(request, control)?);
    }
    let converted = convert(request, control)?;
    rollback_to_legacy::publish(converted, request.target, &log, control).map_err(ToolError::from)
}

/// Checks the source's log, and measures the snapshot if the target needs one.
fn inspect(
    request: &Conversion<'_>,
    control: &Control<'_>,
) -> Result<(CheckedLog, Option<u64>), MigrationError> {
    let mut source = Source::open(request.source, control.stop.clone())?;
    let log = CheckedLog::beside(request.source, source.metadata()?.last_applied, control)?;
    if request.target_kind == Kind::Sqlite {
        return Ok((log, None));
    }
    source.check_integrity(FileRole::StateMachine)?;
    Ok((log, Some(legacy_snapshot::measure(&source)?)))
}

/// The disk space that a snapshot of `bytes` takes. Fails if it cannot be written.
fn space_for_snapshot(bytes: u64) -> Result<u64, ToolError> {
    /// More than the snapshot's key and the header of its page take.
    const OVERHEAD_BYTES: u64 = 64;
    // redb puts the value into one page, whose size is a power of two, and holds that in memory.
    let page = (bytes + OVERHEAD_BYTES).next_power_of_two();
    let too_large_for = |limit| Err(ToolError::SnapshotTooLarge { bytes, limit });
    if bytes > legacy_snapshot::MAX_BYTES {
        return too_large_for("redb");
    }
    // While it is written, the encoded value is in memory as well.
    if !memory::can_hold(page + bytes) {
        return too_large_for("this machine's memory");
    }
    // The file grows by doubling.
    Ok(2 * page)
}
