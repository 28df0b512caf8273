//! Reads what is left of a corrupt state machine. Each key is saved, or lies in a range that is named.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{FileRole, Reader, Source, StopScan};
use crate::fs::{durable, names};
use crate::model::checksum::{Coverage, RowSum};
use crate::model::expiry::Expiries;
use crate::os::exit::Exit;
use crate::redb::check::CommitChoice;
use crate::redb::cursor::salvage::Loss;
use crate::redb::orphans::{self, Gap};
use crate::redb::read::RedbReader;
use crate::redb::tables;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::sqlite::pages::PageFile;
use crate::sqlite::{OpenError, salvage};

/// Receives a key, its value and its ttl; an error ends the salvage.
pub(crate) type SalvagedSink<'a> =
    &'a mut dyn FnMut(&str, &str, Option<u32>) -> Result<(), StopScan>;

/// What a salvage could not save, or vouch for.
#[derive(Debug, Default)]
pub(crate) struct Salvaged {
    pub(crate) lost: Vec<LostKeys>,
    /// The same, with a range only where the file no longer names the keys.
    pub(crate) lost_one_by_one: Vec<LostKeys>,
    /// The saved keys whose value or TTL is on a page that fails its checksum, or may be outdated.
    pub(crate) suspect: BTreeSet<String>,
    /// Those of them on a page that is known to have wrong data: the rows do not match their checksum, and
    /// no other page fails.
    pub(crate) corrupt: BTreeSet<String>,
    /// Whether the checksums of the pages vouch for all saved keys that are not suspect.
    pub(crate) pages_confirm_rest: bool,
    pub(crate) other: OtherTables,
    /// Whether keys were saved from leaves that have lost their parent, and may be outdated.
    pub(crate) has_orphans: bool,
    pub(crate) has_all_ttls: bool,
    /// Whether the saved rows match the file's running checksum; `None` if it has none that can be read.
    pub(crate) matches_checksum: Option<bool>,
    /// Whether there may be later writes than those that were read, so that any row may be outdated.
    pub(crate) lacks_writes: bool,
}

impl Salvaged {
    /// How many of the `saved` keys are verified: none, or all that are not suspect.
    pub(crate) fn verified_of(&self, saved: u64) -> u64 {
        let is_confirmed = self.matches_checksum == Some(true) || self.pages_confirm_rest;
        if self.lacks_writes || !is_confirmed {
            return 0;
        }
        saved - self.suspect.len() as u64
    }
}

/// What is left of the tables beside the pairs.
#[derive(Debug, Default)]
pub(crate) struct OtherTables {
    /// The metadata. Any byte of it may be wrong.
    pub(crate) records: BTreeMap<String, Vec<u8>>,
    pub(crate) expiries: Expiries,
    /// Key and record by log index, as far as checksums vouch for them.
    pub(crate) idempotent_writes: BTreeMap<u64, (String, Vec<u8>)>,
}

/// A range of keys that cannot be read. It includes its bounds; `None` is no bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(crate) struct LostKeys {
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

impl LostKeys {
    pub(crate) fn one(key: &str) -> Self {
        Self {
            from: Some(key.to_owned()),
            to: Some(key.to_owned()),
        }
    }

    pub(crate) fn is_one(&self) -> bool {
        self.from.is_some() && self.from == self.to
    }
}

impl fmt::Display for LostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.from, &self.to) {
            (Some(from), Some(to)) if from == to => write!(f, "the key {from:?}"),
            (Some(from), Some(to)) => write!(f, "the keys from {from:?} to {to:?}"),
            (Some(from), None) => write!(f, "keys from {from:?} on"),
            (None, Some(to)) => write!(f, "the keys up to {to:?}"),
            (None, None) => f.write_str("an unknown number of keys, which may be any"),
        }
    }
}

/// Hands every readable pair of the state machine `path` to `sink`, in any order. `opened` is the result
/// of opening it, which corruption may have prevented.
pub(crate) fn salvage(
    path: &Path,
    opened: Result<Source, SourceError>,
    sink: SalvagedSink<'_>,
) -> Result<Salvaged, SourceError> {
    // An open source keeps its lock.
    let (_source, failure) = match opened {
        Ok(source) => {
            if let Reader::Redb(reader) = &source.reader {
                return source.salvage_redb(reader, sink);
            }
            (Some(source), None)
        }
        Err(error) if is_unreadable(&error) => (None, Some(error)),
        Err(error) => return Err(error),
    };
    let database = durable::open(path).map_err(SourceError::read(path))?;
    let [wal, ..] = names::sqlite_companions(path);
    let wal = durable::open(&wal).ok();
    let Some(file) = PageFile::new(&database, wal.as_ref()) else {
        let no_tree = || SourceError::wrong_rows(path, "it has no tree");
        return salvage_redb_leaves(&database, sink).ok_or_else(|| failure.unwrap_or_else(no_tree));
    };
    let mut has_rows = false;
    let salvaged = salvage::salvage(&file, &mut |key, value, ttl| {
        has_rows = true;
        sink(key, value, ttl)
    });
    let salvaged = salvaged.map_err(|StopScan| SourceError::Stopped)?;
    let is_all_lost = !has_rows && !salvaged.lost.is_empty();
    match failure {
        Some(error @ SourceError::NotADatabase { .. }) if is_all_lost => Err(error),
        _ => Ok(salvaged),
    }
}

/// Salvages a SQLite file by its pages alone.
///
/// # Panics
/// When a key is saved twice.
#[cfg(feature = "fuzzing")]
pub fn fuzz_salvage(database: &File, wal: &File) {
    let mut saved = BTreeSet::new();
    if let Some(file) = PageFile::new(database, Some(wal)) {
        let _ = salvage::salvage(&file, &mut |key, _, _| {
            assert!(saved.insert(key.to_owned()), "{key:?}");
            Ok(())
        });
    }
}

/// For a redb file that has lost its header, its end or its list of tables. `None` if it has no row.
fn salvage_redb_leaves(file: &File, sink: SalvagedSink<'_>) -> Option<Salvaged> {
    let pages = orphans::Pages {
        read: &|at, page| file.read_exact_at(page, at),
        file_bytes: file.metadata().ok()?.len(),
    };
    let has_orphans = pages.save_undisputed_rows(&[&Gap::default()], &mut |key, value| {
        let [key, value] = [key, value].map(String::from_utf8_lossy);
        match sink(&key, &value, None) {
            Ok(()) => ControlFlow::Continue(()),
            Err(StopScan) => ControlFlow::Break(()),
        }
    });
    let all_keys = LostKeys {
        from: None,
        to: None,
    };
    has_orphans.then(|| Salvaged {
        lost: vec![all_keys.clone()],
        lost_one_by_one: vec![all_keys],
        has_orphans,
        ..Salvaged::default()
    })
}

/// Whether the content of the file is the cause, and not its kind, or a file beside it.
fn is_unreadable(error: &SourceError) -> bool {
    match error {
        SourceError::HotJournal { .. }
        | SourceError::WrongContent { .. }
        | SourceError::SqliteOpen(OpenError::MismatchedWal { .. }) => false,
        error => [Exit::Data, Exit::Io].contains(&error.exit()),
    }
}

/// `rows` is the sum of the pairs and of the idempotent writes.
pub(crate) fn compare_with_checksum(metadata: &Metadata, rows: RowSum) -> Option<bool> {
    let checksum = metadata.checksum();
    let is_right = checksum.mismatch(metadata.sum_with(rows)).is_none();
    (checksum.coverage != Coverage::Changes).then_some(is_right)
}

impl Source {
    fn salvage_redb(
        &self,
        reader: &RedbReader,
        sink: SalvagedSink<'_>,
    ) -> Result<Salvaged, SourceError> {
        self.require_role(FileRole::StateMachine)?;
        let expiries = self.expiries().ok();
        let mut sum = RowSum::default();
        let loss = reader.salvage(tables::KV, &mut |key, value| {
            sum += RowSum::pair(key, value);
            let expiry = expiries.as_ref().and_then(|it| it.get(key));
            sink(key, value, expiry.map(|(_, ttl)| *ttl))
        });
        let mut loss = loss.map_err(|error| self.corrupt(error))?;
        // Rows that cannot be read are missing in the sum, which the comparison then shows.
        let _ = self.scan_idempotency(&mut |index, key, record| {
            sum += RowSum::idempotent(index, key, record);
            Ok(())
        });
        let metadata = self.metadata().ok();
        let matches_checksum = metadata
            .as_ref()
            .and_then(|it| compare_with_checksum(it, sum));
        if matches_checksum == Some(true) {
            // The leaves below a lost branch have given every row.
            loss = Loss::default();
        }
        let text = |key: Vec<u8>| String::from_utf8_lossy(&key).into_owned();
        let lost = loss.gaps.into_iter().map(|gap| LostKeys {
            from: gap.after.map(text),
            to: gap.before.map(text),
        });
        let lost: Vec<_> = lost.collect();
        Ok(Salvaged {
            // redb gives a corrupt value a new checksum when it writes to its page.
            pages_confirm_rest: matches_checksum.is_none_or(|matches| !matches && !lost.is_empty()),
            lacks_writes: self.commit == CommitChoice::BeforeTorn,
            lost_one_by_one: lost.clone(),
            lost,
            has_orphans: !loss.orphans.is_empty(),
            suspect: loss.orphans.into_iter().map(text).collect(),
            has_all_ttls: expiries.is_some(),
            matches_checksum,
            other: OtherTables {
                records: metadata.unwrap_or_default().records,
                expiries: expiries.unwrap_or_default(),
                ..OtherTables::default()
            },
            ..Salvaged::default()
        })
    }
}
