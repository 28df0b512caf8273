//! Reads a source that is larger than memory in file order instead of key order.
//!
//! Reading in key order makes redb and SQLite access the file at random. That is fast while the kernel
//! caches the file, and otherwise many times slower than a sequential read. So the rows of a larger
//! file are read in file order and sorted in an unnamed temporary file. redb's leaves are verified as
//! they are read. SQLite's rows are read in table order, after SQLite's own check; once sorted, they
//! must be in the same order as in SQLite's index.
//!
//! Sorting is only an optimization. If it fails (corruption, no space, or rows that the backend reads
//! differently), the backend reads the source in key order. That takes longer, but the backend can
//! report what is wrong.
//!
//! A source with a row of more than 16 MiB is read in key order too.
//!
//! Prefetching the leaves in key order would be several times slower than the sort. Filling the copy's table
//! in file order would scatter neighbouring keys, and SQLite cannot add the index of a primary key
//! afterwards.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::{Reader, Source};
use crate::redb::check::Trees;
use crate::redb::leaves::Leaf;
use crate::redb::overlay::ReadOnlyOverlay;
use crate::redb::tables;
use crate::rows::merge_sort::{Sorted, Sorter, require_room};
use crate::rows::read_error::{SourceError, Unsortable};
use crate::rows::sink::{RowSink, StopScan};
use aspen_base::fs::durable;

/// About how many of the sorted rows are compared with what the backend reads.
const COMPARED_ROWS: u64 = 100;

/// Whether the source is read in file order and then sorted, and how far that work is.
#[derive(Debug, Default)]
pub(super) enum Sorting {
    /// No sorting is needed: the source fits into memory, or has its rows nearly in key order. Also
    /// the state of a source for which [`Source::set_sort_dir`] was not called.
    #[default]
    Needless,
    /// The rows will be sorted in this directory when the source is checked.
    Wanted(PathBuf),
    /// The rows are sorted.
    Done(Sorted),
    /// The rows cannot be sorted, so the backend reads them in key order.
    LeftToBackend(Unsortable),
}

impl Source {
    /// Makes the integrity check sort the rows in `dir`, if that makes reading faster. A smaller SQLite
    /// source may take more memory instead.
    pub fn set_sort_dir(&mut self, dir: &Path) {
        let is_needless = match (&mut self.reader, &self.overlay) {
            (Reader::Sqlite(reader), _) => {
                reader.allow_more_memory();
                !reader.is_worth_sorting()
            }
            (_, overlay) => overlay
                .as_ref()
                .is_none_or(ReadOnlyOverlay::fits_into_memory),
        };
        if !is_needless {
            self.sorting = Sorting::Wanted(dir.to_owned());
        }
    }

    /// Bytes that the sorted rows take on the disk, or will take at most.
    pub(crate) fn sorting_bytes(&self) -> u64 {
        match &self.sorting {
            Sorting::Wanted(_) => match &self.reader {
                Reader::Sqlite(reader) => reader.sorted_at_most().unwrap_or(self.identity.length),
                Reader::Redb(_) => self.identity.length,
            },
            Sorting::Done(sorted) => sorted.bytes(),
            Sorting::Needless | Sorting::LeftToBackend(_) => 0,
        }
    }

    /// Lets the backend read the rows from now on, and frees the space that sorting used.
    pub(crate) fn give_up_sorting(&mut self, reason: Unsortable) {
        self.set_sorting(Sorting::LeftToBackend(reason));
    }

    fn set_sorting(&mut self, sorting: Sorting) {
        if let Some(overlay) = &self.overlay {
            // Reading children ahead helps only a scan. Once the rows are sorted, the source serves
            // only lookups of single keys.
            overlay.read_children_ahead(!matches!(sorting, Sorting::Done(_)));
        }
        self.sorting = sorting;
    }

    /// Gives up sorting if `error` says that the rows cannot be sorted, so that the caller can retry in
    /// key order. Returns any other error unchanged.
    pub fn fall_back_to_backend(&mut self, error: SourceError) -> Result<(), SourceError> {
        match error {
            SourceError::Unsortable { source, .. } => {
                self.give_up_sorting(source);
                Ok(())
            }
            error => Err(error),
        }
    }

    /// Why the rows could not be sorted; `None` unless sorting was given up.
    pub(crate) fn key_order_reason(&self) -> Option<&Unsortable> {
        match &self.sorting {
            Sorting::LeftToBackend(reason) => Some(reason),
            _ => None,
        }
    }

    /// Sorts the rows, if that is wanted. Returns whether the rows are sorted. If the rows of a
    /// redb file are sorted, every page in use has also been verified.
    pub fn sort(&mut self) -> bool {
        if let Sorting::Wanted(dir) = &self.sorting {
            let sorted = match (&self.reader, self.trees()) {
                (Reader::Sqlite(reader), _) => {
                    reader.sort(dir, &|| self.stop.load(Ordering::Relaxed))
                }
                (_, Some(trees)) => sorted_leaves(&trees, dir),
                (_, None) => return false,
            };
            self.set_sorting(match sorted {
                Ok(sorted) => Sorting::Done(sorted),
                Err(reason) => Sorting::LeftToBackend(reason),
            });
        }
        matches!(self.sorting, Sorting::Done(_))
    }

    /// Hands every row to `sink`, in key order. Their number and a sample of them are compared with
    /// what the backend finds in the source.
    pub(super) fn scan_sorted(
        &self,
        sorted: &Sorted,
        sink: RowSink<'_>,
    ) -> Result<(), SourceError> {
        let rows = self.rows()?;
        let stride = (rows / COMPARED_ROWS).max(1);
        let (mut number, mut differs, mut ended_early) = (0, false, false);
        let scanned = sorted.scan(&mut |key, value| {
            number += 1;
            differs =
                number % stride == 0 && !matches!(self.get(key), Ok(Some(found)) if found == value);
            ended_early = differs || self.stop.load(Ordering::Relaxed) || sink(key, value).is_err();
            StopScan::when(ended_early)
        });
        let source = match scanned {
            _ if self.stop.load(Ordering::Relaxed) => return Err(SourceError::Stopped),
            Err(reason) => reason,
            Ok(()) if differs || (!ended_early && number != rows) => Unsortable::Different,
            Ok(()) => return Ok(()),
        };
        let path = self.path.clone();
        Err(SourceError::Unsortable { path, source })
    }
}

fn sorted_leaves(trees: &Trees<'_>, dir: &Path) -> Result<Sorted, Unsortable> {
    let leaves = trees.find_leaves(tables::KV)?;
    if leaves.has_oversized() {
        return Err(Unsortable::LongRow);
    }
    require_room(dir, leaves.bytes())?;
    let mut sorter = Sorter::new(durable::create_unnamed(dir)?);
    if trees.read_leaves(&leaves, &mut |leaf| add_leaf(leaf, &mut sorter))? {
        Ok(sorter.finish(leaves.order())?)
    } else {
        Err(Unsortable::Leaves)
    }
}

/// Passes the rows of a leaf to `sorter`. Fails unless they are valid UTF-8 and their keys ascend.
fn add_leaf(leaf: &Leaf<'_>, sorter: &mut Sorter) -> io::Result<()> {
    let mut previous_key = None;
    for n in 0..leaf.rows() {
        let (key, value) = leaf.row(n).ok_or(io::ErrorKind::InvalidData)?;
        let text = [key, value].map(std::str::from_utf8);
        if text.iter().any(Result::is_err) || previous_key.is_some_and(|previous| previous >= key) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        sorter.row(key, value)?;
        previous_key = Some(key);
    }
    sorter.end_group(leaf.at())
}
