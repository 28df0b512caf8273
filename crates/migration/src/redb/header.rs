//! Reads a redb file's header without redb: the format version, whether the file was closed
//! cleanly, and which commit it holds.
//!
//! Source: `tree_store/page_store/header.rs` of redb 2.6.4 and 5.0.1. The first
//! 64 bytes hold the magic number, at byte 9 a byte of flags, and the layout;
//! two commit slots of 128 bytes follow, each protected by xxh3-128.
//!
//! Why Aspen reads the header itself: no release of redb reads all format versions. Also, redb
//! silently falls back to the previous commit when the slot of the newest commit is corrupt. A
//! migration must not do that.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use xxhash_rust::xxh3::xxh3_128;

use crate::rows::kind::MAGIC;
use aspen_base::fs::durable;

/// The length of the header: 64 bytes and the two commit slots.
pub(crate) const HEADER_BYTES: usize = 320;

/// The byte of flags.
const FLAGS_OFFSET: usize = 9;
/// Which of the two commit slots is the primary one.
const PRIMARY_BIT: u8 = 1;
const RECOVERY_REQUIRED_BIT: u8 = 2;
const TWO_PHASE_COMMIT_BIT: u8 = 4;
/// Five numbers of four bytes each: the page size, the header pages per region, the data pages per
/// full region, the number of full regions, and the data pages of the last, partial region.
const LAYOUT_OFFSET: usize = 12;
/// In format 2, the number of the page that says which regions have free pages.
const TRACKER_OFFSET: usize = 32;
const SLOT_OFFSETS: [usize; 2] = [64, 192];
const SLOT_BYTES: usize = 128;
/// Bytes of a tree's root: page number, checksum, number of rows.
pub(crate) const ROOT_BYTES: usize = 32;

// Offsets within a commit slot, whose first byte is the file format version.
/// One byte for each tree, which says whether the tree has a root.
const HAS_ROOT_OFFSET: usize = 1;
/// The roots of three trees: see [`Commit::roots`].
const ROOT_OFFSETS: [usize; 3] = [8, 40, 72];
const TRANSACTION_ID_OFFSET: usize = 104;
/// The slot's checksum, which covers all bytes of the slot before this offset.
const CHECKSUM_OFFSET: usize = 112;

/// The content of a commit slot. The slot's checksum is verified, except in a commit from
/// [`Header::fallback`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The file format version: 2 or 3 are read by this release.
    pub version: u8,
    /// The commit's transaction id; a newer commit has a larger one.
    pub transaction_id: u64,
    /// The roots of three trees: the user's (that is, Aspen's) tables, redb's own tables, and in
    /// format 2 the freed pages. `None` if a tree is empty. A root includes the checksum of its
    /// tree, so equal roots mean equal data.
    pub(crate) roots: [Option<[u8; ROOT_BYTES]>; 3],
}

impl Commit {
    /// The root of the user's tables.
    #[must_use]
    pub(crate) fn user_root(&self) -> Option<[u8; ROOT_BYTES]> {
        self.roots[0]
    }
}

/// Pages of a full region. The number is the same in every file: no release of redb lets a program
/// configure it.
const REGION_PAGES: u64 = 1 << 20;
/// The maximum number of header pages of a region. Since format 3 there may be none.
const MAX_REGION_HEADER_PAGES: u64 = 130;
/// The maximum [`page_order`] of the page that [`TRACKER_OFFSET`] names. Order 8 means 1 MiB; even
/// a file of 16 TiB needs only 32 KiB for this page.
const MAX_TRACKER_ORDER: u64 = 8;

/// A file up to this length is accepted even if it is almost completely sparse. A longer one is
/// checked, because redb allocates 270 KB of memory for each 4 GiB of a file, even for holes.
const MAX_SPARSE_BYTES: u64 = 1 << 30;
/// For a longer file, the maximum ratio of its length to its size on the disk. The ratio is
/// generous, because an intact file can be sparse, too: redb doubles the length of a full file, and a
/// file system may compress the data.
const MAX_SPARSE_RATIO: u64 = 1024;

/// Where in a file its pages are.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// Bytes of the smallest page.
    pub(crate) page_bytes: u64,
    /// Header pages of each region.
    region_header_pages: u64,
    /// Pages of a full region.
    region_pages: u64,
    /// The page number at [`TRACKER_OFFSET`].
    tracker: u64,
    /// Bytes of the file.
    pub(crate) file_bytes: u64,
}

impl Layout {
    /// Whether the region layout is one that a release of redb writes. No checksum protects these
    /// numbers, and redb 2.6.4 allocates as much memory as they ask for.
    #[must_use]
    pub(crate) fn has_standard_regions(&self) -> bool {
        self.region_pages == REGION_PAGES
            && self.region_header_pages <= MAX_REGION_HEADER_PAGES
            && page_order(self.tracker) <= MAX_TRACKER_ORDER
    }

    /// The offset and the length of the page `number`; `None` if the file has no such page. A page
    /// number has 20 bits for the index in the region and 20 bits for the region. Its top 5 bits
    /// are the order of the page.
    #[must_use]
    pub(crate) fn locate(&self, number: u64) -> Option<(u64, u64)> {
        const INDEX_MASK: u64 = 0xf_ffff;
        let order = page_order(number);
        let (region, index) = ((number >> 20) & INDEX_MASK, number & (INDEX_MASK >> order));
        let first = index << order;
        if first + (1 << order) > self.region_pages {
            return None;
        }
        let pages_before = region.checked_mul(self.region_header_pages + self.region_pages)?;
        let page = pages_before.checked_add(1 + self.region_header_pages + first)?;
        let (at, length) = (
            page.checked_mul(self.page_bytes)?,
            self.page_bytes.checked_mul(1 << order)?,
        );
        (at.checked_add(length)? <= self.file_bytes).then_some((at, length))
    }
}

/// The order of the page `number`: the page is 2^order times as long as the smallest page.
pub(super) fn page_order(number: u64) -> u64 {
    number >> 59
}

/// A redb file's header.
#[derive(Clone, Debug)]
pub struct Header {
    bytes: [u8; HEADER_BYTES],
    length: u64,
}

/// Why a header cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    /// The file cannot be read.
    #[error("cannot read the header")]
    Read(#[source] io::Error),
    /// The file is shorter than any redb file.
    #[error("the file has {0} bytes, which is too short for a redb database")]
    TooShort(u64),
    /// The file does not begin as a redb file does.
    #[error("the file does not begin like a redb database")]
    NotRedb,
    /// The slot that the primary flag names does not match its checksum.
    #[error("the header's commit slot {0} does not match its checksum")]
    SlotCorrupt(usize),
    /// The primary flag names the older of the two commits, and the newer one has other data.
    #[error("the header points at commit {primary}, but holds the newer commit {secondary}")]
    StalePrimary {
        /// The transaction that the flag names.
        primary: u64,
        /// The newer transaction in the other slot.
        secondary: u64,
    },
    /// Nearly all of the file is a hole.
    #[error(
        "the file is almost completely sparse: it is {length} bytes long, but uses only {on_disk} bytes on the disk"
    )]
    Sparse {
        /// Its length.
        length: u64,
        /// The bytes that are allocated for it on the disk.
        on_disk: u64,
    },
    /// The file ends before its last page.
    #[error(
        "it has {length} bytes and should have {expected}, as if a copy of it had been cut short"
    )]
    Truncated {
        /// The length of the file.
        length: u64,
        /// The length that the file should have according to its header.
        expected: u64,
    },
}

impl Header {
    /// Reads the header of `file`.
    ///
    /// # Errors
    /// When the file cannot be read, is too short, is almost completely sparse, or is no redb
    /// database.
    pub fn read(file: &File) -> Result<Self, HeaderError> {
        let metadata = file.metadata().map_err(HeaderError::Read)?;
        let (length, on_disk) = (metadata.len(), metadata.blocks() * 512);
        let min_on_disk = length / MAX_SPARSE_RATIO;
        // Some file systems always report zero blocks. Others update the count late.
        let seems_sparse = length > MAX_SPARSE_BYTES && on_disk > 0 && on_disk < min_on_disk;
        if seems_sparse && !durable::has_data(file, min_on_disk) {
            return Err(HeaderError::Sparse { length, on_disk });
        }
        let mut bytes = [0; HEADER_BYTES];
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => Self::parse(bytes, length),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(HeaderError::TooShort(length))
            }
            Err(error) => Err(HeaderError::Read(error)),
        }
    }

    /// Parses a header's bytes. `length` is the length of the file that they come from.
    ///
    /// # Errors
    /// When they are not a redb database's.
    pub fn parse(bytes: [u8; HEADER_BYTES], length: u64) -> Result<Self, HeaderError> {
        if bytes.starts_with(&MAGIC) {
            Ok(Self { bytes, length })
        } else {
            Err(HeaderError::NotRedb)
        }
    }

    /// Whether the last process to write the file closed it.
    #[must_use]
    pub fn closed_cleanly(&self) -> bool {
        self.bytes[FLAGS_OFFSET] & RECOVERY_REQUIRED_BIT == 0
    }

    /// Whether redb recovers the file when it opens it: the last writer did not
    /// close it, or it has another length than its header says.
    #[must_use]
    pub(crate) fn needs_recovery(&self) -> bool {
        !self.closed_cleanly() || self.length != self.expected_length()
    }

    /// Whether redb uses the commit that the primary flag names, without checking the other.
    fn trusts_primary_flag(&self) -> bool {
        self.closed_cleanly() || self.bytes[FLAGS_OFFSET] & TWO_PHASE_COMMIT_BIT != 0
    }

    /// The newer commit that redb's repair rolled back, if a process died in this repair. redb
    /// tries this commit first when it opens the file.
    #[must_use]
    pub(crate) fn rolled_back_commit(&self) -> Option<Commit> {
        let slots = [self.primary() ^ 1, self.primary()].map(|n| self.slot(n).ok());
        let [Some(other), Some(primary)] = slots else {
            return None;
        };
        let newer = other.transaction_id > primary.transaction_id;
        (newer && self.closed_cleanly() && self.repair_was_interrupted()).then_some(other)
    }

    /// Whether a process died in redb's repair. In format 3, a repair first clears the flag that
    /// asks for recovery, and then ends with a two-phase commit. Between these two steps the
    /// two-phase flag is not set, and the rolled-back commit is still in the file.
    fn repair_was_interrupted(&self) -> bool {
        let version = self.bytes[SLOT_OFFSETS[self.primary()]];
        version == 3 && self.bytes[FLAGS_OFFSET] & TWO_PHASE_COMMIT_BIT == 0
    }

    fn primary(&self) -> usize {
        usize::from(self.bytes[FLAGS_OFFSET] & PRIMARY_BIT != 0)
    }

    fn slot(&self, n: usize) -> Result<Commit, HeaderError> {
        let slot = &self.bytes[SLOT_OFFSETS[n]..SLOT_OFFSETS[n] + SLOT_BYTES];
        let (content, checksum) = slot.split_at(CHECKSUM_OFFSET);
        if checksum == xxh3_128(content).to_le_bytes() {
            Ok(self.unverified_slot(n))
        } else {
            Err(HeaderError::SlotCorrupt(n))
        }
    }

    fn unverified_slot(&self, n: usize) -> Commit {
        let slot = SLOT_OFFSETS[n];
        let version = self.bytes[slot];
        let root = |tree: usize| {
            // Only format 2 has the third tree, that of freed pages.
            let exists =
                self.bytes[slot + HAS_ROOT_OFFSET + tree] != 0 && (tree < 2 || version == 2);
            exists.then(|| self.field(slot + ROOT_OFFSETS[tree]))
        };
        Commit {
            version,
            transaction_id: u64::from_le_bytes(self.field(slot + TRANSACTION_ID_OFFSET)),
            roots: [0, 1, 2].map(root),
        }
    }

    /// The `N` bytes at the offset `at`.
    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        std::array::from_fn(|n| self.bytes[at + n])
    }

    /// The commit that a reader of this file must see:
    ///
    /// - In a file that was not closed, the newer one whose checksum is valid. A process may have
    ///   died after it wrote a commit and before it changed the primary flag.
    /// - In a file that was closed cleanly, and after a two-phase commit, the one that the primary
    ///   flag names, as in redb. No checksum protects the flag. So a newer commit with different
    ///   data is an error: most likely a bit has flipped. A newer commit is not an error if it has
    ///   the same data, or if a repair rolled it back: a process that dies while it closes or
    ///   repairs the file leaves such commits.
    ///
    /// # Errors
    /// When the primary slot is corrupt (even if the other slot is valid), or the primary flag
    /// hides newer data.
    pub fn commit(&self) -> Result<Commit, HeaderError> {
        let primary = self.slot(self.primary())?;
        // The other slot matters only if it holds a newer commit. If it is corrupt, it holds none.
        match self.slot(self.primary() ^ 1) {
            Ok(other) if other.transaction_id > primary.transaction_id => {
                if !self.trusts_primary_flag() {
                    Ok(other)
                } else if other.user_root() == primary.user_root() || self.repair_was_interrupted()
                {
                    Ok(primary)
                } else {
                    Err(HeaderError::StalePrimary {
                        primary: primary.transaction_id,
                        secondary: other.transaction_id,
                    })
                }
            }
            _ => Ok(primary),
        }
    }

    /// The commit that redb goes back to when the current one fails its checksums. `None` if redb
    /// trusts the primary flag (it does not go back then), if [`commit`](Self::commit) fails, or if
    /// both slots hold the same commit. The slot of the returned commit is not verified, because
    /// redb uses the slot even if its checksum is wrong.
    #[must_use]
    pub(crate) fn fallback(&self) -> Option<Commit> {
        if self.trusts_primary_flag() {
            return None;
        }
        let current = self.commit().ok()?;
        let slots = [self.primary(), self.primary() ^ 1].map(|n| self.unverified_slot(n));
        slots.into_iter().find(|slot| *slot != current)
    }

    /// The byte ranges of two commit slots: that of the [`fallback`](Self::fallback), then that of the
    /// current commit. Copying the first over the second drops the current commit.
    pub(crate) fn slots_for_rollback(&self) -> Option<[std::ops::Range<usize>; 2]> {
        let earlier = usize::from(self.fallback()? == self.unverified_slot(1));
        Some([earlier, earlier ^ 1].map(|n| SLOT_OFFSETS[n]..SLOT_OFFSETS[n] + SLOT_BYTES))
    }

    /// Fails when the file is shorter than its header says. redb would fail too, but with a message
    /// that only its developers understand. A file of format 3 that was not closed may differ from the
    /// length in its header, but only by whole pages: redb's repair finds out which pages are missing.
    pub(crate) fn check_length(&self) -> Result<(), HeaderError> {
        let length = self.length;
        let version = self.bytes[SLOT_OFFSETS[self.primary()]];
        let expected = if version == 2 || self.closed_cleanly() {
            self.expected_length()
        } else {
            length.next_multiple_of(self.layout().page_bytes.max(1))
        };
        if length < expected {
            return Err(HeaderError::Truncated { length, expected });
        }
        Ok(())
    }

    /// Where the pages are.
    #[must_use]
    pub fn layout(&self) -> Layout {
        let [page_bytes, region_header_pages, region_pages, ..] = self.layout_fields();
        Layout {
            page_bytes,
            region_header_pages,
            region_pages,
            tracker: u64::from_le_bytes(self.field(TRACKER_OFFSET)),
            file_bytes: self.length,
        }
    }

    /// Whether the header declares at least one data page. redb refuses a file that has none.
    pub(crate) fn counts_pages(&self) -> bool {
        let [.., full_regions, last_pages] = self.layout_fields();
        full_regions > 0 || last_pages > 0
    }

    /// In a file of format 3, fails if the version byte of the secondary commit slot is corrupt.
    /// Aspen's reader needs only the current slot, but redb refuses a file unless it knows the versions
    /// of both slots.
    pub(crate) fn check_slot_versions(&self) -> Result<(), HeaderError> {
        let other = self.primary() ^ 1;
        let [own_version, other_version] =
            [self.primary(), other].map(|n| self.bytes[SLOT_OFFSETS[n]]);
        if own_version == 3 && other_version != 3 {
            self.slot(other)?;
        }
        Ok(())
    }

    fn layout_fields(&self) -> [u64; 5] {
        [0, 1, 2, 3, 4].map(|n| u64::from(u32::from_le_bytes(self.field(LAYOUT_OFFSET + 4 * n))))
    }

    /// The length of all regions and the page before them.
    fn expected_length(&self) -> u64 {
        let [
            page_bytes,
            header_pages,
            data_pages,
            full_regions,
            last_pages,
        ] = self.layout_fields();
        let last = if last_pages == 0 {
            0
        } else {
            header_pages + last_pages
        };
        full_regions
            .saturating_mul(header_pages + data_pages)
            .saturating_add(last + 1)
            .saturating_mul(page_bytes)
    }

    /// Identifies the content without reading it: the commit slots hold the checksum of the whole
    /// tree. Only the primary flag is included, because it selects the commit. The other flags are
    /// left out, because they change as soon as a process opens the file for writing. redb 4 also
    /// commits when it closes such a file: that changes the fingerprint, although no row changes.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let mut bytes = self.bytes;
        bytes[FLAGS_OFFSET] &= PRIMARY_BIT;
        let mut identity = bytes.to_vec();
        identity.extend_from_slice(&self.length.to_le_bytes());
        format!("redb-{:032x}", xxh3_128(&identity))
    }
}

#[cfg(test)]
mod tests;
