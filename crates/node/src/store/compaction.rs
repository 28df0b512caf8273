//! The part of a compaction that the backends share. A live migration and a repair catch up in the
//! same way.
//!
//! 1. The backend copies its live data into a new file, while it serves.
//! 2. The copy catches up: it gets the entries that were applied meanwhile, from the Raft log.
//! 3. The backend stops applying, lets the copy catch up a last time, and syncs it.
//! 4. One rename replaces the file. Both files hold the same state, so a crash is safe at any point.
//!    The next start removes whichever has the temporary name.
//!
//! A compaction makes a copy because `VACUUM` would block writes, redb's `compact` would block reads too, and
//! `auto_vacuum` cannot be switched on in an existing file.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use super::apply::MetadataChange;
use super::{Applied, StorageError};
use aspen_base::model::entry::{Entry, Payload};
use aspen_base::model::raft_metadata::LogId;

/// Bytes of entries in one transaction of the copy.
const BATCH_BYTES: u64 = 4 << 20;
/// Step 2 ends once a round had no more than this many bytes to apply. About as much is then left for
/// step 3, which blocks writes for some milliseconds.
const SHORT_ROUND_BYTES: usize = 256 << 10;
/// Step 2 ends after this many rounds in any case: clients may write as fast as the copy applies.
const MAX_ROUNDS: usize = 8;

/// The metadata records that change with a batch of entries.
pub(crate) type ChangedRecords = [(&'static str, Vec<u8>)];

/// Reads a range of entries from the Raft log, up to about the given number of bytes. The error is the
/// reason, as text for a message.
pub(crate) type ReadLog<'a> = &'a dyn Fn(Range<u64>, u64) -> Result<Vec<Entry>, String>;

/// Brings a copy of the state machine up to date by replaying entries from the Raft log.
pub(crate) struct Replayer<'a> {
    /// What the copy has applied.
    pub(crate) applied: Applied,
    /// Reads the Raft log. The caller must keep the log from being purged meanwhile.
    pub(crate) log: ReadLog<'a>,
    pub(crate) stop: &'a AtomicBool,
}

impl Replayer<'_> {
    /// Step 2: repeats `round` until the copy is nearly up to date. Each `round` catches up with the
    /// state machine, and returns how many bytes it has applied.
    pub(super) fn approach(
        &mut self,
        mut round: impl FnMut(&mut Self) -> Result<usize, StorageError>,
    ) -> Result<(), StorageError> {
        for _ in 0..MAX_ROUNDS {
            if round(self)? <= SHORT_ROUND_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Passes the entries that the copy lacks, up to `last`, to `apply` in batches. Returns the bytes of
    /// their keys and values.
    pub(crate) fn catch_up(
        &mut self,
        last: Option<LogId>,
        mut apply: impl FnMut(&[Entry], &ChangedRecords) -> Result<(), StorageError>,
    ) -> Result<usize, StorageError> {
        let next_after = |last: Option<LogId>| last.map_or(0, |last| last.index + 1);
        let mut bytes = 0;
        while self.applied.last_applied != last {
            if self.stop.load(Ordering::Relaxed) {
                return Err(StorageError::Closed);
            }
            let next = next_after(self.applied.last_applied);
            let entries = (self.log)(next..next_after(last), BATCH_BYTES);
            let entries = entries.map_err(StorageError::Behind)?;
            let change = MetadataChange::of(&entries, &self.applied);
            let follows = entries
                .first()
                .is_some_and(|first| first.log_id.index == next);
            let Some(change) = change.filter(|_| follows) else {
                let reason = "the node has received a snapshot meanwhile";
                return Err(StorageError::Behind(reason.to_owned()));
            };
            apply(&entries, &change.records()?)?;
            change.update(&mut self.applied);
            for entry in &entries {
                if let Payload::Normal(request) = &entry.payload {
                    bytes += request.bytes();
                }
            }
        }
        Ok(bytes)
    }
}
