//! The pages of a SQLite file, read without SQLite, which gives up at the first damage.
//!
//! Source of the layout: <https://sqlite.org/fileformat2.html>.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use super::PAGE_BYTES;
use crate::fs::sqlite_vfs::page_checksum;

/// Pages are counted from 1.
pub(crate) type PageNumber = u32;

/// The length of the database's header, at the beginning of page 1.
pub(super) const HEADER_BYTES: usize = 100;
pub(super) const TABLE_BRANCH: u8 = 0x05;
pub(super) const TABLE_LEAF: u8 = 0x0d;
pub(super) const INDEX_BRANCH: u8 = 0x02;
pub(super) const INDEX_LEAF: u8 = 0x0a;

/// Where the header says how many bytes at the end of each page SQLite leaves alone.
const RESERVED_BYTES_AT: usize = 20;
/// So many pages show the layout of a file, even if its first ones are lost.
const SAMPLE_PAGES: PageNumber = 64;

const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// Its lowest bit is set if the checksums are made of big-endian words.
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
    /// Whether any page has a right checksum. Other programs reserve bytes too.
    pub(crate) has_checksums: bool,
}

/// The pages that hold nothing. They keep their former content.
#[derive(Default)]
pub(crate) struct FreePages {
    pub(crate) pages: BTreeSet<PageNumber>,
    /// Whether the list is undamaged.
    pub(crate) is_whole: bool,
    /// Whether a page of the list fails its checksum.
    pub(crate) is_suspect: bool,
}

pub(super) fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl<'a> PageFile<'a> {
    /// `None` if `database` does not look like a state machine in SQLite, even apart from its header.
    pub(crate) fn new(database: &'a File, wal: Option<&'a File>) -> Option<Self> {
        let page_bytes = page_size(database)?;
        let in_wal = wal.and_then(|wal| committed_frames(wal, page_bytes));
        let in_wal = in_wal.unwrap_or_default();
        let in_file = database.metadata().ok()?.len().div_ceil(page_bytes as u64);
        let last_in_wal = in_wal.keys().max().copied().unwrap_or(0);
        let mut file = Self {
            database,
            wal,
            in_wal,
            page_bytes,
            usable_bytes: page_bytes,
            has_checksums: false,
            last_page: last_in_wal.max(in_file.try_into().ok()?),
        };
        file.has_checksums = file.finds_checksum();
        file.usable_bytes -= file.reserved_bytes();
        Some(file)
    }

    fn finds_checksum(&self) -> bool {
        let is_expected = self
            .read(1)
            .is_some_and(|header| page_checksum::is_kept(&header));
        let last = if is_expected {
            self.last_page
        } else {
            SAMPLE_PAGES
        };
        (1..=last).any(|number| {
            self.read(number)
                .is_some_and(|page| page_checksum::is_intact(number, &page))
        })
    }

    /// Whether `page` fails its checksum. In the write-ahead log, the checksum of its frame has passed.
    pub(super) fn is_suspect(&self, number: PageNumber, page: &[u8]) -> bool {
        self.has_checksums
            && !self.in_wal.contains_key(&number)
            && !page_checksum::is_intact(number, page)
    }

    /// The header may be damaged, so bytes that a row takes do not count as reserved.
    fn reserved_bytes(&self) -> usize {
        if self.has_checksums {
            return page_checksum::RESERVED_BYTES;
        }
        let header = self.read(1).filter(|page| page.starts_with(b"SQLite"));
        let stated = header.map_or(page_checksum::RESERVED_BYTES, |page| {
            page[RESERVED_BYTES_AT].into()
        });
        let ends = (1..=SAMPLE_PAGES).filter_map(|number| self.end_of_rows(number));
        stated.min(self.page_bytes - ends.max().unwrap_or(0))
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
        let mut free = FreePages::default();
        let expected = self.read_free_list(&mut free);
        free.is_whole = expected == u32::try_from(free.pages.len()).ok();
        free
    }

    /// Returns how many free pages the header counts; `None` if the list breaks off.
    fn read_free_list(&self, free: &mut FreePages) -> Option<u32> {
        let header = self.read(1).filter(|it| it.starts_with(b"SQLite"))?;
        let mut trunk = number_at(&header, 32)?;
        while trunk != 0 && free.pages.insert(trunk) {
            let page = self.read(trunk)?;
            let count = usize::try_from(number_at(&page, 4)?).ok()?;
            let leaves = page.get(8..)?.as_chunks().0.get(..count)?;
            free.is_suspect |= self.is_suspect(trunk, &page);
            free.pages
                .extend(leaves.iter().copied().map(u32::from_be_bytes));
            trunk = number_at(&page, 0)?;
        }
        number_at(&header, 36)
    }
}

/// The header may be damaged, so a size counts if page 2 or 3 begins like the page of a tree.
fn page_size(database: &File) -> Option<usize> {
    let mut header = [0; HEADER_BYTES];
    let _ = database.read_at(&mut header, 0);
    let stated = match u16::from_be_bytes([header[16], header[17]]) {
        1 => 1 << 16,
        bytes => u32::from(bytes),
    };
    let has_tree_at = |at: u32| {
        let mut kind = [0];
        let is_read = database.read_exact_at(&mut kind, at.into()).is_ok();
        is_read && [TABLE_BRANCH, TABLE_LEAF, INDEX_BRANCH, INDEX_LEAF].contains(&kind[0])
    };
    let fits = |bytes: &u32| *bytes >= 512 && (has_tree_at(*bytes) || has_tree_at(2 * bytes));
    let found = [PAGE_BYTES, stated].into_iter().filter(fits);
    let found = found.max_by_key(|bytes| *bytes == stated && has_tree_at(*bytes));
    let fallback = header.starts_with(b"SQLite").then_some(PAGE_BYTES);
    found.or(fallback)?.try_into().ok()
}

/// The offset of each page's latest content in the commits whose checksums are right.
fn committed_frames(wal: &File, page_bytes: usize) -> Option<HashMap<PageNumber, u64>> {
    let mut header = [0; WAL_HEADER_BYTES];
    wal.read_exact_at(&mut header, 0).ok()?;
    let magic = number_at(&header, 0).filter(|magic| magic & !1 == WAL_MAGIC)?;
    let mut sum = WalChecksum {
        is_big_endian: magic & 1 == 1,
        sums: [0; 2],
    };
    sum.add(&header[..24]);

    let mut committed = HashMap::new();
    let mut pending = Vec::new();
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
    let mut at = WAL_HEADER_BYTES as u64;
    while wal.read_exact_at(&mut frame, at).is_ok() {
        sum.add(&frame[..8]);
        sum.add(&frame[FRAME_HEADER_BYTES..]);
        let has_same_salts = frame[8..16] == header[16..24];
        if !has_same_salts || sum.sums != [number_at(&frame, 16)?, number_at(&frame, 20)?] {
            break;
        }
        pending.push((number_at(&frame, 0)?, at + FRAME_HEADER_BYTES as u64));
        let ends_commit = number_at(&frame, 4)? != 0;
        if ends_commit {
            committed.extend(pending.drain(..));
        }
        at += frame.len() as u64;
    }
    Some(committed)
}

/// It runs through the whole write-ahead log.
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
