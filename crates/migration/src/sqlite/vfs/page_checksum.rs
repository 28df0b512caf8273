//! The checksum in the reserved bytes at the end of each page of a SQLite database.
//!
//! | bytes | content |
//! |---|---|
//! | 8 | xxh3 of the page without its reserved bytes, with the page's number as the seed; little-endian |
//! | 8 | padding, which nothing reads: see [`seal_in_frame`] |
//!
//! Pages are numbered from 1. SQLite ignores the reserved bytes, so other programs can read and write
//! the file. They leave a wrong checksum on each page that they change.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A file has page checksums if its pages have this size, and each has [`RESERVED_BYTES`] reserved bytes.
pub const PAGE_BYTES: usize = 4096;
pub const RESERVED_BYTES: usize = 16;
pub(super) const CHECKSUM_AT: usize = PAGE_BYTES - RESERVED_BYTES;
/// Where the file's header has the size of a page, and the number of reserved bytes.
const PAGE_BYTES_AT: usize = 16;
const RESERVED_BYTES_AT: usize = 20;

/// SQLite locks bytes of the page at 1 GiB, and never stores anything in it. So it has no checksum.
pub const LOCK_PAGE: u32 = (1 << 18) + 1;

pub(super) type Page = [u8; PAGE_BYTES];
type Checksum = [u8; 8];

/// Whether the file that begins with `header` has page checksums.
pub fn is_kept(header: &[u8]) -> bool {
    let Some(&[high, low, .., reserved]) = header.get(PAGE_BYTES_AT..=RESERVED_BYTES_AT) else {
        return false;
    };
    usize::from(u16::from_be_bytes([high, low])) == PAGE_BYTES
        && usize::from(reserved) == RESERVED_BYTES
}

/// Whether corruption has changed the number of reserved bytes in the header. The file then looks like
/// one without checksums, and SQLite would misread its long values.
pub(super) fn is_hidden_by_corruption(mut first_page: Page) -> bool {
    let was_kept = is_kept(&first_page);
    first_page[RESERVED_BYTES_AT] = RESERVED_BYTES.to_le_bytes()[0];
    !was_kept && is_intact(1, &first_page)
}

fn compute(number: u32, page: &[u8]) -> Checksum {
    xxh3_64_with_seed(&page[..CHECKSUM_AT], number.into()).to_le_bytes()
}

/// Stores the checksum in a page of [`PAGE_BYTES`].
pub fn seal(number: u32, page: &mut [u8]) {
    let checksum = compute(number, page);
    page[CHECKSUM_AT..][..checksum.len()].copy_from_slice(&checksum);
}

pub fn is_intact(number: u32, page: &[u8]) -> bool {
    page.len() == PAGE_BYTES && page[CHECKSUM_AT..].starts_with(&compute(number, page))
}

/// Like [`seal`], for a page on its way into the write-ahead log. Any program's checkpoint then copies
/// a page with a valid checksum.
///
/// SQLite has already computed the frame's own checksum, and a recovery would drop a frame that no longer
/// matches it. For each two 32-bit words `x` and `y`, that checksum does `s0 += x + s1` and `s1 += y + s0`
/// (<https://sqlite.org/fileformat2.html#checksum_algorithm>). So changing the words by `dx` and `dy`
/// changes the sums by `dx` and `dx + dy`. The two words of padding are chosen to cancel that change.
pub(super) fn seal_in_frame(number: u32, page: &mut Page) {
    let [old_x, old_y, ..] = reserved_words(page);
    seal(number, page);
    let [x, y, padding_x, padding_y] = reserved_words(page);
    let first_sum = x.wrapping_sub(old_x);
    let second_sum = y.wrapping_sub(old_y).wrapping_add(first_sum);
    let padding_x = padding_x.wrapping_sub(first_sum).wrapping_sub(second_sum);
    let padding_y = padding_y.wrapping_sub(second_sum);
    let words = [x, y, padding_x, padding_y].map(u32::to_ne_bytes);
    page[CHECKSUM_AT..].copy_from_slice(words.as_flattened());
}

/// The reserved bytes as words in native byte order: SQLite computes the frame checksums of a write-ahead
/// log in the byte order of the machine that began the log.
fn reserved_words(page: &Page) -> [u32; 4] {
    let (words, _) = page[CHECKSUM_AT..].as_chunks();
    std::array::from_fn(|at| u32::from_ne_bytes(words[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(number: u32) -> Page {
        let mut page = std::array::from_fn(|at| (at % 251).to_le_bytes()[0]);
        seal(number, &mut page);
        page
    }

    #[test]
    fn a_changed_zeroed_or_misplaced_page_fails() {
        assert!(is_intact(7, &sealed(7)));
        assert!(!is_intact(8, &sealed(7)));
        assert!(!is_intact(7, &[0; PAGE_BYTES]));
        for at in [0, CHECKSUM_AT - 1, CHECKSUM_AT, CHECKSUM_AT + 7] {
            let mut page = sealed(7);
            page[at] ^= 1;
            assert!(!is_intact(7, &page), "{at}");
        }
    }

    #[test]
    fn the_stored_bytes_never_change() {
        assert_eq!(
            sealed(7)[CHECKSUM_AT..][..8],
            [68, 206, 157, 25, 160, 92, 23, 113]
        );
    }
}
