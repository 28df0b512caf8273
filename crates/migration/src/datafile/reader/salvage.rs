//! Reads what is left of a corrupt state machine. Each key is either saved, or lies in a range that is
//! reported as lost.

use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{Reader, Source};
use crate::redb::check::CommitChoice;
use crate::redb::cursor::salvage::Loss;
use crate::redb::orphans::{self, Gap};
use crate::redb::read::RedbReader;
use crate::redb::tables;
use crate::redb::tables::FileRole;
use crate::rows::read_error::SourceError;
use crate::rows::salvaged::{LostKeys, OtherTables, Salvaged, SalvagedSink, compare_with_checksum};
use crate::rows::sink::StopScan;
use crate::sqlite::pages::PageFile;
use crate::sqlite::{OpenError, salvage};
use aspen_base::fs::{durable, names};
use aspen_base::model::checksum::RowSum;
use aspen_base::os::exit::Exit;

/// Passes every readable pair of the state machine at `path` to `sink`, in any order. `opened` is the
/// result of opening the file. If corruption made that fail, the rows are searched for in the raw
/// pages.
pub fn salvage(
    path: &Path,
    opened: Result<Source, SourceError>,
    sink: SalvagedSink<'_>,
) -> Result<Salvaged, SourceError> {
    // Keep an open source until the end, so that its lock, if it has one, stays in place.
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
    let mut saved = std::collections::BTreeSet::new();
    if let Some(file) = PageFile::new(database, Some(wal)) {
        let _ = salvage::salvage(&file, &mut |key, _, _| {
            assert!(saved.insert(key.to_owned()), "{key:?}");
            Ok(())
        });
    }
}

/// Salvages a redb file that has lost its header, its end or its list of tables, by searching all pages
/// for leaves. Returns `None` if no row was found.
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

/// Whether `error` means that the file itself is corrupt or unreadable, so that a salvage may help.
/// False if the file is of the wrong kind, or if the problem is a journal or write-ahead log beside it.
fn is_unreadable(error: &SourceError) -> bool {
    match error {
        SourceError::HotJournal { .. }
        | SourceError::WrongContent { .. }
        | SourceError::LaterLegacy(_)
        | SourceError::SqliteForRedb(_) => false,
        error if matches!(error.engine(), Some(OpenError::MismatchedWal { .. })) => false,
        error => [Exit::Data, Exit::Io].contains(&error.exit()),
    }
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
        // Ignore an error: unreadable records are then missing from the sum, so the row checksum will
        // not match.
        let _ = self.scan_idempotency(&mut |index, key, record| {
            sum += RowSum::idempotent(index, key, record);
            Ok(())
        });
        let metadata = self.metadata().ok();
        let matches_checksum = metadata
            .as_ref()
            .and_then(|it| compare_with_checksum(it, sum));
        if matches_checksum == Some(true) {
            // The row checksum matches, so the orphaned leaves have supplied every row, and nothing is
            // lost.
            loss = Loss::default();
        }
        let lost = loss.gaps.into_iter().map(|gap| LostKeys {
            from: gap.after.map(String::from_utf8_lossy_owned),
            to: gap.before.map(String::from_utf8_lossy_owned),
        });
        let lost: Vec<_> = lost.collect();
        Ok(Salvaged {
            // Page checksums alone can mislead: when redb rewrites a page, a corrupt value in it gets a
            // valid checksum. So they do not count if the row checksum fails although no page was lost.
            pages_confirm_rest: matches_checksum.is_none_or(|matches| !matches && !lost.is_empty()),
            lacks_writes: self.commit == CommitChoice::BeforeTorn,
            lost_one_by_one: lost.clone(),
            lost,
            has_orphans: !loss.orphans.is_empty(),
            suspect: loss
                .orphans
                .into_iter()
                .map(String::from_utf8_lossy_owned)
                .collect(),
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
