//! Saves what can be read of a corrupt SQLite file, and decides which of the saved rows are verified.
//!
//! The file is read page by page, without SQLite. `layout` finds the pages of each table, `pairs` saves the
//! keys and values, and this file reads the other tables and judges the result.
//!
//! A row is *suspect* if one of its pages fails its page checksum, or if nothing intact shows that its page
//! is in use. Other programs leave wrong page checksums on good pages, so no row is suspect if all rows
//! together match the file's row checksum.
//!
//! An outdated page passes its page checksum. So page checksums verify the rows that are not suspect only
//! if the corruption that was found explains any mismatch of the row checksum, and nothing suggests that
//! the pages belong to different moments.

mod layout;
mod pairs;

use std::collections::{BTreeMap, BTreeSet};

use self::layout::FileLayout;
use self::pairs::SavedPairs;
use super::pages::PageFile;
use super::trees::Column;
use super::{IDEMPOTENCY, KV, META, expiry};
use crate::rows::metadata::Metadata;
use crate::rows::salvaged::{OtherTables, Salvaged, SalvagedSink, compare_with_checksum};
use crate::rows::sink::StopScan;
use aspen_base::model::checksum::RowSum;
use aspen_base::model::expiry::Expiries;

pub(crate) fn salvage(file: &PageFile<'_>, sink: SalvagedSink<'_>) -> Result<Salvaged, StopScan> {
    let layout = FileLayout::read(file);
    let mut other = OtherTables {
        records: read_records(&layout),
        ..OtherTables::default()
    };
    let (mut suspect_ttls, has_all_ttls) = read_expiries(&layout, &mut other.expiries);
    let (suspect_writes, has_all_writes) = read_idempotent_writes(&layout, &mut other);
    let mut pairs = SavedPairs::save(&layout, &mut |key, value| {
        sink(key, value, other.expiries.get(key).map(|(_, ttl)| *ttl))
    })?;
    let mut salvaged = Salvaged {
        has_all_ttls: true,
        lacks_writes: file.has_unread_frames,
        matches_checksum: matches_checksum(&other, pairs.sum),
        other,
        ..Salvaged::default()
    };
    if salvaged.matches_checksum == Some(true) {
        return Ok(salvaged);
    }
    salvaged.has_all_ttls = has_all_ttls;
    salvaged.lost = pairs.lost_keys(&layout, true);
    salvaged.lost_one_by_one = pairs.lost_keys(&layout, false);
    salvaged.has_orphans = pairs.suspect.len() > pairs.on_failed_pages.len();
    let writes = &mut salvaged.other.idempotent_writes;
    writes.retain(|index, _| file.has_checksums && !suspect_writes.contains(index));
    suspect_ttls.retain(|key| pairs.contains(key));
    pairs.suspect.append(&mut suspect_ttls);
    salvaged.suspect = pairs.suspect;

    let failed_pages = file.count_failed_pages(&layout.free);
    let has_all_rows =
        salvaged.lost.is_empty() && salvaged.suspect.is_empty() && has_all_ttls && has_all_writes;
    let is_explained = salvaged.matches_checksum.is_none() || failed_pages > 0 && !has_all_rows;
    // `VACUUM` moves a corrupt value to a new page, and a later write may give that page a valid page
    // checksum.
    let is_rewritten = layout.trees[KV]
        .suspect
        .iter()
        .any(|page| file.lacks_checksum(*page));
    salvaged.pages_confirm_rest = file.has_checksums
        && is_explained
        && !is_rewritten
        && !pairs.has_contradiction
        && !file.has_outdated_header();
    if salvaged.pages_confirm_rest && failed_pages == 1 && salvaged.matches_checksum.is_some() {
        salvaged.corrupt = pairs.on_failed_pages;
    }
    Ok(salvaged)
}

/// Whether the saved rows match the file's row checksum; `None` if there is no usable row checksum. `sum`
/// is the row sum of the saved pairs.
fn matches_checksum(other: &OtherTables, mut sum: RowSum) -> Option<bool> {
    for (index, (key, record)) in &other.idempotent_writes {
        sum += RowSum::idempotent(*index, key, record);
    }
    let metadata = Metadata {
        expiries: other.expiries.clone(),
        ..Metadata::new(other.records.clone()).ok()?
    };
    compare_with_checksum(&metadata, sum)
}

/// Reads the TTLs into `expiries`. Returns the keys whose TTL is suspect, and whether all TTLs could be
/// read.
fn read_expiries(layout: &FileLayout<'_>, expiries: &mut Expiries) -> (BTreeSet<String>, bool) {
    let mut suspect = BTreeSet::new();
    let is_whole = layout.scan(expiry::TABLE, &mut |row| {
        if let [
            Column::Text(key),
            Column::Integer(at),
            Column::Integer(ttl @ 1..),
        ] = row.columns.as_slice()
        {
            let expiry = (at.cast_unsigned(), (*ttl).try_into().unwrap_or(u32::MAX));
            // A free page may hold an earlier TTL of the same key, so the highest log index wins.
            let latest = expiries.entry(key.clone()).or_insert(expiry);
            *latest = expiry.max(*latest);
            suspect.extend(row.is_suspect.then(|| key.clone()));
        }
    });
    (suspect, is_whole)
}

/// Reads the idempotent writes into `other`. Returns the log indexes of the suspect writes, and whether all
/// writes could be read.
fn read_idempotent_writes(
    layout: &FileLayout<'_>,
    other: &mut OtherTables,
) -> (BTreeSet<u64>, bool) {
    let mut suspect = BTreeSet::new();
    let is_whole = layout.scan(IDEMPOTENCY, &mut |row| {
        if let [Column::Null, Column::Text(key), Column::Blob(record)] = row.columns.as_slice() {
            let index = row.id.cast_unsigned();
            other
                .idempotent_writes
                .insert(index, (key.clone(), record.clone()));
            suspect.extend(row.is_suspect.then_some(index));
        }
    });
    (suspect, is_whole)
}

/// Reads the metadata records. Stray pages are left out: they may hold an outdated last applied entry, from
/// which the node would apply entries of the Raft log twice.
fn read_records(layout: &FileLayout<'_>) -> BTreeMap<String, Vec<u8>> {
    let mut records = BTreeMap::new();
    for page in &layout.trees[META].pages {
        for row in layout.file.rows_of_page(*page).into_iter().flatten() {
            if let [Column::Text(name), Column::Blob(record)] = row.columns.as_slice() {
                records.insert(name.clone(), record.clone());
            }
        }
    }
    records
}
