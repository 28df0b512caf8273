//! Reads a database in pieces of 1 MiB, and serves SQLite's page reads from the current piece.
//!
//! SQLite reads page by page, and its integrity check walks a tree from the last page to the first.
//! The kernel does not read ahead in that direction. Without pieces, a database that is not in the
//! page cache is therefore read many times slower than the disk allows. If the database is in the
//! page cache, pieces still save a third of the time.

use std::cell::RefCell;
use std::ffi::c_int;
use std::mem::DropGuard;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::{Receiver, Sender, channel};

use nix::libc;

use aspen_base::fs::durable;
use aspen_base::os::buffer;

/// Bytes of the pieces of [`with_large_reads`].
const PIECE_BYTES: usize = 1 << 20;
/// How many pieces a backward scan asks for in advance, so that the disk has several to read.
const READ_AHEAD_PIECES: i64 = 8;
/// How many pieces a scan drops from the page cache at once. Several are dropped together, because the
/// kernel keeps a large page if the dropped range covers only a part of that page.
const DROPPED_PIECES: i64 = 8;
/// Maximum distance between two reads that count as a scan, in either direction. A thread that
/// reads only scattered pages needs no pieces.
const MAX_SCAN_GAP_BYTES: i64 = 64 << 10;

thread_local! {
    static PIECE: RefCell<Option<Piece>> = const { RefCell::new(None) };
}

/// Runs `work`. Meanwhile SQLite reads Aspen's databases in large pieces, on the current thread only.
///
/// No other thread or process may change a page that SQLite reads: either there is no other writer,
/// or all of `work` lies within a read transaction that has already begun.
pub fn with_large_reads<T>(work: impl FnOnce() -> T) -> T {
    with_large_scan(ScanRole::default(), work)
}

/// The role of a thread when two threads scan one file backwards together. The default is a thread that
/// scans alone.
#[derive(Default)]
pub(crate) struct ScanRole {
    pace: Pace,
    /// How many pieces behind its position the scan leaves in the page cache; `None` for all.
    kept_pieces: Option<i64>,
}

impl ScanRole {
    /// The roles of a leader and of its follower, which reads each piece just after the leader. The disk
    /// then reads each piece once for both, however small the page cache is. The start of the file stays in
    /// the cache for the next pass.
    pub(crate) fn pair() -> (Self, Self) {
        let (sender, leader) = channel();
        let leader_at = i64::MAX;
        let role = |pace| Self {
            pace,
            kept_pieces: None,
        };
        (
            role(Pace::Leader(sender)),
            role(Pace::Follower { leader, leader_at }),
        )
    }

    /// Like [`pair`](Self::pair), for the last pass over a file. Both threads drop the pieces behind them
    /// from the page cache, so that the pages from which the node serves stay cached. The leader drops the
    /// pieces that its follower skips.
    pub(crate) fn pair_for_last_pass() -> (Self, Self) {
        let (mut leader, mut follower) = Self::pair();
        (leader.kept_pieces, follower.kept_pieces) = (Some(64), Some(8));
        (leader, follower)
    }
}

/// How a scan keeps in step with the scan of another thread.
#[derive(Default)]
enum Pace {
    #[default]
    Alone,
    /// Sends the follower the offset of each piece that the leader moves on to.
    Leader(Sender<i64>),
    /// Reads each piece after the leader, and so from the page cache.
    Follower {
        leader: Receiver<i64>,
        leader_at: i64,
    },
}

impl Pace {
    /// Call this before a backward scan moves to the piece at `start`. A leader reports the step. A
    /// follower waits until the leader has moved past that piece, or has ended.
    fn step_to(&mut self, start: i64) {
        match self {
            Self::Alone => {}
            // The follower may have ended.
            Self::Leader(sender) => drop(sender.send(start)),
            Self::Follower { leader, leader_at } => {
                while *leader_at >= start
                    && let Ok(next) = leader.recv()
                {
                    *leader_at = next;
                }
            }
        }
    }
}

/// Like [`with_large_reads`], in a `role`.
pub(crate) fn with_large_scan<T>(role: ScanRole, work: impl FnOnce() -> T) -> T {
    // Drop the piece also after a panic: later work on this thread must not get its old pages.
    let _end = DropGuard::new((), |()| PIECE.set(None));
    PIECE.set(Some(Piece {
        role,
        ..Piece::default()
    }));
    work()
}

/// Invalidates the cached piece if it belongs to `file`, so that the next read goes to the file.
pub(super) fn forget_piece_of(file: c_int) {
    PIECE.with_borrow_mut(|piece| {
        if let Some(piece) = piece {
            piece.file.take_if(|cached| *cached == file);
        }
    });
}

/// Fills `out` with the bytes at `at` of `file`. Returns false if the caller must read them.
pub(super) fn read(file: c_int, out: &mut [MaybeUninit<u8>], at: i64) -> bool {
    PIECE.with_borrow_mut(|piece| {
        let bytes = piece
            .as_mut()
            .and_then(|piece| piece.get(file, out.len(), at));
        let Some(bytes) = bytes else { return false };
        // SAFETY: `bytes` is as long as `out`, and they do not overlap.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), out.as_mut_ptr().cast(), out.len())
        };
        true
    })
}

/// A part of a file, read at once.
#[derive(Default)]
struct Piece {
    /// The descriptor from which the piece was read. `None` before the first read, and once this
    /// thread has written to the file, or has opened another file with the same descriptor.
    file: Option<c_int>,
    start: i64,
    buffer: Vec<u8>,
    /// Where in `buffer` the bytes from `start` on are.
    filled: Range<usize>,
    /// The offset of SQLite's last aligned read.
    last_offset: i64,
    role: ScanRole,
}

impl Piece {
    /// The `length` bytes at `at`, or `None` if the caller must read them directly from the file.
    fn get(&mut self, file: c_int, length: usize, at: i64) -> Option<&[u8]> {
        // A database's pages start at a multiple of their length; those of a write-ahead log rarely
        // do. Reads of the write-ahead log should not displace the database's piece.
        if at.checked_rem(i64::try_from(length).ok()?)? != 0 {
            return None;
        }
        let distance = at - std::mem::replace(&mut self.last_offset, at);
        let range = |piece: &Self| {
            let start = usize::try_from(at - piece.start).ok()?;
            let end = start.checked_add(length)?;
            (piece.file == Some(file) && end <= piece.filled.len()).then_some(start..end)
        };
        let found = match range(self) {
            None if distance.abs() <= MAX_SCAN_GAP_BYTES => {
                self.read(file, at);
                range(self)
            }
            found => found,
        };
        self.buffer[self.filled.clone()].get(found?)
    }

    /// Reads the piece that contains `at`. In a backward scan, also asks the kernel to read an
    /// earlier piece ahead.
    fn read(&mut self, file: c_int, at: i64) {
        let Ok(room) = buffer::aligned(&mut self.buffer, PIECE_BYTES) else {
            return;
        };
        let length = PIECE_BYTES as i64;
        let previous_start = std::mem::replace(&mut self.start, at - at % length);
        if previous_start - self.start == length {
            self.role.pace.step_to(self.start);
        }
        // SAFETY: `room` has `PIECE_BYTES` bytes.
        let read = unsafe {
            let buffer = self.buffer[room.clone()].as_mut_ptr().cast();
            libc::pread(file, buffer, PIECE_BYTES, self.start)
        };
        self.filled = room.start..room.start + usize::try_from(read).unwrap_or(0);
        self.file = Some(file);
        // SAFETY: SQLite has the file open.
        let file = unsafe { BorrowedFd::borrow_raw(file) };
        let is_backward = self.start < previous_start;
        if is_backward && let Ok(next) = u64::try_from(self.start - READ_AHEAD_PIECES * length) {
            durable::read_ahead(file, next, PIECE_BYTES as u64);
        }
        if is_backward && let Some(kept) = self.role.kept_pieces {
            let passed = (self.start + kept * length).cast_unsigned();
            durable::drop_cached_range_of(file, passed, (DROPPED_PIECES * length).cast_unsigned());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::sqlite;

    #[test]
    fn sqlite_reads_through_the_function_that_is_set_here() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.db");
        let database = sqlite::connect(&path, rusqlite::OpenFlags::default()).unwrap();
        database.execute_batch("CREATE TABLE t(x)").unwrap();
        let read = with_large_reads(|| {
            let database = sqlite::connect(&path, rusqlite::OpenFlags::default()).unwrap();
            let count = "SELECT count(*) FROM sqlite_schema";
            database.query_row(count, [], |_| Ok(())).unwrap();
            PIECE.with_borrow(|piece| piece.as_ref().unwrap().filled.len() as u64)
        });
        assert_eq!(read, path.metadata().unwrap().len());
    }

    /// Otherwise each page that a snapshot copies would cost a read of 1 MiB.
    #[test]
    fn a_piece_outlasts_writes_to_other_files_and_reads_from_a_write_ahead_log() {
        let files = [(); 2].map(|()| tempfile::tempfile().unwrap());
        files.iter().for_each(|file| file.set_len(16_384).unwrap());
        let [database, other] = files.each_ref().map(std::os::fd::AsRawFd::as_raw_fd);
        let cached = || PIECE.with_borrow(|piece| piece.as_ref().unwrap().file);
        with_large_reads(|| {
            let mut page = [MaybeUninit::uninit(); 4096];
            assert!(read(database, &mut page, 4096));
            assert!(!read(other, &mut page, 32 + 24));
            forget_piece_of(other);
            assert_eq!(cached(), Some(database));
            forget_piece_of(database);
            assert_eq!(cached(), None);
        });
    }

    #[test]
    fn a_follower_waits_until_its_leader_has_passed_a_piece_or_has_ended() {
        let (leader, follower) = ScanRole::pair();
        let (mut leader, mut follower) = (leader.pace, follower.pace);
        [30, 20, 10].into_iter().for_each(|at| leader.step_to(at));
        follower.step_to(30);
        assert!(matches!(follower, Pace::Follower { leader_at: 20, .. }));
        drop(leader);
        follower.step_to(0);
        assert!(matches!(follower, Pace::Follower { leader_at: 10, .. }));
    }

    #[test]
    fn no_piece_is_left_after_a_panic() {
        let panicked = std::panic::catch_unwind(|| with_large_reads(|| panic!("on purpose")));
        assert!(panicked.is_err() && PIECE.with_borrow(Option::is_none));
    }

    #[test]
    fn a_piece_of_one_file_is_not_taken_for_that_of_another() {
        let texts = [b"first", b"other"];
        let files = texts.map(|text| {
            let mut file = tempfile::tempfile().unwrap();
            std::io::Write::write_all(&mut file, text).unwrap();
            file
        });
        let mut piece = Piece::default();
        for (file, text) in files.iter().zip(texts) {
            let file = std::os::fd::AsRawFd::as_raw_fd(file);
            assert_eq!(piece.get(file, text.len(), 0), Some(&text[..]));
        }
    }
}
