//! Defects that the bulk loader could have in the index of a copy. Each leaves valid page checksums, and
//! passes SQLite's check of the b-trees.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64_with_seed;

const PAGE_BYTES: usize = 4096;
/// Where a page's checksum begins.
const USABLE_BYTES: usize = PAGE_BYTES - 16;
const INDEX_ROOT: usize = 3;
const INDEX_LEAF: u8 = 0x0a;
/// Where a page's header has the number of its cells, and the offset of its lowest cell.
const CELL_COUNT_AT: usize = 3;
const CONTENT_AT: usize = 5;

#[derive(Clone, Copy, Debug)]
pub enum Defect {
    /// In one entry.
    WrongKey,
    /// In one entry.
    WrongRowId,
    /// One leaf has no entries.
    EmptyPage,
    /// In one entry of each leaf, the length of the header takes two bytes. A scan decodes that, and a search
    /// does not.
    LongHeader,
}

impl Defect {
    pub const ALL: [Self; 4] = [
        Self::WrongKey,
        Self::WrongRowId,
        Self::EmptyPage,
        Self::LongHeader,
    ];

    /// The keys of the copy at `path` must be shorter than 58 bytes, and fill several pages.
    pub fn plant(self, path: &Path) {
        let bytes = std::fs::read(path).unwrap();
        let mut leaves = leaves_below(&bytes, INDEX_ROOT);
        assert!(leaves.len() > 1, "the index is too small");
        if !matches!(self, Self::LongHeader) {
            leaves = vec![leaves[leaves.len() / 2]];
        }
        let file = std::fs::File::options().write(true).open(path).unwrap();
        for number in leaves {
            let mut page = page_of(&bytes, number).to_vec();
            self.change(&mut page);
            let checksum = xxh3_64_with_seed(&page[..USABLE_BYTES], number as u64);
            page[USABLE_BYTES..][..8].copy_from_slice(&checksum.to_le_bytes());
            let at = (number - 1) * PAGE_BYTES;
            file.write_all_at(&page, at as u64).unwrap();
        }
    }

    /// A cell has the length of its record, that of the record's header, two types, a key and a row ID.
    fn change(self, leaf: &mut [u8]) {
        let cell = number_at::<2>(leaf, CONTENT_AT);
        let [record_bytes, header_bytes, key_type] = *leaf[cell..].first_chunk().unwrap();
        assert_eq!(header_bytes, 3, "the key is too long");
        match self {
            Self::WrongKey => leaf[cell + 3 + usize::from(key_type - 13) / 2] ^= 1,
            Self::WrongRowId => leaf[cell + usize::from(record_bytes)] ^= 1,
            Self::EmptyPage => {
                leaf.fill(0);
                leaf[0] = INDEX_LEAF;
                put_u16(leaf, CONTENT_AT, USABLE_BYTES);
            }
            Self::LongHeader => {
                leaf[cell - 1..][..3].copy_from_slice(&[record_bytes + 1, 0x80, header_bytes + 1]);
                let mut pointers = (0..number_at::<2>(leaf, CELL_COUNT_AT)).map(|n| 8 + 2 * n);
                let pointer = pointers.find(|at| number_at::<2>(leaf, *at) == cell);
                put_u16(leaf, pointer.unwrap(), cell - 1);
                put_u16(leaf, CONTENT_AT, cell - 1);
            }
        }
    }
}

fn page_of(bytes: &[u8], number: usize) -> &[u8] {
    &bytes[(number - 1) * PAGE_BYTES..][..PAGE_BYTES]
}

fn leaves_below(bytes: &[u8], number: usize) -> Vec<usize> {
    let page = page_of(bytes, number);
    if page[0] == INDEX_LEAF {
        return vec![number];
    }
    let cells = (0..number_at::<2>(page, CELL_COUNT_AT)).map(|n| number_at::<2>(page, 12 + 2 * n));
    // Each cell begins with a child, and the header has the last one.
    let children = cells.chain([8]).map(|at| number_at::<4>(page, at));
    children
        .flat_map(|child| leaves_below(bytes, child))
        .collect()
}

fn number_at<const BYTES: usize>(page: &[u8], at: usize) -> usize {
    let bytes = page[at..at + BYTES].iter();
    bytes.fold(0, |number, byte| number << 8 | usize::from(*byte))
}

fn put_u16(page: &mut [u8], at: usize, number: usize) {
    page[at..at + 2].copy_from_slice(&u16::try_from(number).unwrap().to_be_bytes());
}
