//! The pages of a SQLite file, read without SQLite, which gives up at the first corruption.
//!
//! Source of the layout: <https://sqlite.org/fileformat2.html>.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use super::PAGE_BYTES;
use super::vfs::page_checksum;

/// Pages are counted from 1.
pub(crate) type PageNumber = u32;

/// The length of the database's header, at the beginning of page 1.
pub(super) const HEADER_BYTES: usize = 100;
pub(crate) const TABLE_BRANCH: u8 = 0x05;
pub(crate) const TABLE_LEAF: u8 = 0x0d;
pub(crate) const INDEX_BRANCH: u8 = 0x02;
pub(crate) const INDEX_LEAF: u8 = 0x0a;

/// Where the header says how many bytes at the end of each page SQLite leaves alone.
pub(super) const RESERVED_BYTES_AT: usize = 20;
/// The header's offsets of the page count, the first trunk page of the free list, and the free page count.
pub(crate) const PAGE_COUNT_AT: usize = 28;
const FIRST_TRUNK_AT: usize = 32;
const FREE_COUNT_AT: usize = 36;
/// The number of pages with rows that are sampled to find a file's page size and its reserved bytes.
const SAMPLE_PAGES: usize = 64;

const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// The magic number of a write-ahead log. In a log whose frame checksums are computed from big-endian
/// words, the lowest bit is set.
const WAL_MAGIC: u32 = 0x377f_0682;

/// A database, with the complete commits of its write-ahead log.
pub(crate) struct PageFile<'a> {
    database: &'a File,
    wal: Option<&'a File>,
    /// Where the write-ahead log has the latest content of a page.
    in_wal: HashMap<PageNumber, u64>,
    pub(super) page_bytes: usize,
    /// The bytes of a page before its reserved ones.
    pub(super) usable_bytes: usize,
    pub(crate) last_page: PageNumber,
    /// Whether any page has a valid page checksum. Reserved bytes alone do not show that the file has page
    /// checksums, because other programs reserve bytes too.
    pub(crate) has_checksums: bool,
    /// Whether the write-ahead log goes on after its last complete commit, so that any page may be outdated.
    pub(crate) has_unread_frames: bool,
    /// By page number, whether the page has passed its page checksum. This saves a pass over the file.
    passed: RefCell<Vec<bool>>,
}

/// The pages on the free list. A free page keeps its former content, so it can look like a page in use.
pub(crate) struct FreePages {
    pub(crate) pages: BTreeSet<PageNumber>,
    /// Whether the free list is intact. Otherwise other pages may be free, too.
    pub(crate) is_intact: bool,
}

/// How many bytes of a record of this `length` are in its cell, on a page of this `kind` with
/// `usable_bytes`. The rest is in overflow pages.
pub(crate) fn local_bytes(kind: u8, length: usize, usable_bytes: usize) -> usize {
    let least = (usable_bytes - 12) * 32 / 255 - 23;
    let most = if kind == TABLE_LEAF {
        usable_bytes - 35
    } else {
        (usable_bytes - 12) * 64 / 255 - 23
    };
    if length <= most {
        return length;
    }
    let filling = least + (length - least) % (usable_bytes - 4);
    if filling <= most { filling } else { least }
}

pub(super) fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl<'a> PageFile<'a> {
    /// Finds the page size, and reads the write-ahead log. `None` if `database` does not look like a SQLite
    /// state machine; a corrupt header alone is no reason for that.
    pub(crate) fn new(database: &'a File, wal: Option<&'a File>) -> Option<Self> {
        let mut header = [0; HEADER_BYTES];
        let _ = database.read_at(&mut header, 0);
        if header.starts_with(b"redb") {
            return None;
        }
        let stated = usize::from(u16::from_be_bytes([header[16], header[17]]));
        let usual = usize::try_from(PAGE_BYTES).ok()?;
        // The header may be corrupt, so its page size is only the first one to try.
        let mut sizes = Vec::from_iter((9..=16).map(|power| 1_usize << power));
        sizes.sort_by_key(|bytes| (*bytes != stated, *bytes != usual));
        let with_size = |bytes| Self::with_page_size(database, wal, bytes);
        let found = sizes
            .into_iter()
            .filter_map(with_size)
            .find(Self::has_right_page_size);
        found.or_else(|| with_size(usual).filter(|_| header.starts_with(b"SQLite")))
    }

    fn with_page_size(
        database: &'a File,
        wal: Option<&'a File>,
        page_bytes: usize,
    ) -> Option<Self> {
        let frames = wal
            .and_then(|wal| WalFrames::read(wal, page_bytes))
            .unwrap_or_default();
        let in_file = database.metadata().ok()?.len().div_ceil(page_bytes as u64);
        let last_in_wal = frames.committed.keys().max().copied().unwrap_or(0);
        let last_page = last_in_wal.max(in_file.try_into().ok()?);
        let mut file = Self {
            database,
            wal,
            in_wal: frames.committed,
            page_bytes,
            usable_bytes: page_bytes,
            has_checksums: false,
            has_unread_frames: frames.has_unread,
            passed: vec![false; usize::try_from(in_file).ok()? + 1].into(),
            // After a `VACUUM`, the file has outdated pages beyond its new end until a checkpoint.
            last_page: last_page.min(frames.page_count.unwrap_or(last_page)),
        };
        file.has_checksums = page_bytes == page_checksum::PAGE_BYTES
            && (1..=file.last_page).any(|number| file.is_intact(number));
        file.usable_bytes -= file.reserved_bytes();
        Some(file)
    }

    /// Whether the assumed page size fits the file. With too small a size, cells lie outside their page.
    /// With too large a size, no cell is in the second half of its page.
    fn has_right_page_size(&self) -> bool {
        self.has_checksums
            || self
                .sample_of_row_ends()
                .any(|end| end > self.page_bytes / 2)
    }

    fn sample_of_row_ends(&self) -> impl Iterator<Item = usize> {
        let ends = (1..=self.last_page).filter_map(|number| self.end_of_rows(number));
        ends.take(SAMPLE_PAGES)
    }

    fn is_intact(&self, number: PageNumber) -> bool {
        self.passed.borrow().get(number as usize) == Some(&true)
            || self
                .read(number)
                .is_some_and(|page| self.check(number, &page))
    }

    fn check(&self, number: PageNumber, page: &[u8]) -> bool {
        let is_intact = page_checksum::is_intact(number, page);
        if let Some(passed) = self.passed.borrow_mut().get_mut(number as usize) {
            *passed = is_intact;
        }
        is_intact
    }

    /// Whether `page` fails its page checksum. A valid frame checksum in the write-ahead log is not enough,
    /// because another program may have copied a corrupt value into the log.
    pub(super) fn is_suspect(&self, number: PageNumber, page: &[u8]) -> bool {
        self.has_checksums && !self.check(number, page)
    }

    fn intact_header(&self) -> Option<Vec<u8>> {
        self.read(1)
            .filter(|page| page.starts_with(b"SQLite") && !self.is_suspect(1, page))
    }

    fn stated_page_count(&self) -> Option<PageNumber> {
        number_at(&self.intact_header()?, PAGE_COUNT_AT)
    }

    /// Whether the file has grown since its header was written, as by a checkpoint that was not completed.
    pub(crate) fn has_outdated_header(&self) -> bool {
        self.stated_page_count()
            .is_some_and(|count| count < self.last_page)
            && self.is_intact(self.last_page)
    }

    /// Counts the pages in use that fail their page checksum. If the end of the file is cut off, that
    /// counts as one more page.
    pub(crate) fn count_failed_pages(&self, free: &FreePages) -> usize {
        let is_in_use = |page| page != page_checksum::LOCK_PAGE && !free.pages.contains(&page);
        let has_failed = |page: &PageNumber| is_in_use(*page) && !self.is_intact(*page);
        let is_cut = self.stated_page_count() > Some(self.last_page);
        (1..=self.last_page).filter(has_failed).count() + usize::from(is_cut)
    }

    /// The number of reserved bytes at the end of each page. The header may be corrupt, so bytes that a
    /// sampled row occupies never count as reserved.
    fn reserved_bytes(&self) -> usize {
        if self.has_checksums {
            return page_checksum::RESERVED_BYTES;
        }
        let unused = self.page_bytes - self.sample_of_row_ends().max().unwrap_or(0);
        match self.intact_header() {
            Some(header) => unused.min(header[RESERVED_BYTES_AT].into()),
            // SQLite's own checksum extension reserves 8 bytes.
            None if [8, page_checksum::RESERVED_BYTES].contains(&unused) => unused,
            None => 0,
        }
    }

    /// `None` if there is no such page, or the disk cannot read it. A page that the end of the file cuts
    /// is filled with zeros.
    pub(super) fn read(&self, number: PageNumber) -> Option<Vec<u8>> {
        let mut page = vec![0; self.page_bytes];
        let read = match (self.wal, self.in_wal.get(&number)) {
            (Some(wal), Some(at)) => wal.read_at(&mut page, *at),
            _ => {
                let at = u64::from(number.checked_sub(1)?) * self.page_bytes as u64;
                self.database.read_at(&mut page, at)
            }
        };
        (read.ok()? > 0).then_some(page)
    }

    pub(crate) fn free_pages(&self) -> FreePages {
        let listed = self.read_free_list();
        FreePages {
            is_intact: listed.is_some(),
            pages: listed.unwrap_or_else(|| self.search_free_list()),
        }
    }

    /// The pages of the free list, read from the header on; `None` if the list is corrupt.
    fn read_free_list(&self) -> Option<BTreeSet<PageNumber>> {
        let header = self.intact_header()?;
        let mut free = BTreeSet::new();
        let mut trunk = number_at(&header, FIRST_TRUNK_AT)?;
        while trunk != 0 && free.insert(trunk) {
            let page = self
                .read(trunk)
                .filter(|page| !self.is_suspect(trunk, page))?;
            free.extend(leaves_of_trunk(&page)?);
            trunk = number_at(&page, 0)?;
        }
        (number_at(&header, FREE_COUNT_AT)? == u32::try_from(free.len()).ok()?).then_some(free)
    }

    /// For a corrupt free list: the free pages that are listed in the intact pages that look like its
    /// trunks.
    fn search_free_list(&self) -> BTreeSet<PageNumber> {
        let last = self.stated_page_count().unwrap_or(0).max(self.last_page);
        let trunk_at = |number| {
            let page = self.read(number)?;
            let leaves = leaves_of_trunk(&page)?;
            let fits =
                number_at(&page, 0)? <= last && *leaves.first()? > 1 && *leaves.last()? <= last;
            (fits && !self.is_suspect(number, &page)).then_some((number, leaves))
        };
        let mut trunks = BTreeMap::from_iter((2..=self.last_page).filter_map(trunk_at));
        // A trunk that is itself listed as free is a former trunk, whose pages may be in use again.
        let listed = BTreeSet::from_iter(trunks.values().flatten().copied());
        trunks.retain(|number, _| !listed.contains(number));
        trunks.into_values().flatten().collect()
    }
}

fn leaves_of_trunk(page: &[u8]) -> Option<BTreeSet<PageNumber>> {
    let count = usize::try_from(number_at(page, 4)?).ok()?;
    let leaves = page.get(8..)?.as_chunks().0.get(..count)?;
    Some(leaves.iter().copied().map(u32::from_be_bytes).collect())
}

/// A write-ahead log up to its first wrong checksum, as SQLite would read it.
#[derive(Default)]
struct WalFrames {
    /// The offset of each page's latest content.
    committed: HashMap<PageNumber, u64>,
    /// The size of the database after the last commit.
    page_count: Option<PageNumber>,
    /// Whether the last complete commit is followed by frames that are not left over from an earlier log.
    has_unread: bool,
}

impl WalFrames {
    fn read(wal: &File, page_bytes: usize) -> Option<Self> {
        let mut header = [0; WAL_HEADER_BYTES];
        wal.read_exact_at(&mut header, 0).ok()?;
        let magic = number_at(&header, 0)?;
        let mut sum = WalChecksum {
            is_big_endian: magic & 1 == 1,
            sums: [0; 2],
        };
        sum.add(&header[..24]);
        let has_header = magic & !1 == WAL_MAGIC
            && sum.sums == [number_at(&header, 24)?, number_at(&header, 28)?];

        let mut frames = Self::default();
        let mut is_unbroken = true;
        let mut pending = Vec::new();
        let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
        let mut at = WAL_HEADER_BYTES as u64;
        while wal.read_exact_at(&mut frame, at).is_ok() {
            sum.add(&frame[..8]);
            sum.add(&frame[FRAME_HEADER_BYTES..]);
            let (number, page_count) = (number_at(&frame, 0)?, number_at(&frame, 4)?);
            let has_same_salts = frame[8..16] == header[16..24];
            frames.has_unread |= number != 0 && (has_same_salts || !has_header);
            is_unbroken &=
                has_same_salts && sum.sums == [number_at(&frame, 16)?, number_at(&frame, 20)?];
            pending.push((number, at + FRAME_HEADER_BYTES as u64));
            // Only the last frame of a commit has the size of the database.
            if is_unbroken && page_count != 0 {
                frames.committed.extend(pending.drain(..));
                frames.page_count = Some(page_count);
                frames.has_unread = false;
            }
            at += frame.len() as u64;
        }
        Some(frames)
    }
}

/// SQLite's cumulative checksum of a write-ahead log: each frame continues the sums of the frame before.
struct WalChecksum {
    is_big_endian: bool,
    sums: [u32; 2],
}

impl WalChecksum {
    fn add(&mut self, bytes: &[u8]) {
        for (at, word) in bytes.as_chunks().0.iter().enumerate() {
            let word = if self.is_big_endian {
                u32::from_be_bytes(*word)
            } else {
                u32::from_le_bytes(*word)
            };
            self.sums[at % 2] = self.sums[0].wrapping_add(self.sums[1]).wrapping_add(word);
        }
    }
}
