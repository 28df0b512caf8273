//! The part of a node's record that says how far the node has come. It changes with each write, so it is a
//! file of its own, which is overwritten in place and never synced.
//!
//! The position is the highest log ID that is durable in the Raft log, where a vote counts as the entry 0 of
//! its candidate. It never goes down, because only a later leader truncates the log. The node notes it before
//! it acknowledges the entry or the vote. So data that is behind the position is an older copy. After a power
//! failure the file may be behind the data, which only makes it detect less.

use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{MAX_BYTES, MODE};
use crate::fs::durable::{self, system_files};
use crate::fs::names;
use crate::model::raft_metadata::LogId;

pub(super) const SUFFIX: &str = ".position";

/// The content of one file.
#[derive(Clone, Debug)]
pub struct RecordedPosition {
    pub file: PathBuf,
    /// See `places::directory_id`.
    directory: u64,
    /// All copies of a data directory have its incarnation. A restore or a join draws a new one.
    pub incarnation: u128,
    pub reached: LogId,
}

impl RecordedPosition {
    pub(super) fn beside(record: &Path) -> Option<Self> {
        let file = names::with_suffix(record, SUFFIX);
        let bytes = durable::read_regular_following_links(&file, MAX_BYTES).ok()?;
        let mut words = str::from_utf8(&bytes).ok()?.split_whitespace();
        let incarnation = u128::from_str_radix(words.next()?, 16).ok()?;
        let mut number = || words.next()?.parse().ok();
        Some(Self {
            directory: number()?,
            reached: LogId {
                term: number()?,
                node_id: number()?,
                index: number()?,
            },
            incarnation,
            file,
        })
    }
}

/// Whether `record` belongs to a node that runs on another directory than `directory`.
pub(super) fn is_held_by_other(record: &Path, directory: u64) -> bool {
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    RecordedPosition::beside(record).is_some_and(|position| {
        position.directory != directory && durable::open(&position.file).is_ok_and(is_locked)
    })
}

/// The file of a running node, which holds its lock.
#[derive(Debug)]
pub struct PositionFile {
    file: File,
    directory: u64,
    noted: Mutex<Option<LogId>>,
}

impl PositionFile {
    /// The former position stays until the first [`Self::note`].
    pub(super) fn open(record: &Path, directory: u64) -> Option<Self> {
        let path = names::with_suffix(record, SUFFIX);
        let file = durable::open_to_write(&path).ok().or_else(|| {
            system_files::write_file(&path, b"", MODE, None).ok()?;
            durable::open_to_write(&path).ok()
        })?;
        // Only nodes that share a place need the lock, and not every file system has locks.
        let _ = file.try_lock();
        Some(Self {
            file,
            directory,
            noted: Mutex::new(None),
        })
    }

    pub fn note(&self, incarnation: u128, reached: LogId) {
        let mut noted = self.noted.lock();
        if Some(reached) <= *noted {
            return;
        }
        *noted = Some(reached);
        let line = format!(
            "{incarnation:032x} {:020} {:020} {:020} {:020}\n",
            self.directory, reached.term, reached.node_id, reached.index
        );
        // A full or failing disk outside the data directory must not stop the node.
        let _ = self.file.write_all_at(line.as_bytes(), 0);
    }
}
