//! Defects that the loader could have. Each is planted in the pages of a copy, with valid checksums.

use super::*;
use crate::sqlite::vfs::page_checksum::PAGE_BYTES;
use aspen_base::os::exit::Exit;

/// Where the header has the number of pages.
const PAGE_COUNT_AT: usize = 28;
/// The roots of the pairs and of their index. In these copies, each is the only branch of its tree.
const TABLE_ROOT: usize = 2;
const INDEX_ROOT: usize = 3;

struct Pages(Vec<u8>);

impl Pages {
    fn start_of(number: usize) -> usize {
        (number - 1) * PAGE_BYTES
    }

    fn number_at<const BYTES: usize>(&self, at: usize) -> usize {
        let bytes = self.0[at..at + BYTES].iter();
        bytes.fold(0, |number, byte| number << 8 | usize::from(*byte))
    }

    /// Where the first cell of a branch is. It begins with the number of a child.
    fn first_cell(&self, branch: usize) -> usize {
        let start = Self::start_of(branch);
        assert!([0x02, 0x05].contains(&self.0[start]), "no branch");
        start + self.number_at::<2>(start + 12)
    }

    /// Where the first leaf below `root` begins.
    fn first_leaf(&self, root: usize) -> usize {
        Self::start_of(self.number_at::<4>(self.first_cell(root)))
    }

    fn replace_text(&mut self, from: usize, old: &str, new: &str) {
        let mut windows = self.0[from..].windows(old.len());
        let at = from + windows.position(|text| text == old.as_bytes()).unwrap();
        self.0[at..at + new.len()].copy_from_slice(new.as_bytes());
    }

    fn swap_first_cells(&mut self, leaf: usize) {
        self.0[leaf + 8..leaf + 12].rotate_left(2);
    }
}

fn wrong_separator_in_the_table(pages: &mut Pages) {
    // It is a row ID of two bytes.
    let at = pages.first_cell(TABLE_ROOT) + 5;
    pages.0[at] -= 1;
}

fn wrong_separator_in_the_index(pages: &mut Pages) {
    pages.replace_text(pages.first_cell(INDEX_ROOT), "key-", "kex-");
}

/// The branch has only its rightmost child left.
fn leaf_that_its_parent_lacks(pages: &mut Pages) {
    let start = Pages::start_of(TABLE_ROOT);
    pages.0[start + 3..start + 5].fill(0);
}

fn page_that_was_never_written(pages: &mut Pages) {
    let start = pages.first_leaf(INDEX_ROOT);
    pages.0[start..start + PAGE_BYTES].fill(0);
}

fn page_that_no_tree_has(pages: &mut Pages) {
    pages.0.extend([0; PAGE_BYTES]);
    let count = u32::try_from(pages.0.len() / PAGE_BYTES).unwrap();
    pages.0[PAGE_COUNT_AT..][..4].copy_from_slice(&count.to_be_bytes());
}

fn swapped_rows(pages: &mut Pages) {
    pages.swap_first_cells(pages.first_leaf(TABLE_ROOT));
}

fn swapped_index_entries(pages: &mut Pages) {
    pages.swap_first_cells(pages.first_leaf(INDEX_ROOT));
}

fn swapped_values(pages: &mut Pages) {
    let leaf = pages.first_leaf(TABLE_ROOT);
    pages.replace_text(leaf, "key-002value-002", "key-002value-003");
    pages.replace_text(leaf, "key-003value-003", "key-003value-002");
}

fn copy_with(defect: fn(&mut Pages)) -> WrittenCopy {
    let copy = WrittenCopy::sqlite();
    let mut pages = Pages(std::fs::read(&copy.path).unwrap());
    defect(&mut pages);
    copy.file.write_all_at(&pages.0, 0).unwrap();
    copy
}

/// The exit code of a verification, without a sample and with one.
fn exits(copy: &WrittenCopy) -> [Exit; 2] {
    let exit = |verified: Result<(), TargetError>| {
        verified.map_or_else(|error| error.exit(), |()| Exit::Ok)
    };
    copy.verify_sqlite().map(exit)
}

#[test]
fn a_defect_in_the_structure_or_the_content_fails_a_copy_as_wrong_data() {
    let defects = [
        wrong_separator_in_the_table,
        leaf_that_its_parent_lacks,
        page_that_was_never_written,
        page_that_no_tree_has,
        swapped_rows,
        wrong_separator_in_the_index,
        swapped_index_entries,
        swapped_values,
    ];
    assert_eq!(exits(&copy_with(|_| {})), [Exit::Ok; 2]);
    for (n, defect) in defects.into_iter().enumerate() {
        let copy = copy_with(defect);
        copy.renew_page_checksums();
        assert_eq!(exits(&copy), [Exit::Data; 2], "defect {n}");
    }
}

/// The node would refuse to read such a page.
#[test]
fn a_wrong_checksum_on_any_page_fails_a_copy() {
    let copy = WrittenCopy::sqlite();
    let intact = std::fs::read(&copy.path).unwrap();
    let last = intact.len() / PAGE_BYTES;
    for number in (1..=16).chain([last / 2, last]) {
        let at = Pages::start_of(number + 1) - page_checksum::RESERVED_BYTES;
        let write = |byte| copy.file.write_all_at(&[byte], at as u64).unwrap();
        write(!intact[at]);
        assert_eq!(exits(&copy), [Exit::Data; 2], "page {number}");
        write(intact[at]);
    }
}
