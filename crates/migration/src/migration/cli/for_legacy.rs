//! `--for-legacy`: checks whether the data can go back to the legacy release, and then runs the
//! conversion or its dry run.

use super::error::ToolError;
use crate::migration::convert::{Conversion, convert, convert_dry};
use crate::migration::history::Record;
use crate::migration::legacy::limits::LegacyLimit;
use crate::migration::legacy::rollback_to_legacy;
use crate::migration::progress::Control;
use crate::redb::build::legacy_snapshot;
use crate::rows::kind::FileKind;
use aspen_base::os::system_resources::memory;

/// Makes the state machine and the Raft log for the legacy release, unless this is a dry run. Also
/// returns the limits of that release which matter for this data.
pub(super) fn run(
    request: &Conversion<'_>,
    dry_run: bool,
    control: &Control<'_>,
) -> Result<(Record, Vec<LegacyLimit>), ToolError> {
    let found = rollback_to_legacy::inspect(request.source, request.target_kind, control)
        .map_err(|error| error.normalize(request.target, 0))?;
    let mut extra_bytes = 0;
    if request.target_kind != FileKind::Sqlite {
        // Format v2 leaves pages half empty, which takes at most twice the bytes of the pairs.
        let slack = 2 * found.snapshot_bytes;
        extra_bytes = space_for_snapshot(found.snapshot_bytes)? + slack;
    }
    let request = &Conversion {
        extra_bytes,
        ..*request
    };
    let record = if dry_run {
        convert_dry(request, control)?
    } else {
        let converted = convert(request, control)?;
        rollback_to_legacy::publish(converted, request.target, &found.log, control)?
    };
    Ok((record, found.limits))
}

/// The disk space that a legacy snapshot of `bytes` bytes takes in a redb file. Fails if the snapshot is
/// too large for redb or for this machine's memory.
fn space_for_snapshot(bytes: u64) -> Result<u64, ToolError> {
    /// An upper bound for the snapshot's key and the header of its page.
    const OVERHEAD_BYTES: u64 = 64;
    // redb puts the value into one page, whose size is a power of two, and holds that page in memory.
    let page = (bytes + OVERHEAD_BYTES).next_power_of_two();
    let too_large_for = |limit| Err(ToolError::SnapshotTooLarge { bytes, limit });
    if bytes > legacy_snapshot::MAX_BYTES {
        return too_large_for("redb");
    }
    // While the page is written, the encoded snapshot is in memory as well.
    if !memory::can_hold(page + bytes) {
        return too_large_for("this machine's memory");
    }
    // The file grows by doubling.
    Ok(2 * page)
}
