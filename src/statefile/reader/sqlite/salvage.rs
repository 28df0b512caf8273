//! Reads around the damage of a SQLite file. The table has keys and values, and is searched by row
//! id, so it needs no index. The index then names the keys of the rows that were lost.

use std::ops::RangeInclusive;

use super::{SqliteError, SqliteReader, text};
use crate::statefile::reader::RowSink;

/// Skipping ends after so many unreadable row ids in a row: the rest of the table is lost.
const MAX_SKIPPED: i64 = 1 << 22;

type RowIds = RangeInclusive<i64>;

impl SqliteReader {
    /// Returns the first and the last key of each lost range, where they are known.
    pub(in crate::statefile::reader) fn salvage(
        &self,
        sink: RowSink<'_>,
    ) -> Result<Vec<[Option<String>; 2]>, SqliteError> {
        const FROM: &str = "SELECT rowid, key, value FROM state_machine_kv WHERE rowid >= ?1";
        let mut select = self.context(self.connection.prepare(FROM))?;
        let (mut next, mut lost) = (1_i64, Vec::<RowIds>::new());
        let mut read_from = |next: &mut i64| -> Option<()> {
            let mut rows = select.query([*next]).ok()?;
            while let Some(row) = rows.next().ok()? {
                let (key, value) = (text(row.get_ref(1).ok()?), text(row.get_ref(2).ok()?));
                let (key, value) = (key.ok()?, value.ok()?);
                let id: i64 = row.get(0).ok().filter(|id| *id >= *next)?;
                if sink(key, value).is_err() {
                    break;
                }
                *next = id.saturating_add(1);
            }
            Some(())
        };
        while read_from(&mut next).is_none() {
            let adjoining = lost.pop_if(|last| *last.end() == next - 1);
            let first = adjoining.map_or(next, |last| *last.start());
            if next - first >= MAX_SKIPPED || next == i64::MAX {
                lost.push(first..=i64::MAX);
                break;
            }
            lost.push(first..=next);
            next += 1;
        }
        Ok(self.keys_of(&lost))
    }

    fn keys_of(&self, lost: &[RowIds]) -> Vec<[Option<String>; 2]> {
        let mut ranges = Vec::<[Option<String>; 2]>::new();
        if lost.is_empty() {
            return ranges;
        }
        let (mut was_lost, mut last_key) = (false, None::<String>);
        let scanned = self.scan_index(&mut |row, key, _| {
            let range = lost.get(lost.partition_point(|range| *range.end() < row));
            let is_lost = range.is_some_and(|range| range.contains(&row));
            match ranges.last_mut() {
                Some([_, to]) if is_lost && was_lost => *to = Some(key.to_owned()),
                _ if is_lost => ranges.push([key, key].map(|key| Some(key.to_owned()))),
                _ => {}
            }
            was_lost = is_lost;
            key.clone_into(last_key.get_or_insert_default());
            Ok(())
        });
        if scanned.is_err() || ranges.is_empty() {
            ranges.push([last_key.filter(|_| scanned.is_err()), None]);
        }
        ranges
    }
}
