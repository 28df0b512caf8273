//! Accounts for disk space: decides whether a write may enter the Raft log, and how large the node's
//! files may grow.
//!
//! Once an entry is in the log, it has to be applied, and the node must still be able to checkpoint, stop
//! and start. So space is kept in reserve. All amounts derive from the volume's *unit*, which is 4 to 32
//! MiB, depending on the size of the volume (`fs::reserve::unit`).
//!
//! - *The reserve* is one unit, plus what the node's files can still grow by without new data (see
//!   `Measurement::of`). With less free space the disk is full: writes that add data are refused.
//! - Deletes may use the reserve, except for the *floor*: a quarter of a unit, kept for a stop and a
//!   start.
//! - So may the renewal of a TTL, except for half a unit more. Otherwise one application that fills the disk
//!   would make the keys of all others expire.
//! - The next backup comes after the reserve, and the Raft log keeps only what is left (`log_budget`).
//! - Every write *claims* the most space that it can take, until a measurement includes its effect. So
//!   neither a burst of writes nor a large value can fill the disk between two measurements.
//!
//! A query for free space blocks if the file system hangs. So a background thread repeats the
//! measurement, and the checks before a write use its last result.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use indicatif::DecimalBytes;
use parking_lot::Mutex;

use super::StorageError;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::reserve::{MIN_UNIT_BYTES, unit, volume};
use aspen_base::model::entry::{Change, Entry, Payload, Request};
use aspen_base::os::threads::{self, NoThread};
use aspen_migration::sqlite::PAGE_BYTES;

/// The space that is kept for a stop and a start, on the smallest volume.
pub const MIN_FLOOR_BYTES: u64 = MIN_UNIT_BYTES / 4;
/// How often the space is measured.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many halves of a unit a write that sets keys must leave for deletes.
const HALVES_LEFT_BY_DATA: u64 = 2;
const HALVES_LEFT_BY_RENEWAL: u64 = 1;
/// The log's file takes up to this many times the size of the entries that it keeps.
const LOG_OVERHEAD: u64 = 3;
/// However large the backup, the log keeps so much that a member which lags a little needs no snapshot.
const MIN_LOG_BYTES: u64 = 16 << 20;

/// Too little space to accept a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk is nearly full: {} has {} free, and writes need {}. No data is lost, and writes resume \
     once you free some space (df -h)",
    dir.display(),
    DecimalBytes(*free),
    DecimalBytes(*needed)
)]
pub(crate) struct NoSpace {
    /// The data directory.
    pub dir: PathBuf,
    /// Bytes free.
    pub free: u64,
    /// Bytes that must stay free.
    pub(crate) needed: u64,
}

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Free {
    /// Free for users other than root.
    pub free: u64,
    /// What must stay free: with less, writes that add data are refused.
    pub(crate) reserved: u64,
    /// The total size.
    pub(crate) size: u64,
}

/// How a state machine uses its pages, as of its last commit. All fields are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pages {
    /// All pages. A checkpoint makes the file this long.
    pub(super) all: u64,
    /// The pages that hold nothing, and are used before the file grows.
    pub(super) unused: u64,
    /// The pages in the write-ahead log.
    pub(super) in_wal: u64,
    /// The most that the entries in the write buffer will take.
    pub(super) buffered: u64,
    /// Set only for redb, which writes each changed page to a new place in its file: by how much the
    /// deletes since the last other write have grown the file. Later deletes reuse those pages.
    pub(super) spare: Option<u64>,
}

/// Reads the current [`Pages`], without access to the disk.
pub(crate) type PageGauge = Box<dyn Fn() -> Pages + Send>;

/// The most disk space that a write can take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpaceRequest {
    pub(crate) bytes: u64,
    /// Whether the write sets a key. A write that only deletes may use the reserve.
    pub(crate) adds: bool,
    /// Whether the write only renews TTLs, and so may use a part of the reserve although it sets keys.
    pub(crate) is_renewal: bool,
}

impl SpaceRequest {
    pub(crate) fn bytes_of(entry: &Entry) -> u64 {
        match &entry.payload {
            Payload::Normal(request) => Self::of(request).bytes,
            Payload::Blank | Payload::Membership(_) => 0,
        }
    }

    pub(crate) fn of(request: &Request) -> Self {
        let (set, deleted) = keys(request, |once| keys(&once.change, |never| match *never {}));
        // The request's bytes count four times: twice for the Raft log, whose pages may be twice as large
        // as the entry, and twice for the state machine. Each key also changes a page of the table and a
        // page of the index.
        let pages = 2 * (set + deleted) as u64;
        Self {
            bytes: 4 * request.bytes() as u64 + pages * u64::from(PAGE_BYTES),
            adds: set > 0,
            is_renewal: false,
        }
    }

    /// For a follower, which cannot tell a renewal before it has applied the earlier entries.
    pub(crate) fn of_replicated(request: &Request) -> Self {
        Self {
            is_renewal: request.transaction().is_some_and(|it| it.sets_only_ttls()),
            ..Self::of(request)
        }
    }

    /// How many halves of a unit the write must leave for deletes.
    fn halves_left(self) -> u64 {
        match (self.adds, self.is_renewal) {
            (false, _) => 0,
            (true, true) => HALVES_LEFT_BY_RENEWAL,
            (true, false) => HALVES_LEFT_BY_DATA,
        }
    }
}

/// How many keys a write may change.
pub(crate) fn key_count(request: &Request) -> usize {
    let (set, deleted) = keys(request, |once| keys(&once.change, |never| match *never {}));
    set + deleted
}

/// How many keys a change sets, and how many it deletes. `of_wrapped` counts the keys of the change
/// inside an idempotent request.
fn keys<O>(change: &Change<O>, of_wrapped: impl FnOnce(&O) -> (usize, usize)) -> (usize, usize) {
    match change {
        Change::Set { .. } | Change::CompareAndSet { .. } => (1, 0),
        Change::SetMulti { pairs } => (pairs.len(), 0),
        Change::Delete { .. } => (0, 1),
        Change::Batch { set, delete } => (set.len(), delete.len()),
        Change::Transaction(it) => (it.set.len(), it.delete.len()),
        Change::Expire { keys } => (0, keys.len()),
        Change::Idempotent(wrapped) => of_wrapped(wrapped),
        Change::Name { .. } | Change::Level { .. } => (0, 0),
    }
}

/// Why a write gets no space now.
#[derive(Debug)]
pub(crate) enum SpaceShortage {
    /// The write will not fit until an operator frees space.
    Full(NoSpace),
    /// Other writes have claimed the space. The write may fit once they are applied and measured.
    Claimed(NoSpace),
    /// The write fits once a checkpoint has emptied SQLite's write-ahead log.
    InWal(NoSpace),
}

/// Space that is reserved for writes in progress. Drop the claim once the writes are applied.
pub(crate) struct Claim<'a> {
    space: &'a SpaceAccount,
    bytes: u64,
    /// How many of the requested writes the claim covers, counted from the first.
    pub(crate) writes: usize,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut ledger = self.space.ledger.lock();
        ledger.claimed -= self.bytes;
        ledger.unmeasured += self.bytes;
    }
}

/// The volume and the node's files at one moment.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    space: Free,
    /// The bytes that new writes can take while the node can still checkpoint, stop and start.
    room: u64,
    in_wal: u64,
    buffered: u64,
    /// The most bytes of entries that the Raft log should keep.
    for_log: u64,
}

impl Measurement {
    fn take(dir: &DataDir, pages: Pages) -> Option<Self> {
        let metadata = |path: &Path| durable::metadata(path).ok();
        let length = |path: &Path| metadata(path).map_or(0, |metadata| metadata.len());
        let allocated = |path: &Path| metadata(path).map_or(0, |it| it.blocks() * 512);
        let (database, log) = (dir.sqlite(), dir.raft_log());
        let [wal, ..] = names::sqlite_companions(&database);
        let files = Files {
            database: length(&database),
            wal: length(&wal),
            log: allocated(&log),
            copy: allocated(&dir.copy_path()),
            log_wal: length(&names::raft_log_wal(&log)),
        };
        let (free, size) = volume(dir.path())?;
        Some(Self::of(free, size, files, pages))
    }

    /// Computes the reserve and the room for new writes. Without new data, the files can still grow:
    ///
    /// - SQLite's write-ahead log grows up to one unit, at which a checkpoint begins. redb has no such
    ///   log, but needs new pages for two batches of deletes before it reuses the pages of the first
    ///   batch.
    /// - The database grows by what that checkpoint adds, less the pages that it can reuse.
    /// - The Raft log grows by the content of its own write-ahead log.
    fn of(free: u64, size: u64, files: Files, pages: Pages) -> Self {
        let unit = unit(size);
        let pending = pages.all.saturating_sub(files.database);
        let (scratch, scratch_limit) = match pages.spare {
            None => (files.wal, unit),
            Some(spare) => (spare, unit.max(3 * MIN_UNIT_BYTES)),
        };
        let growth = scratch_limit.saturating_sub(scratch)
            + pending.max(unit.saturating_sub(pages.unused))
            + files.log_wal;
        let usable = free + scratch.saturating_sub(pages.in_wal);
        let reserved = unit + growth;
        let live = pages.all.saturating_sub(pages.unused);
        Self {
            space: Free {
                free,
                reserved,
                size,
            },
            room: usable.saturating_sub(pending + files.log_wal + floor(size)),
            in_wal: pages.in_wal,
            buffered: pages.buffered,
            for_log: log_budget(free + files.copy, files.log, reserved, live),
        }
    }

    fn is_full(&self) -> bool {
        self.space.free < self.space.reserved
    }

    /// Whether a follower has room for a write, after earlier writes have `taken` so many bytes.
    fn admits_replicated(&self, halves_left: u64, taken: u64) -> bool {
        taken + self.bytes_of(halves_left) < self.room
    }

    fn bytes_of(&self, halves: u64) -> u64 {
        halves * unit(self.space.size) / 2
    }
}

/// The free space that a backup needs for so many `copies` of the `live` data. Twice the reserve stays free,
/// because a member with less would no longer take over as leader.
pub fn needed_for_backup(live: u64, copies: u64, reserved: u64) -> u64 {
    copies * live + 2 * reserved
}

/// The most bytes of entries that the Raft log should keep, if its file takes `log` bytes now: what the
/// reserve and the next backup leave, and no more than a quarter of the free space or of the file.
///
/// A backup to this disk needs two copies, and a backup to another disk needs one. The node cannot know which
/// is next, so it leaves room for the larger one that would fit without the log.
fn log_budget(free: u64, log: u64, reserved: u64, live: u64) -> u64 {
    let left_by = |copies| (free + log).checked_sub(needed_for_backup(live, copies, reserved));
    let left = left_by(2).or(left_by(1)).unwrap_or(u64::MAX);
    (free.max(log) / 4).min(MIN_LOG_BYTES.max(left / LOG_OVERHEAD))
}

/// The sizes of the node's files.
#[derive(Clone, Copy, Default)]
struct Files {
    database: u64,
    wal: u64,
    log: u64,
    log_wal: u64,
    /// The temporary copy of the state machine, whose space is about to be free again.
    copy: u64,
}

/// The latest measurement, and the claimed bytes that it does not include yet.
#[derive(Debug, Default)]
struct Ledger {
    /// `None` if the file system cannot be queried or does not know its size. Every write is then
    /// allowed: on a broken file system, the write itself fails with a more precise error.
    latest: Option<Measurement>,
    /// The bytes claimed by writes in progress.
    claimed: u64,
    /// The bytes claimed by writes that have finished since the latest measurement began.
    unmeasured: u64,
}

impl Ledger {
    /// The bytes that finished writes may still take from the measured room.
    fn outstanding(&self) -> u64 {
        self.unmeasured + self.latest.map_or(0, |now| now.buffered)
    }
}

/// Tracks the free space of a data directory's file system, and the claims of writes on that space.
#[derive(Debug)]
pub(crate) struct SpaceAccount {
    dir: DataDir,
    ledger: Mutex<Ledger>,
    /// Each backup that is being made or sent holds a clone.
    backups: Arc<()>,
}

impl SpaceAccount {
    /// Measures the free space of `dir` at once, and then on a thread ten times a second, until the
    /// returned value is dropped. `pages` reports the state machine's pages.
    pub(crate) fn watch_with(dir: &Path, pages: PageGauge) -> Result<Arc<Self>, NoThread> {
        let space = Arc::new(Self {
            dir: DataDir::new(dir),
            ledger: Mutex::default(),
            backups: Arc::default(),
        });
        space.measure(&pages);
        let watched = Arc::downgrade(&space);
        threads::start("space", move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                match watched.upgrade() {
                    Some(space) => space.measure(&pages),
                    None => return,
                }
            }
        })?;
        Ok(space)
    }

    fn measure(&self, pages: &PageGauge) {
        let ended = self.ledger.lock().unmeasured;
        let mut latest = Measurement::take(&self.dir, pages());
        let mut ledger = self.ledger.lock();
        if Arc::strong_count(&self.backups) > 1
            && let (Some(now), Some(before)) = (&mut latest, ledger.latest)
        {
            now.for_log = before.for_log;
        }
        ledger.latest = latest;
        ledger.unmeasured -= ended;
    }

    /// Checks whether writes that add data may enter the Raft log.
    ///
    /// # Errors
    /// When the file system has less than its reserve free.
    pub(crate) fn check(&self) -> Result<(), NoSpace> {
        match self.ledger.lock().latest {
            Some(now) if now.is_full() => Err(self.no_space(&now, now.space.reserved)),
            _ => Ok(()),
        }
    }

    /// Whether a part of the reserve is left for deletes. Another program may have taken all of it.
    pub(crate) fn takes_deletes(&self) -> bool {
        let latest = self.ledger.lock().latest;
        latest.is_none_or(|now| now.room > 0 && now.space.free > floor(now.space.size))
    }

    /// Whether a renewal of a usual size would fit.
    pub(crate) fn takes_renewals(&self) -> bool {
        let latest = self.ledger.lock().latest;
        latest.is_none_or(|now| now.admits_replicated(HALVES_LEFT_BY_RENEWAL, MIN_FLOOR_BYTES / 4))
    }

    /// Until the result is dropped, a backup uses the room that was left for it, and the log need not leave more.
    pub(crate) fn begin_backup(&self) -> Arc<()> {
        Arc::clone(&self.backups)
    }

    fn no_space(&self, now: &Measurement, needed: u64) -> NoSpace {
        NoSpace {
            dir: self.dir().to_owned(),
            free: now.space.free,
            needed,
        }
    }

    /// Claims space for as many of the writes as fit, in their order. Fails if the first write does not
    /// fit.
    pub(crate) fn claim(
        &self,
        space_requests: &[SpaceRequest],
    ) -> Result<Claim<'_>, SpaceShortage> {
        let mut ledger = self.ledger.lock();
        let (mut bytes, mut writes) = (0, 0);
        for space_request in space_requests {
            let taken = ledger.claimed + ledger.outstanding() + bytes;
            match ledger
                .latest
                .and_then(|now| self.shortage(&now, *space_request, taken))
            {
                None => (bytes, writes) = (bytes + space_request.bytes, writes + 1),
                Some(shortage) if writes == 0 => return Err(shortage),
                Some(_) => break,
            }
        }
        ledger.claimed += bytes;
        Ok(Claim {
            space: self,
            bytes,
            writes,
        })
    }

    fn shortage(
        &self,
        now: &Measurement,
        space_request: SpaceRequest,
        taken: u64,
    ) -> Option<SpaceShortage> {
        if space_request.adds && !space_request.is_renewal && now.is_full() {
            return Some(SpaceShortage::Full(self.no_space(now, now.space.reserved)));
        }
        let needed = space_request.bytes + now.bytes_of(space_request.halves_left());
        let missing = (taken + needed).checked_sub(now.room)?;
        let full = self.no_space(now, now.space.free + missing);
        Some(match needed {
            needed if needed < now.room => SpaceShortage::Claimed(full),
            needed if needed < now.room + now.in_wal => SpaceShortage::InWal(full),
            _ => SpaceShortage::Full(full),
        })
    }

    /// Whether a follower may accept these replicated writes, given the `unapplied` bytes that it has
    /// accepted before. The size of the new writes is not counted: the leader has already accepted them,
    /// so a large write must not be refused forever.
    pub(crate) fn admits_replicated(
        &self,
        space_requests: &[SpaceRequest],
        unapplied: u64,
    ) -> bool {
        let ledger = self.ledger.lock();
        let halves_left = space_requests.iter().map(|it| it.halves_left()).max();
        let taken = ledger.outstanding() + unapplied;
        ledger
            .latest
            .is_none_or(|now| now.admits_replicated(halves_left.unwrap_or(0), taken))
    }

    /// Whether a follower accepts writes that add data, once its earlier writes are applied. That needs
    /// less space than [`Self::check`], so that a follower does not stop before its leader does.
    pub(crate) fn takes_replicated_writes(&self) -> bool {
        let latest = self.ledger.lock().latest;
        latest.is_none_or(|now| now.admits_replicated(HALVES_LEFT_BY_DATA, 0))
    }

    /// Counts the `bytes` of writes that a follower has applied as used, until a measurement includes
    /// them.
    pub(crate) fn count_until_measured(&self, bytes: u64) {
        self.ledger.lock().unmeasured += bytes;
    }

    /// See [`log_budget`].
    pub(crate) fn most_for_log(&self) -> u64 {
        let latest = self.ledger.lock().latest;
        latest.map_or(u64::MAX, |now| now.for_log)
    }

    /// The data directory.
    #[must_use]
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Whether at least twice the reserve is free; also true if the free space is unknown. A node
    /// needs this margin to take over as leader. With less, it would soon have to refuse writes.
    #[must_use]
    pub(crate) fn is_ample(&self) -> bool {
        self.free()
            .is_none_or(|space| space.free >= 2 * space.reserved)
    }

    /// The result of the last query; `None` if the query failed, or the file system does not know
    /// its size.
    #[must_use]
    pub(crate) fn free(&self) -> Option<Free> {
        self.ledger.lock().latest.map(|now| now.space)
    }
}

/// The space that a stop and a start need on a volume of `size` bytes, with a margin.
fn floor(size: u64) -> u64 {
    unit(size) / 4
}

/// The length at which SQLite's write-ahead log in `dir` is checkpointed. On a large volume, the log is
/// long enough that a frequently written page is copied once for many writes, and short enough to be read
/// quickly after a crash.
pub(super) fn checkpoint_threshold(dir: &Path) -> u64 {
    unit(volume(dir).map_or(u64::MAX, |(_, size)| size))
}

/// Fails unless `bytes` can be written to the file `path`, and the node can still stop and start.
pub(crate) fn require_room(path: &Path, bytes: u64) -> Result<(), StorageError> {
    match volume(durable::parent(path)) {
        Some((free, size)) if free < bytes + floor(size) => Err(StorageError::NoRoom {
            dir: durable::parent(path).to_owned(),
            needed: bytes + floor(size),
            free,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
