//! Hand-made redb files with valid checksums. A failing disk does not produce such a file, but an
//! attacker can.
//!
//! This module parses the layout independently of the code under test.

use std::collections::BTreeSet;
use std::path::Path;

use aspen::internal::migration::{Conversion, RunInfo, convert};
use aspen::internal::rows::FileKind;
use aspen::{Control, NoObserver};
use xxhash_rust::xxh3::xxh3_128;

pub(crate) const PAGE: usize = 4096;
const FLAGS: usize = 9;
const NOT_CLOSED: u8 = 2;
/// Pages before a region's, and pages of the last region.
const REGION_HEAD: usize = 16;
const LAST_REGION: usize = 28;
const SLOTS: [usize; 2] = [64, 192];
/// The roots of user tables, redb's own tables and freed pages in a slot.
const ROOTS: [usize; 3] = [8, 40, 72];
const LEAF: u8 = 1;
const BRANCH: u8 = 2;
/// Levels below which a checksum is left as it is.
const MAX_DEPTH: usize = 200;

/// A page and its checksum, as its parent names it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Child {
    pub(crate) number: u64,
    pub(crate) checksum: u128,
}

/// Bytes of keys and values where all have the same.
#[derive(Clone, Copy)]
struct Widths {
    key: Option<usize>,
    value: Option<usize>,
}

const ANY: Widths = Widths {
    key: None,
    value: None,
};

/// The bytes of a redb file.
#[derive(Clone)]
pub(crate) struct Pages(pub(crate) Vec<u8>);

impl Pages {
    fn number<const N: usize>(&self, at: usize) -> Option<[u8; N]> {
        self.0.get(at..at.checked_add(N)?)?.try_into().ok()
    }

    fn u32(&self, at: usize) -> Option<usize> {
        usize::try_from(u32::from_le_bytes(self.number(at)?)).ok()
    }

    fn count(&self, page: usize) -> usize {
        let count = self.number(page + 2).unwrap_or_default();
        usize::from(u16::from_le_bytes(count))
    }

    fn first_page(&self) -> usize {
        1 + self.u32(REGION_HEAD).unwrap()
    }

    fn slot(&self) -> usize {
        SLOTS[usize::from(self.0[FLAGS] & 1)]
    }

    /// Where the page `number` begins; only the first region counts.
    fn place(&self, number: u64) -> Option<usize> {
        let nth = usize::try_from(number & 0xf_ffff).ok()? << (number >> 59);
        let at = (self.first_page() + nth) * PAGE;
        (at + PAGE <= self.0.len()).then_some(at)
    }

    /// As a process leaves it that dies: redb recovers it when it opens it.
    pub(crate) fn not_closed(&mut self) {
        self.0[FLAGS] |= NOT_CLOSED;
    }

    /// Puts a page at the end of the file.
    pub(crate) fn append(&mut self, page: &[u8]) -> Child {
        let at = self.0.len();
        self.0.extend_from_slice(page);
        self.0.resize(at + PAGE, 0);
        let last = u32::try_from(self.u32(LAST_REGION).unwrap() + 1).unwrap();
        self.0[LAST_REGION..LAST_REGION + 4].copy_from_slice(&last.to_le_bytes());
        self.child(at, page)
    }

    /// Puts a page into the last of `free`, which redb does not use.
    pub(crate) fn put(&mut self, free: &mut Vec<usize>, page: &[u8]) -> Child {
        let at = free.pop().expect("a free page") * PAGE;
        self.0[at..at + page.len()].copy_from_slice(page);
        self.child(at, page)
    }

    fn child(&self, at: usize, page: &[u8]) -> Child {
        Child {
            number: (at / PAGE - self.first_page()) as u64,
            checksum: xxh3_128(page),
        }
    }

    /// Pages of zeros, the last of which redb does not use.
    pub(crate) fn free(&self) -> Vec<usize> {
        let pages = self.0.as_chunks::<PAGE>().0.iter().enumerate();
        let zeros = pages.filter(|(_, page)| page.iter().all(|&byte| byte == 0));
        zeros.map(|(number, _)| number).collect()
    }

    /// The bytes of each pair's value in a leaf, with the key before it.
    fn pairs(&self, page: usize) -> Vec<(usize, std::ops::Range<usize>)> {
        let count = self.count(page);
        let ends = |n: usize| Some(page + self.u32(page + 4 + 4 * n)?);
        let mut pairs = Vec::new();
        for n in 0..count {
            let key = if n == 0 {
                Some(page + 4 + 8 * count)
            } else {
                ends(n - 1)
            };
            let start = ends(count + n - 1);
            if let (Some(key), Some(start), Some(end)) = (key, start, ends(count + n)) {
                pairs.push((key, start..end));
            }
        }
        pairs
    }

    /// Makes `root` the tree of a user's table, and seals the file.
    pub(crate) fn set_table(&mut self, name: &str, kind: u8, root: Child, rows: u64) {
        let number = self.number(self.slot() + ROOTS[0]).unwrap();
        let tables = self.place(u64::from_le_bytes(number)).unwrap();
        assert_eq!(self.0[tables], LEAF, "few tables fit into one page");
        let pairs = self.pairs(tables);
        let named = |key: usize| self.0[key..].starts_with(name.as_bytes());
        let table = pairs.into_iter().find(|(key, _)| named(*key)).unwrap().1;
        let table = &mut self.0[table];
        (table[0], table[9]) = (kind, 1);
        table[1..9].copy_from_slice(&rows.to_le_bytes());
        table[10..18].copy_from_slice(&root.number.to_le_bytes());
        table[18..34].copy_from_slice(&root.checksum.to_le_bytes());
        table[34..42].copy_from_slice(&rows.to_le_bytes());
        self.seal();
    }

    /// Gives every page of the current commit the checksum that it has, from the
    /// leaves to the header. Answers where these pages begin.
    pub(crate) fn seal(&mut self) -> Vec<usize> {
        let (slot, mut seen) = (self.slot(), BTreeSet::new());
        let freed = Widths {
            key: Some(16),
            value: None,
        };
        for (tree, root) in ROOTS.into_iter().enumerate() {
            if self.0[slot + 1 + tree] != 0 {
                let widths = if tree == 2 { freed } else { ANY };
                self.seal_root(slot + root, widths, tree != 2, &mut seen, 0);
            }
        }
        let checksum = xxh3_128(&self.0[slot..slot + 112]);
        self.0[slot + 112..slot + 128].copy_from_slice(&checksum.to_le_bytes());
        seen.into_iter().collect()
    }

    /// `at` holds a page number and the checksum behind it.
    fn seal_root(
        &mut self,
        at: usize,
        widths: Widths,
        tables: bool,
        seen: &mut BTreeSet<usize>,
        depth: usize,
    ) {
        let number = self.number(at).map(u64::from_le_bytes);
        let checksum = number.and_then(|n| self.seal_page(n, widths, tables, seen, depth));
        if let Some(checksum) = checksum {
            self.0[at + 8..at + 24].copy_from_slice(&checksum.to_le_bytes());
        }
    }

    fn seal_page(
        &mut self,
        number: u64,
        widths: Widths,
        tables: bool,
        seen: &mut BTreeSet<usize>,
        depth: usize,
    ) -> Option<u128> {
        let page = self.place(number)?;
        if depth < MAX_DEPTH && seen.insert(page) {
            if self.0[page] == BRANCH {
                let children = self.count(page) + 1;
                for child in 0..children {
                    let (checksum, number) =
                        (page + 8 + 16 * child, page + 8 + 16 * children + 8 * child);
                    let number = u64::from_le_bytes(self.number(number)?);
                    if let Some(sum) = self.seal_page(number, widths, tables, seen, depth + 1) {
                        let place = self.0.get_mut(checksum..checksum + 16)?;
                        place.copy_from_slice(&sum.to_le_bytes());
                    }
                }
            } else if tables {
                for (_, table) in self.pairs(page) {
                    let width = |at| match self.0.get(table.start + at) {
                        Some(0) | None => None,
                        Some(_) => self.u32(table.start + at + 1),
                    };
                    let widths = Widths {
                        key: width(42),
                        value: width(47),
                    };
                    if self.0.get(table.start + 9).is_some_and(|&root| root != 0) {
                        self.seal_root(table.start + 10, widths, false, seen, depth + 1);
                    }
                }
            }
        }
        let end = self.end(page, widths)?;
        Some(xxh3_128(self.0.get(page..page.checked_add(end)?)?))
    }

    /// How much of a page its checksum covers.
    fn end(&self, page: usize, widths: Widths) -> Option<usize> {
        let count = self.count(page);
        let last = count.checked_sub(1)?;
        let behind = |at: usize, width: Option<usize>| width.map(|width| at + width * count);
        if self.0[page] == BRANCH {
            let keys = 8 + 24 * (count + 1);
            return behind(keys, widths.key).or_else(|| self.u32(page + keys + 4 * last));
        }
        let ends = 4 * count * usize::from(widths.key.is_none());
        if widths.value.is_none() {
            return self.u32(page + 4 + ends + 4 * last);
        }
        let keys = behind(4, widths.key).or_else(|| self.u32(page + 4 + 4 * last));
        behind(keys?, widths.value)
    }

    /// Changes a byte of one of `pages`, more often where a page says what is in
    /// it, and seals the file again. `below` draws a number below another.
    pub(crate) fn mutate(&mut self, pages: &[usize], mut below: impl FnMut(usize) -> usize) {
        let page = pages[below(pages.len())];
        let within = [8, 64, 512, PAGE][below(4)];
        self.0[page + below(within)] = u8::try_from(below(256)).unwrap();
        self.seal();
    }
}

/// A leaf of texts.
pub(crate) fn leaf(pairs: &[(&str, &str)]) -> Vec<u8> {
    let mut page = head(LEAF, pairs.len());
    let mut end = page.len() + 8 * pairs.len();
    let keys = pairs.iter().map(|(key, _)| key);
    let values = pairs.iter().map(|(_, value)| value);
    for text in keys.clone().chain(values.clone()) {
        end += text.len();
        page.extend_from_slice(&u32::try_from(end).unwrap().to_le_bytes());
    }
    keys.chain(values)
        .for_each(|text| page.extend_from_slice(text.as_bytes()));
    page
}

/// A branch with texts between its children.
pub(crate) fn branch(children: &[Child], keys: &[&str]) -> Vec<u8> {
    assert_eq!(children.len(), keys.len() + 1);
    let mut page = head(BRANCH, keys.len());
    page.extend_from_slice(&[0; 4]);
    children
        .iter()
        .for_each(|child| page.extend_from_slice(&child.checksum.to_le_bytes()));
    children
        .iter()
        .for_each(|child| page.extend_from_slice(&child.number.to_le_bytes()));
    let mut end = page.len() + 4 * keys.len();
    for key in keys {
        end += key.len();
        page.extend_from_slice(&u32::try_from(end).unwrap().to_le_bytes());
    }
    keys.iter()
        .for_each(|key| page.extend_from_slice(key.as_bytes()));
    page
}

fn head(kind: u8, count: usize) -> Vec<u8> {
    let count = u16::try_from(count).unwrap().to_le_bytes();
    vec![kind, 0, count[0], count[1]]
}

/// Migrates `bytes` in this process, in the empty directory `dir`: how many keys
/// the copy has, or why there is none.
pub(crate) fn migrate(dir: &Path, bytes: &[u8]) -> Result<u64, String> {
    let (source, target) = (dir.join("crafted.redb"), dir.join("target.db"));
    std::fs::write(&source, bytes).unwrap();
    let request = Conversion {
        source: &source,
        target: &target,
        target_kind: FileKind::Sqlite,
        for_legacy: false,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
        run_info: &RunInfo::now("a test"),
    };
    let control = Control::new(&NoObserver);
    let converted = convert(&request, &control);
    converted
        .map(|done| done.record.keys)
        .map_err(|error| error.to_string())
}
