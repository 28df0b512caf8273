//! The record of a migration: in the database itself, and as a line in `migrations.jsonl`.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::rows::kind::FileKind;
use aspen_base::fs::durable::{self, DurableError};
use aspen_base::fs::names::DataDir;
use aspen_base::model::raft_metadata::LogId;

/// Bytes at the end of the history that are searched for a record before it is appended; far more
/// than the longest line.
const HISTORY_TAIL_BYTES: u64 = 256 << 10;

/// How much of a copy was compared with its source. This release compares every row, so only the
/// records of earlier releases and of dry runs say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verified {
    /// Every row.
    Full,
    /// A sample of rows.
    Sample,
    /// Not at all.
    None,
}

/// Seconds that each part of a migration took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Seconds {
    /// Verifying the source's own checksums.
    pub check: f64,
    /// Waiting for the backup after the other parts were done. The backup runs in parallel with
    /// them.
    pub backup: f64,
    /// Copying.
    pub copy: f64,
    /// Verifying the copy.
    pub verify: f64,
    /// From the start of the migration to the creation of the record.
    pub total: f64,
}

/// One finished migration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// Unique; the same in the database and in the history.
    pub id: String,
    /// The program that did the migration, and its version.
    pub program: String,
    /// The effective user id of that program.
    pub uid: u32,
    /// The host on which the program ran.
    pub host: String,
    /// When the migration began (RFC 3339, UTC).
    pub started_at: String,
    /// When the copy was complete.
    pub completed_at: String,
    /// Backend of the source: `redb` or `sqlite`.
    pub from: String,
    /// Backend of the target.
    pub to: String,
    /// The source's path as it was given.
    #[serde(serialize_with = "as_text")]
    pub source: PathBuf,
    /// The source's length in bytes.
    pub source_bytes: u64,
    /// Identifies the source's content. A start uses it to recognize the source and its backups.
    pub source_fingerprint: String,
    /// True if the source had been closed cleanly; false if it had to be recovered.
    pub source_closed_cleanly: bool,
    /// The target's path as it was given.
    #[serde(serialize_with = "as_text")]
    pub target: PathBuf,
    /// The path of the source's backup. `aspen-migrate` makes no backup, so the path is then absent
    /// until a start retires the source.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "some_as_text"
    )]
    pub backup: Option<PathBuf>,
    /// Rows copied.
    pub keys: u64,
    /// The digest: xxh3-128 of all rows in key order.
    pub checksum: String,
    /// The number of stored idempotent writes; absent if that number is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idempotency_keys: Option<u64>,
    /// The number of the source's keys that have a TTL; absent if that number is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiring_keys: Option<u64>,
    /// How the copy was verified.
    pub verified: Verified,
    /// The last applied entry; `None` if no entry was ever applied to the source.
    pub last_applied: Option<LogId>,
    /// How long the migration took.
    pub seconds: Seconds,
}

/// Serializes a path lossily: a path that is not UTF-8 must not make the record, and with it the
/// migration, fail.
fn as_text<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

fn some_as_text<S: serde::Serializer>(
    path: &Option<PathBuf>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    as_text(path.as_deref().unwrap_or(Path::new("")), serializer)
}

/// The program and the start time: the part of a [`Record`] that is known beforehand.
#[derive(Clone, Debug)]
pub struct RunInfo {
    /// When the run began.
    pub at: OffsetDateTime,
    pub(super) program: String,
}

impl RunInfo {
    /// A run that starts now. `program` is name and version.
    #[must_use]
    pub fn now(program: &str) -> Self {
        Self {
            at: OffsetDateTime::now_utc(),
            program: program.to_owned(),
        }
    }
}

/// The backend's name in a record.
pub(super) fn backend_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Sqlite => "sqlite",
        _ => "redb",
    }
}

/// Appends the record to the history, unless the last `HISTORY_TAIL_BYTES` of the history hold it
/// already. Returns whether the record was appended.
pub(crate) fn append_once(history: &Path, record: &Record) -> Result<bool, HistoryError> {
    let read_error = |source| HistoryError::Read {
        path: history.to_owned(),
        source,
    };
    let tail = read_tail(history).map_err(read_error)?;
    if is_in(&tail, record) {
        return Ok(false);
    }
    let mut line =
        serde_json::to_string(record).map_err(|error| read_error(std::io::Error::other(error)))?;
    // A line that a crash cut short must not be joined with the next one.
    if !tail.is_empty() && !tail.ends_with('\n') {
        line.insert(0, '\n');
    }
    line.push('\n');
    durable::append(history, line.as_bytes())?;
    Ok(true)
}

/// Whether the history holds the record. False if it cannot be read.
pub(super) fn contains(history: &Path, record: &Record) -> bool {
    read_tail(history).is_ok_and(|tail| is_in(&tail, record))
}

/// The newest backup that a migration has left in `dir`: the index of its last applied entry, and its
/// path.
pub(super) fn last_backup(dir: &DataDir) -> Option<(u64, PathBuf)> {
    let tail = read_tail(&dir.history()).ok()?;
    let mut records = tail
        .lines()
        .rev()
        .filter_map(|line| serde_json::from_str::<Record>(line).ok());
    records.find_map(|record| {
        // Use only the recorded file name, because the data directory may have moved since.
        let backup = dir.path().join(record.backup?.file_name()?);
        durable::exists(&backup).then_some((record.last_applied?.index, backup))
    })
}

/// Whether `dir` has the data of a legacy node, as far as its files tell: such a node has run there, or the
/// data is or was on redb.
pub fn has_legacy_data(dir: &DataDir) -> bool {
    let tail = read_tail(&dir.history()).unwrap_or_default();
    let mut records = tail
        .lines()
        .filter_map(|line| serde_json::from_str::<Record>(line).ok());
    durable::exists(&dir.legacy_metadata())
        || durable::exists(&dir.redb())
        || records.any(|record| record.from == backend_name(FileKind::Redb))
}

fn is_in(lines: &str, record: &Record) -> bool {
    lines
        .lines()
        .filter_map(|line| serde_json::from_str::<Record>(line).ok())
        .any(|earlier| earlier.id == record.id)
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let mut file = match durable::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(String::new()),
        Err(error) => return Err(error),
    };
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(HISTORY_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(HISTORY_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// Why the history could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The history cannot be read.
    #[error("cannot read the history {}", path.display())]
    Read {
        /// The history.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
    /// The history cannot be written.
    #[error(transparent)]
    Write(#[from] DurableError),
}

/// A record for the tests of this module and of `finish`.
#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) fn sample_record() -> Record {
    serde_json::from_value(serde_json::json!({
        "id": "1", "program": "aspen-migrate 0.1.0", "uid": 0, "host": "h",
        "started_at": "2026-01-01T00:00:00Z", "completed_at": "2026-01-01T00:00:01Z",
        "from": "redb", "to": "sqlite", "source": "R", "source_bytes": 4096,
        "source_fingerprint": "f", "source_closed_cleanly": true, "target": "S",
        "keys": 0, "checksum": "0", "verified": "full", "last_applied": null,
        "seconds": Seconds::default(),
    }))
    .unwrap()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// After a crash, the line of the history is made from the record in the database.
    #[test]
    fn a_record_that_is_read_back_has_the_same_text() {
        let mut record = sample_record();
        record.seconds.total = 1.372_003_057_000_000_1;
        let stored = serde_json::to_string(&record).unwrap();
        let read_back: Record = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_string(&read_back).unwrap(), stored);
    }

    #[test]
    fn a_migration_appears_once_in_a_history_of_any_length() {
        let dir = tempfile::tempdir().unwrap();
        let history = dir.path().join("migrations.jsonl");
        let older = "{\"id\":\"older\"}\n".repeat(20_000);
        assert!(older.len() as u64 > HISTORY_TAIL_BYTES);
        std::fs::write(&history, &older).unwrap();
        let record = sample_record();
        assert!(append_once(&history, &record).unwrap());
        assert!(!append_once(&history, &record).unwrap());
        let text = std::fs::read_to_string(&history).unwrap();
        assert_eq!(text.lines().count(), 20_001);
        assert!(text.starts_with(&older));
    }

    #[test]
    fn a_migration_from_redb_shows_legacy_data_and_a_restore_does_not() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataDir::new(temporary.path());
        for (id, from, expected) in [
            ("1", "sqlite", false),
            ("2", "redb", true),
            ("3", "sqlite", true),
        ] {
            let record = Record {
                id: id.into(),
                from: from.into(),
                ..sample_record()
            };
            append_once(&dir.history(), &record).unwrap();
            assert_eq!(has_legacy_data(&dir), expected, "{id}");
        }
    }
}
