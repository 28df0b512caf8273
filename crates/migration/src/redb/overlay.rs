//! Counts, throttles and stops the reads of a redb source, and lets redb check it without writing
//! to the file.
//!
//! redb writes even to a file that it opens to read: redb marks the file as in use, repairs the
//! file after a crash, and sometimes grows the file on close. So redb gets the overlay instead of
//! the file. The overlay keeps written pages in memory, and reads all other pages from the source's
//! read-only descriptor.
//!
//! Invariants: the descriptor is read-only, so no defect here or in redb can change the source. A
//! page is in memory only after redb wrote to it. `base` is the shortest length that the file has
//! had in redb's view; bytes beyond `base` read as zeros until redb writes them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;
use redb::BackendError;

use super::header::{Header, Layout};
use super::tree;
use aspen_base::fs::durable;
use aspen_base::os::buffer;
use aspen_base::os::system_resources::memory;
use aspen_base::os::throttle;

/// redb's page size.
const PAGE: u64 = 4096;
/// One page in memory.
type PageBytes = [u8; 4096];

/// The most bytes that redb may write to the overlay. Its recovery writes the header and the
/// allocator's bitmaps, less than 1/2,000 of the file, so 64 MiB is enough for more than 100 GB. Beyond
/// the limit, an error is better than running out of memory.
const MAX_WRITTEN_BYTES: u64 = 64 << 20;

/// Bytes that the kernel is asked to read ahead at a time.
const READ_AHEAD_BYTES: u64 = 4 << 20;

/// A read-only file with redb's writes laid over it in memory. Clones are cheap, and share one overlay.
#[derive(Clone, Debug)]
pub struct ReadOnlyOverlay(Arc<SharedOverlay>);

#[derive(Debug)]
struct SharedOverlay {
    source: File,
    stop: Arc<AtomicBool>,
    bytes_read: AtomicU64,
    largest_read: AtomicU64,
    /// The page layout of the file; `Some` only while children are read ahead.
    layout: RwLock<Option<Layout>>,
    written: RwLock<WrittenPages>,
}

/// The changes that redb believes it has made to the file.
#[derive(Debug)]
struct WrittenPages {
    /// The length that redb sees.
    length: u64,
    /// The shortest `length` so far. Only bytes before this offset are read from the source.
    base: u64,
    pages: BTreeMap<u64, Box<PageBytes>>,
}

impl ReadOnlyOverlay {
    /// Lays an overlay over `source`, which must be open for reading only.
    /// Once `stop` is true every read fails, which ends whatever redb is doing.
    ///
    /// # Errors
    /// When the length of the source cannot be read.
    pub fn new(source: File, stop: Arc<AtomicBool>) -> io::Result<Self> {
        let length = source.metadata()?.len();
        Ok(Self(Arc::new(SharedOverlay {
            source,
            stop,
            bytes_read: AtomicU64::new(0),
            largest_read: AtomicU64::new(0),
            layout: RwLock::default(),
            written: RwLock::new(WrittenPages {
                length,
                base: length,
                pages: BTreeMap::new(),
            }),
        })))
    }

    /// Bytes read so far. The number serves as a measure of progress.
    #[must_use]
    pub(crate) fn bytes_read(&self) -> u64 {
        self.0.bytes_read.load(Ordering::Relaxed)
    }

    /// The largest single read so far. A pair is read in one piece, so no pair that was visited is
    /// larger.
    #[must_use]
    pub(crate) fn largest_read(&self) -> u64 {
        self.0.largest_read.load(Ordering::Relaxed)
    }

    /// The length that redb sees.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.0.written.read().length
    }

    /// Reads the bytes that redb sees: those of the source, with the written pages laid over them.
    ///
    /// # Errors
    /// When a stop was requested, the range is out of bounds, or the source cannot be read.
    pub(crate) fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.0.stop.load(Ordering::Relaxed) {
            return Err(io::Error::other("stopped"));
        }
        throttle::rest();
        let wanted = out.len() as u64;
        self.0.bytes_read.fetch_add(wanted, Ordering::Relaxed);
        self.0.largest_read.fetch_max(wanted, Ordering::Relaxed);
        let written = self.0.written.read();
        let end = offset
            .checked_add(wanted)
            .filter(|&end| end <= written.length);
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;

        let from_source = written.base.saturating_sub(offset).min(wanted);
        let (below, beyond) = out.split_at_mut(to_usize(from_source)?);
        self.0.source.read_exact_at(below, offset)?;
        beyond.fill(0);
        for (&number, page) in written.pages.range(offset / PAGE..end.div_ceil(PAGE)) {
            let start = number * PAGE;
            let (first, last) = (start.max(offset), (start + PAGE).min(end));
            let (to, from) = (to_usize(first - offset)?, to_usize(first - start)?);
            let length = to_usize(last - first)?;
            out[to..to + length].copy_from_slice(&page[from..from + length]);
        }
        Ok(())
    }

    /// Whether the kernel [can cache](memory::can_hold) the whole source.
    #[must_use]
    pub(crate) fn fits_into_memory(&self) -> bool {
        use std::os::unix::fs::MetadataExt as _;
        let metadata = self.0.source.metadata();
        metadata.is_ok_and(|metadata| memory::can_hold(metadata.blocks() * 512))
    }

    /// Sets whether the kernel reads all children of a branch page ahead when the branch is read.
    /// This helps a walk over a whole tree that is larger than memory: a disk reads many pages at
    /// once several times faster than one after the other.
    pub(crate) fn read_children_ahead(&self, wanted: bool) {
        let header = wanted.then(|| Header::read(&self.0.source).ok()).flatten();
        if header.is_some() {
            // Neighbouring pages would be evicted before a walk in key order needs them.
            durable::advise_random(&self.0.source);
        }
        *self.0.layout.write() = header.map(|header| header.layout());
    }

    /// Reads a page of a tree. If [`read_children_ahead`](Self::read_children_ahead) is on, also
    /// asks the kernel to read the children of that page.
    ///
    /// # Errors
    /// As [`read_at`](Self::read_at).
    pub(crate) fn read_page(&self, offset: u64, page: &mut [u8]) -> io::Result<()> {
        self.read_at(offset, page)?;
        if let Some(layout) = *self.0.layout.read() {
            let places = tree::children(page).filter_map(|number| layout.locate(number));
            for (at, length) in read_ahead_ranges(places) {
                durable::read_ahead(&self.0.source, at, length);
            }
        }
        Ok(())
    }

    /// Makes the kernel read the whole source sequentially into its cache, until the
    /// stop flag is set. A walk visits pages in key order, which is random on disk: with a cold
    /// cache, reading ahead makes the integrity check many times faster. Does nothing if the source
    /// does not fit into memory, because its later pages would evict the earlier ones.
    pub(crate) fn read_ahead(&self) {
        let length = self.length();
        if !self.fits_into_memory() {
            return;
        }
        let mut at = 0;
        while at < length && !self.0.stop.load(Ordering::Relaxed) {
            durable::read_ahead(&self.0.source, at, READ_AHEAD_BYTES);
            at += READ_AHEAD_BYTES;
            throttle::rest();
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut written = self.0.written.write();
        let end = offset
            .checked_add(data.len() as u64)
            .ok_or(io::ErrorKind::InvalidInput)?;
        written.length = written.length.max(end);
        let mut at = offset;
        while at < end {
            let (number, start) = (at / PAGE, at / PAGE * PAGE);
            let last = (start + PAGE).min(end);
            let page = written.page(&self.0.source, number)?;
            let (to, from, length) = (
                to_usize(at - start)?,
                to_usize(at - offset)?,
                to_usize(last - at)?,
            );
            page[to..to + length].copy_from_slice(&data[from..from + length]);
            at = last;
        }
        Ok(())
    }

    fn set_length(&self, length: u64) {
        let mut written = self.0.written.write();
        if length < written.length {
            let first_gone = length.div_ceil(PAGE);
            written.pages.split_off(&first_gone);
            // If the new end is inside a page, the rest of that page must read as zeros when the
            // file grows again.
            if let Some(cut) = written.pages.get_mut(&(length / PAGE)) {
                cut[to_usize(length % PAGE).unwrap_or(0)..].fill(0);
            }
            written.base = written.base.min(length);
        }
        written.length = length;
    }
}

impl WrittenPages {
    /// The page in memory, made from the source when this is its first write.
    fn page(&mut self, source: &File, number: u64) -> io::Result<&mut PageBytes> {
        use std::collections::btree_map::Entry;
        let bytes = self.pages.len() as u64 * PAGE;
        match self.pages.entry(number) {
            Entry::Occupied(page) => Ok(page.into_mut()),
            Entry::Vacant(_) if bytes >= MAX_WRITTEN_BYTES => Err(io::Error::other(format!(
                "recovery wants to change more than {MAX_WRITTEN_BYTES} bytes"
            ))),
            Entry::Vacant(free) => {
                let mut page = Box::new([0; 4096]);
                let start = number * PAGE;
                let present = to_usize(self.base.saturating_sub(start).min(PAGE))?;
                source.read_exact_at(&mut page[..present], start)?;
                Ok(free.insert(page))
            }
        }
    }
}

/// The ranges to read ahead, each an offset and a length. Takes ranges from `places` while their
/// total is at most [`READ_AHEAD_BYTES`], sorts them by offset, and joins adjacent ones.
fn read_ahead_ranges(places: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut bytes = 0_u64;
    let first = places.take_while(|(_, length)| {
        bytes = bytes.saturating_add(*length);
        bytes <= READ_AHEAD_BYTES
    });
    let mut ranges: Vec<_> = first.collect();
    ranges.sort_unstable();
    ranges.dedup_by(|next, range| {
        let follows = range.0 + range.1 == next.0;
        if follows {
            range.1 += next.1;
        }
        follows
    });
    ranges
}

fn to_usize(n: u64) -> io::Result<usize> {
    usize::try_from(n).map_err(io::Error::other)
}

/// For the tests and the benchmark that compare Aspen's own reader with redb 2.
impl redb2::StorageBackend for ReadOnlyOverlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length())
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        // `len` may come from a corrupt page. Do not allocate more bytes than the file has.
        if len as u64 > self.length() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut out = Vec::new();
        buffer::resize(&mut out, len)?;
        self.read_page(offset, &mut out)?;
        Ok(out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.set_length(len);
        Ok(())
    }

    fn sync_data(&self, _eventual: bool) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_at(offset, data)
    }
}

impl redb::StorageBackend for ReadOnlyOverlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.length())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.read_page(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.set_length(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.write_at(offset, data)?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Step {
        Write(u64, Vec<u8>),
        SetLength(u64),
        Read(u64, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let at = 0..20_000_u64;
        prop_oneof![
            (at.clone(), prop::collection::vec(any::<u8>(), 0..9000))
                .prop_map(|(a, d)| Step::Write(a, d)),
            at.clone().prop_map(Step::SetLength),
            (at, 0..9000_usize).prop_map(|(a, n)| Step::Read(a, n)),
        ]
    }

    proptest! {
        #![proptest_config(common::seed::cases(256))]
        #[test]
        fn an_overlay_behaves_like_a_file_and_never_changes_its_source(
            content in prop::collection::vec(any::<u8>(), 0..15_000),
            steps in prop::collection::vec(step(), 1..40),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("source");
            std::fs::write(&path, &content).unwrap();
            let overlay = ReadOnlyOverlay::new(File::open(&path).unwrap(), Arc::default()).unwrap();
            let mut model = content.clone();
            for step in steps {
                match step {
                    Step::Write(at, data) => {
                        overlay.write_at(at, &data).unwrap();
                        let end = at as usize + data.len();
                        if model.len() < end { model.resize(end, 0); }
                        model[at as usize..end].copy_from_slice(&data);
                    }
                    Step::SetLength(length) => {
                        overlay.set_length(length);
                        model.resize(length as usize, 0);
                    }
                    Step::Read(at, length) => {
                        let mut out = vec![0; length];
                        let read = overlay.read_at(at, &mut out);
                        match model.get(at as usize..at as usize + length) {
                            Some(expected) => { read.unwrap(); prop_assert_eq!(out, expected); }
                            None => prop_assert!(read.is_err()),
                        }
                    }
                }
                prop_assert_eq!(overlay.length(), model.len() as u64);
            }
            prop_assert_eq!(std::fs::read(&path).unwrap(), content);
        }
    }

    #[test]
    fn all_reads_are_added_up_and_the_largest_is_remembered() {
        let overlay = ReadOnlyOverlay::new(tempfile::tempfile().unwrap(), Arc::default()).unwrap();
        overlay.set_length(PAGE);
        for length in [20, 300, 4] {
            overlay.read_at(0, &mut vec![0; length]).unwrap();
        }
        assert_eq!((overlay.bytes_read(), overlay.largest_read()), (324, 300));
    }

    #[test]
    fn neighbours_are_read_ahead_together_and_huge_pages_not_at_all() {
        let places = [
            (50, 10),
            (10, 10),
            (0, 10),
            (20, 20),
            (90, READ_AHEAD_BYTES),
        ];
        assert_eq!(read_ahead_ranges(places.into_iter()), [(0, 40), (50, 10)]);
    }

    #[test]
    fn a_recovery_that_changes_more_than_memory_may_take_is_an_error() {
        let overlay = ReadOnlyOverlay::new(tempfile::tempfile().unwrap(), Arc::default()).unwrap();
        overlay.set_length(MAX_WRITTEN_BYTES + 2 * PAGE);
        let write = |page: u64| overlay.write_at(page * PAGE, &[1]);
        let pages = MAX_WRITTEN_BYTES / PAGE;
        (0..pages).for_each(|page| write(page).unwrap());
        assert!(write(pages).unwrap_err().to_string().contains("more than"));
        // A page that is already in memory can still be changed.
        write(0).unwrap();
    }

    #[test]
    fn redb_reads_what_it_wrote_and_finds_the_length_that_it_set() {
        let overlay = ReadOnlyOverlay::new(tempfile::tempfile().unwrap(), Arc::default()).unwrap();
        let mut found = [9; 4];
        redb::StorageBackend::set_len(&overlay, 4).unwrap();
        redb::StorageBackend::write(&overlay, 1, &[4]).unwrap();
        redb::StorageBackend::read(&overlay, 0, &mut found).unwrap();
        assert_eq!(found, [0, 4, 0, 0]);
    }
}
