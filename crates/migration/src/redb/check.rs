//! Verifies all pages of a redb file, and that its current commit is the one that redb would open.
//!
//! redb's crash recovery changes no row. It chooses the newest commit whose pages all match their
//! checksums, and rebuilds the allocator's state, which a reader does not need. If the commit that redb
//! would choose has other rows than the current commit in the header, the file is refused, unless the
//! caller has asked for the earlier commit ([`CommitChoice`]).
//!
//! A commit is *torn* if a crash has left only some of its pages on the disk.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::path::Path;

use super::header::{Commit, Header, HeaderError};
use super::last_commit::{self, LastCommit};
use super::leaves::{Leaf, Leaves};
use super::overlay::ReadOnlyOverlay;
use super::tables;
use super::tree::{self, Scope, TreeError};
use crate::redb::error::RedbError;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use aspen_base::fs::{durable, page_cache};
use aspen_base::os::panics;

/// The size of redb's page cache: enough for the branches from the root to one leaf. A larger one
/// would only drive the pages in use out of the processor's cache.
const CACHE_BYTES: usize = 512 << 10;

/// How many leaves are probed to decide whether all leaves are in the kernel's page cache. If one leaf
/// in a thousand is not cached, reading the missing leaves at random takes about as long as the
/// sequential pass that is skipped.
const PROBED_LEAVES: u64 = 1_000;

/// Whether the integrity check reads the leaves of the main table: the pairs, or the log entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeafCheck {
    Always,
    /// Skips the leaves if the kernel has them cached. This is for a caller that scans all pairs next:
    /// the scan verifies each leaf anyway, so the check would only serve to load the leaves into the
    /// cache sequentially.
    UnlessCached,
}

/// Which of the two commits in the header of a redb file is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CommitChoice {
    /// The current commit, as [`Header::commit`] selects it. If that commit is torn, the file is
    /// refused.
    #[default]
    Last,
    /// The commit before a torn one. The file alone cannot show that this loses no acknowledged write;
    /// that takes a comparison of the node's state machine with its Raft log.
    BeforeTorn,
}

impl CommitChoice {
    /// Reads the header of `file`, and the chosen commit in it.
    pub(crate) fn read(self, path: &Path, file: &File) -> Result<(Header, Commit), SourceError> {
        let header = Header::read(file).map_err(SourceError::header(path))?;
        let commit = match self {
            Self::Last => header.commit().map_err(SourceError::header(path))?,
            // The file had a fallback commit when the caller chose it. If that commit is gone, another
            // program has recovered the file in the meantime.
            Self::BeforeTorn => header
                .fallback()
                .ok_or_else(|| SourceError::Changed(path.to_owned()))?,
        };
        Ok((header, commit))
    }
}

/// The B-trees of one commit of a redb file, with the checks on them. Pages are read through `overlay`,
/// which counts the bytes for progress reports.
pub(crate) struct Trees<'a> {
    pub(crate) path: &'a Path,
    pub(crate) file: &'a File,
    pub(crate) overlay: &'a ReadOnlyOverlay,
    pub(crate) commit: CommitChoice,
}

impl Trees<'_> {
    /// Verifies the page checksums, and that the pages form trees. Tries the fast pass in file order
    /// first, and walks the file in key order only if that pass does not succeed.
    pub(crate) fn verify(&self, role: FileRole, leaf_check: LeafCheck) -> Result<(), SourceError> {
        let leaves = self.find_leaves(match role {
            FileRole::StateMachine => tables::KV,
            FileRole::RaftLog => tables::RAFT_LOG,
        });
        let read = leaves.map(|leaves| {
            // An oversized leaf must not be skipped. Reading it raises the overlay's `largest_read`,
            // which tells the migration's checks that a row may be too long for SQLite.
            let may_skip = leaf_check == LeafCheck::UnlessCached && !leaves.has_oversized();
            if may_skip && self.are_cached(&leaves) {
                return Ok(true);
            }
            self.read_leaves(&leaves, &mut |_| Ok(()))
        });
        // A Raft log was written in key order, so the kernel's own read-ahead is enough for it.
        let is_scattered = role == FileRole::StateMachine && !self.overlay.fits_into_memory();
        self.overlay.read_children_ahead(is_scattered);
        if matches!(read, Ok(Ok(true))) {
            return Ok(());
        }
        self.verify_in_key_order()
    }

    fn are_cached(&self, leaves: &Leaves) -> bool {
        let is_cached = |at| page_cache::is_cached(self.file, at);
        self.overlay.fits_into_memory() && leaves.sample(PROBED_LEAVES).all(is_cached)
    }

    /// Verifies all pages in key order. This is slower than a pass in file order, but it can name the
    /// corrupt page, and tell a torn commit from other corruption.
    fn verify_in_key_order(&self) -> Result<(), SourceError> {
        let (header, commit) = self.current_commit()?;
        self.overlay.read_ahead();
        let Some(page) = self.first_corrupt_page(&header, &commit)? else {
            return Ok(());
        };
        match self.fallback(&header) {
            Some(earlier) if self.first_corrupt_page(&header, &earlier)?.is_none() => {
                if earlier.user_root() == commit.user_root() {
                    // Only redb's internal trees are torn. Both commits have the same rows.
                    Ok(())
                } else {
                    Err(SourceError::LastCommitCorrupt {
                        path: self.path.to_owned(),
                        transaction: commit.transaction_id,
                    })
                }
            }
            _ => Err(self.error(TreeError::Checksum(page))),
        }
    }

    /// The commit that redb would fall back to if the chosen commit failed its page checksums.
    fn fallback(&self, header: &Header) -> Option<Commit> {
        match self.commit {
            CommitChoice::Last => header.fallback(),
            CommitChoice::BeforeTorn => None,
        }
    }

    /// Whether a crash may have left only a part of the current commit.
    fn may_be_torn(&self) -> bool {
        !Header::read(self.file).is_ok_and(|header| self.fallback(&header).is_none())
    }

    /// Fails if a crash has torn the current commit of a state machine. Usually reads only the pages
    /// that this commit has changed.
    pub(crate) fn require_not_torn(&self) -> Result<(), SourceError> {
        let (header, commit) = self.current_commit()?;
        let Some(earlier) = self.fallback(&header) else {
            return Ok(());
        };
        let mut read = |at, page: &mut [u8]| self.overlay.read_at(at, page);
        match last_commit::examine(&commit, &earlier, header.layout(), &mut read) {
            Ok(LastCommit::Whole) => Ok(()),
            _ => self.verify(FileRole::StateMachine, LeafCheck::Always),
        }
    }

    /// Whether the last commit changed rows and is torn. The commit before it is not verified here:
    /// corruption in that commit is found when its pages are read.
    pub(crate) fn is_torn(&self) -> Result<bool, SourceError> {
        let (header, commit) = self.current_commit()?;
        let earlier = self.fallback(&header);
        let Some(earlier) = earlier.filter(|it| it.user_root() != commit.user_root()) else {
            return Ok(false);
        };
        let mut read = |at, page: &mut [u8]| self.overlay.read_at(at, page);
        match last_commit::examine(&commit, &earlier, header.layout(), &mut read) {
            Ok(LastCommit::Whole) => Ok(false),
            Ok(LastCommit::Torn) => Ok(true),
            Ok(LastCommit::TooLarge) | Err(_) => {
                Ok(self.first_corrupt_page(&header, &commit)?.is_some())
            }
        }
    }

    /// If `error` is a failed page checksum, checks whether the cause is a torn commit, and returns the
    /// more precise error. The operator gets different advice for a torn commit than for other
    /// corruption.
    pub(crate) fn explain(&self, error: SourceError) -> SourceError {
        if let SourceError::Corrupt { source, .. } = &error
            && let Some(RedbError::Tree(TreeError::Checksum(_))) = source.downcast_ref()
            && self.may_be_torn()
        {
            return self.verify_in_key_order().err().unwrap_or(error);
        }
        error
    }

    /// Fails if the header holds a newer commit with other rows that looks rolled back, but has only
    /// intact pages. redb would not have rolled such a commit back, so the header's primary flag must
    /// be corrupt.
    pub(crate) fn require_newest_commit(&self) -> Result<(), SourceError> {
        let (header, commit) = self.current_commit()?;
        let newer = header.rolled_back_commit();
        let Some(newer) = newer.filter(|newer| newer.user_root() != commit.user_root()) else {
            return Ok(());
        };
        match self.first_corrupt_page(&header, &newer) {
            Ok(Some(_)) | Err(SourceError::Corrupt { .. }) => Ok(()),
            Ok(None) => Err(SourceError::header(self.path)(HeaderError::StalePrimary {
                primary: commit.transaction_id,
                secondary: newer.transaction_id,
            })),
            Err(error) => Err(error),
        }
    }

    /// Verifies all pages except the leaves of `table`, and returns the positions of those leaves.
    pub(crate) fn find_leaves(&self, table: &str) -> Result<Leaves, TreeError> {
        let (header, commit) = self.current_commit().map_err(io::Error::other)?;
        if !self.overlay.fits_into_memory() {
            durable::advise_random(self.file);
        }
        let mut read = |at, page: &mut [u8]| self.overlay.read_at(at, page);
        let prefetch = |at, length| durable::read_ahead(self.file, at, length);
        tree::walk_to_leaves(&commit, header.layout(), table, &mut read, &prefetch)
    }

    /// Runs [`Leaves::read`] with sequential reads. The leaves stay in the kernel's page cache only if
    /// the file fits into memory or is a Raft log.
    pub(crate) fn read_leaves(
        &self,
        leaves: &Leaves,
        sink: &mut dyn FnMut(&Leaf<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        durable::advise_sequential(self.file);
        // A Raft log stays cached, because its last entries are read again right after the check.
        let stays_cached =
            self.overlay.fits_into_memory() || leaves.table() == tables::RAFT_LOG.as_bytes();
        let mut dropped_until = 0;
        let mut read_once = |at: u64, chunk: &mut [u8]| {
            // Drop the data that was read from the page cache, in whole chunks: the kernel does not
            // drop a large page if the range covers only a part of that page.
            let passed = at - at % durable::COPY_CHUNK;
            if passed > dropped_until && !stays_cached {
                durable::drop_cached_range(self.file, dropped_until, passed - dropped_until);
                dropped_until = passed;
            }
            self.overlay.read_at(at, chunk)
        };
        leaves.read(&mut read_once, sink)
    }

    /// Runs redb's own integrity check through the overlay, and returns whether the allocator's state
    /// was correct. The file must have format 3, and its pages must have been verified.
    pub(crate) fn check_allocator(&self) -> Result<bool, SourceError> {
        let (header, commit) = self.current_commit()?;
        let mut read = |at, page: &mut [u8]| self.overlay.read_at(at, page);
        tree::walk_all(&header, &commit, Scope::OwnTables, &mut read)
            .map_err(|error| self.error(error))?;
        let checked = panics::contained(|| {
            let opened = redb::Builder::new()
                .set_cache_size(CACHE_BYTES)
                .create_with_backend(self.overlay.clone());
            // A database that has panicked is leaked, since it is no longer safe to drop.
            let mut database = ManuallyDrop::new(opened?);
            let checked = database.check_integrity();
            drop(ManuallyDrop::into_inner(database));
            checked
        });
        checked
            .map_err(RedbError::Panic)
            .and_then(|checked| checked.map_err(|error| RedbError::Redb(error.into())))
            .map_err(|error| error.in_file(self.path))
    }

    fn current_commit(&self) -> Result<(Header, Commit), SourceError> {
        self.commit.read(self.path, self.file)
    }

    fn first_corrupt_page(
        &self,
        header: &Header,
        commit: &Commit,
    ) -> Result<Option<u64>, SourceError> {
        let mut read = |at, page: &mut [u8]| self.overlay.read_page(at, page);
        tree::walk(commit, header.layout(), Scope::Everything, &mut read)
            .map_err(|error| self.error(error))
    }

    fn error(&self, error: TreeError) -> SourceError {
        RedbError::Tree(error).in_file(self.path)
    }
}
