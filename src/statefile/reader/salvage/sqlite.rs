//! Reads around the damage of a SQLite file. The table has the keys and values, and its index has the
//! keys once more, each with its row's id. Damage rarely hits both, so the index names what the table
//! has lost, and tells the table's rows from outdated ones.
//!
//! Each key is saved once, from the first of these that has it:
//!
//! 1. a row that the index confirms: in a leaf that the table's root leads to, then in a leaf that has
//!    lost its parent, then in one that is both reached and listed as free;
//! 2. a row that the index does not confirm, unless its page may be a free one.
//!
//! A row is *suspect* if one of its pages fails its checksum, or if nothing intact shows that its page is in
//! use. Such rows come after all others. Other programs leave wrong checksums on good pages, so no row is
//! suspect if all rows together match their checksum.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{LostKeys, OtherTables, Salvaged, SalvagedSink, compare_with_checksum};
use crate::format::checksum::RowSum;
use crate::format::expiry::Expiries;
use crate::format::sqlite::pages::{PageFile, PageNumber};
use crate::format::sqlite::trees::{Column, TreeRow};
use crate::format::sqlite::{IDEMPOTENCY, KV, META, expiry};
use crate::statefile::reader::{Metadata, StopScan};

const KV_INDEX: &str = "sqlite_autoindex_state_machine_kv_1";
/// Every release makes these trees first, so their roots are known even without the schema.
const USUAL_ROOTS: [(&str, PageNumber); 3] = [(KV, 2), (KV_INDEX, 3), (META, 4)];

pub(super) fn salvage(file: &PageFile<'_>, sink: SalvagedSink<'_>) -> Result<Salvaged, StopScan> {
    let roots = roots(file);
    let mut other = OtherTables::default();
    let (expiries, has_all_ttls) =
        read_expiries(file, roots.get(expiry::TABLE), &mut other.expiries);
    let mut rescue = Rescue {
        file,
        sink: &mut |key, value, ttl| sink(key, value, ttl),
        expiries: &expiries,
        indexed: HashSet::new(),
        saved: HashSet::new(),
        suspect: BTreeSet::new(),
        postponed: Vec::new(),
        sum: RowSum::default(),
        has_lost_rows: false,
    };
    rescue.save_table(roots[KV], roots[KV_INDEX])?;

    let mut sum = rescue.sum;
    for row in roots
        .get(IDEMPOTENCY)
        .into_iter()
        .flat_map(|root| file.rows_of_table(*root))
    {
        if let [_, Column::Text(key), Column::Blob(record)] = row.columns.as_slice() {
            let index = row.id.cast_unsigned();
            sum += RowSum::idempotent(index, key, record);
            if file.has_checksums && !row.is_suspect {
                other
                    .idempotent_writes
                    .insert(index, (key.clone(), record.clone()));
            }
        }
    }
    other.records = read_records(file, roots[META]);
    let metadata = Metadata::new(other.records.clone())
        .ok()
        .map(|metadata| Metadata {
            expiries: expiries.clone(),
            ..metadata
        });
    let matches_checksum = metadata.and_then(|it| compare_with_checksum(&it, sum));
    if matches_checksum == Some(true) {
        return Ok(Salvaged {
            has_all_ttls: true,
            matches_checksum,
            other: OtherTables { expiries, ..other },
            ..Salvaged::default()
        });
    }
    // A page that the disk has put back to an earlier version passes its checksum. That, or an edit, is
    // the likely cause of a mismatch that nothing else explains.
    let is_explained =
        rescue.has_lost_rows || !rescue.suspect.is_empty() || matches_checksum.is_none();
    Ok(Salvaged {
        lost: rescue.lost_keys(roots[KV_INDEX], true),
        lost_one_by_one: rescue.lost_keys(roots[KV_INDEX], false),
        pages_confirm_rest: file.has_checksums && is_explained,
        suspect: rescue.suspect,
        has_orphans: false,
        has_all_ttls,
        matches_checksum,
        other,
    })
}

/// The root of each tree, by its name.
fn roots(file: &PageFile<'_>) -> BTreeMap<String, PageNumber> {
    let mut roots = BTreeMap::from(USUAL_ROOTS.map(|(name, root)| (name.to_owned(), root)));
    for row in file.rows_of_table(1) {
        if let [_, Column::Text(name), _, Column::Integer(root), _] = row.columns.as_slice() {
            roots.insert(name.clone(), (*root).try_into().unwrap_or(0));
        }
    }
    roots
}

/// Also returns whether all of them can be read. `intact` gets those that are not suspect.
fn read_expiries(
    file: &PageFile<'_>,
    root: Option<&PageNumber>,
    intact: &mut Expiries,
) -> (Expiries, bool) {
    let mut expiries = Expiries::new();
    // Without the schema, nothing tells whether there is such a table.
    let mut is_whole = root.is_some() || file.rows_of_table(1).any(|row| !row.is_suspect);
    if let Some(root) = root {
        file.scan_index(*root, &mut |row| {
            if let Some(row) = row
                && let [Column::Text(key), Column::Integer(at), Column::Integer(ttl)] =
                    row.columns.as_slice()
            {
                let expiry = (at.cast_unsigned(), (*ttl).try_into().unwrap_or(u32::MAX));
                expiries.insert(key.clone(), expiry);
                if !row.is_suspect {
                    intact.insert(key.clone(), expiry);
                    return;
                }
            }
            is_whole = false;
        });
    }
    (expiries, is_whole)
}

fn read_records(file: &PageFile<'_>, root: PageNumber) -> BTreeMap<String, Vec<u8>> {
    let mut records = BTreeMap::new();
    for row in file.rows_of_table(root) {
        if let [Column::Text(name), Column::Blob(record)] = row.columns.as_slice() {
            records.insert(name.clone(), record.clone());
        }
    }
    records
}

/// The key and the row id of an entry of the index.
fn indexed_key(entry: Option<&TreeRow>) -> Option<(&str, i64)> {
    match entry?.columns.as_slice() {
        [Column::Text(key), Column::Integer(id)] => Some((key, *id)),
        _ => None,
    }
}

fn hash_of_entry(key: &str, id: i64) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), id.cast_unsigned())
}

/// Which rows of a leaf are saved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowChoice {
    Confirmed,
    All,
}

/// How a leaf is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeafUse {
    Current,
    /// It may be a free page, so all its rows are suspect.
    MaybeFree,
    /// Its suspect rows have their turn.
    LastResort,
}

/// What a leaf has besides the rows that were saved.
#[derive(Default)]
struct LeafRest {
    has_unconfirmed: bool,
    has_damaged: bool,
}

/// Holds hashes in place of keys, so that the keys need not fit into memory.
struct Rescue<'a> {
    file: &'a PageFile<'a>,
    sink: SalvagedSink<'a>,
    expiries: &'a Expiries,
    /// The entries of the index.
    indexed: HashSet<u64>,
    /// The keys that `sink` has got.
    saved: HashSet<u64>,
    /// Those of them whose rows are suspect.
    suspect: BTreeSet<String>,
    /// The leaves whose suspect rows are still to be saved.
    postponed: Vec<(PageNumber, RowChoice)>,
    sum: RowSum,
    /// Whether the table has a gap, or a row that cannot be read.
    has_lost_rows: bool,
}

impl Rescue<'_> {
    fn save_table(&mut self, root: PageNumber, index_root: PageNumber) -> Result<(), StopScan> {
        let mut is_index_whole = true;
        self.file
            .scan_index(index_root, &mut |entry| match indexed_key(entry.as_ref()) {
                Some((key, id)) => drop(self.indexed.insert(hash_of_entry(key, id))),
                None => is_index_whole = false,
            });
        let table = self.file.leaves_of_table(root);
        let free = self.file.free_pages();
        self.has_lost_rows = table.has_gap || !table.suspect.is_empty();
        let has_checksums = self.file.has_checksums;
        let use_of = |page: PageNumber| {
            let is_reached = table.pages.contains(&page) && !table.suspect.contains(&page);
            let is_not_free = free.is_whole && !free.is_suspect && !free.pages.contains(&page);
            if is_reached || is_not_free || !has_checksums {
                LeafUse::Current
            } else {
                LeafUse::MaybeFree
            }
        };

        let mut unconfirmed = BTreeSet::new();
        for page in table.pages.difference(&free.pages) {
            let rest = self.save_leaf(*page, RowChoice::Confirmed, use_of(*page))?;
            self.has_lost_rows |= rest.has_damaged;
            unconfirmed.extend(rest.has_unconfirmed.then_some(*page));
        }
        let trusts_orphans = table.has_gap && !is_index_whole && free.is_whole;
        let is_orphan = |page: &_| !table.pages.contains(page) && !free.pages.contains(page);
        for page in (1..=self.file.last_page).filter(is_orphan) {
            if self
                .save_leaf(page, RowChoice::Confirmed, use_of(page))?
                .has_unconfirmed
                && trusts_orphans
            {
                unconfirmed.insert(page);
            }
        }
        for page in table.pages.intersection(&free.pages) {
            self.has_lost_rows |= self
                .save_leaf(*page, RowChoice::Confirmed, use_of(*page))?
                .has_unconfirmed;
        }
        for page in unconfirmed {
            self.save_leaf(page, RowChoice::All, use_of(page))?;
        }
        for (page, choice) in std::mem::take(&mut self.postponed) {
            self.save_leaf(page, choice, LeafUse::LastResort)?;
        }
        Ok(())
    }

    fn save_leaf(
        &mut self,
        page: PageNumber,
        choice: RowChoice,
        leaf: LeafUse,
    ) -> Result<LeafRest, StopScan> {
        let mut rest = LeafRest::default();
        for row in self.file.rows_of_leaf(page) {
            let is_suspect =
                leaf != LeafUse::Current || row.as_ref().is_some_and(|row| row.is_suspect);
            let row = row.as_ref().map(|row| (row.id, row.columns.as_slice()));
            let Some((id, [Column::Text(key), Column::Text(value)])) = row else {
                rest.has_damaged = true;
                continue;
            };
            if choice == RowChoice::Confirmed && !self.indexed.contains(&hash_of_entry(key, id)) {
                rest.has_unconfirmed = true;
            } else if is_suspect && leaf != LeafUse::LastResort {
                if self.postponed.last() != Some(&(page, choice)) {
                    self.postponed.push((page, choice));
                }
            } else if self.saved.insert(xxh3_64(key.as_bytes())) {
                if is_suspect {
                    self.suspect.insert(key.clone());
                }
                self.sum += RowSum::pair(key, value);
                (self.sink)(key, value, self.expiries.get(key).map(|(_, ttl)| *ttl))?;
            }
        }
        Ok(rest)
    }

    /// The keys of the index that were not saved. If rows are lost, they may also lie in its gaps. With
    /// `joins_neighbours`, lost keys that follow each other become one range.
    fn lost_keys(&self, index_root: PageNumber, joins_neighbours: bool) -> Vec<LostKeys> {
        let mut lost = Vec::new();
        // Its end stays `None` until a key follows its last gap.
        let mut range: Option<LostKeys> = None;
        let mut previous: Option<String> = None;
        self.file.scan_index(index_root, &mut |entry| {
            let entry = entry.filter(|entry| !entry.is_suspect);
            let Some((key, _)) = indexed_key(entry.as_ref()) else {
                if self.has_lost_rows {
                    let from = range.take().map_or(previous.clone(), |it| it.from);
                    range = Some(LostKeys { from, to: None });
                }
                return;
            };
            previous = Some(key.to_owned());
            if !self.saved.contains(&xxh3_64(key.as_bytes())) {
                let from = range.take().map_or(previous.clone(), |it| it.from);
                let to = previous.clone();
                range = Some(LostKeys { from, to });
                if !joins_neighbours {
                    lost.extend(range.take());
                }
            } else if let Some(mut ended) = range.take() {
                ended.to.get_or_insert_with(|| key.to_owned());
                lost.push(ended);
            }
        });
        lost.extend(range);
        lost
    }
}
