//! A copy that differs in anything from what was read is found out, whatever
//! changed it between copying and verifying.
#![allow(clippy::unwrap_used)]

mod planted_defects;
mod raft_log;
mod redb_v2;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rusqlite::Connection;

use crate::redb::build::v3;
use crate::rows::control::CopyControl;
use crate::rows::expected::Expected;
use crate::rows::metadata::Metadata;
use crate::rows::stream::{ReadSummary, SampledRow, stream_rows};
use crate::rows::write_error::TargetError;
use crate::sqlite::build;
use crate::sqlite::build::{Purpose, Unverified};
use crate::sqlite::vfs::page_checksum;
use aspen_base::fs::durable;
use aspen_base::model::checksum::RowSum;
use aspen_base::model::idempotency::{IdempotencyRecord, RecordedOutcome};

fn control() -> CopyControl<'static> {
    CopyControl::unwatched(&Arc::default())
}

/// A copy of some pairs and many idempotent writes, more than one batch.
struct WrittenCopy {
    path: PathBuf,
    file: File,
    read: ReadSummary,
    metadata: Metadata,
    _dir: tempfile::TempDir,
}

/// Pairs: `key-001` with `value-001`, and so on; row n is the n-th.
const PAIRS: u64 = 300;
const WRITES: u64 = 5000;
/// A row of the sample.
const SAMPLED: u64 = 50;

fn pair(n: u64) -> (String, String) {
    (format!("key-{n:03}"), format!("value-{n:03}"))
}

fn sample() -> [SampledRow; 3] {
    [1, SAMPLED, PAIRS].map(|number| {
        let (key, value) = pair(number);
        let hash = RowSum::pair(&key, &value);
        SampledRow { number, key, hash }
    })
}

fn metadata() -> Metadata {
    let records = [("last_applied_log", [1; 25]), ("last_membership", [2; 25])];
    let records = records.map(|(name, bytes)| (name.to_owned(), bytes.to_vec()));
    Metadata {
        records: BTreeMap::from(records),
        ..Metadata::default()
    }
}

impl WrittenCopy {
    fn made(
        build: impl FnOnce(&Path, &File, crate::rows::stream::Feed) -> Result<(), TargetError>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("copy");
        let file = durable::create_new(&path).unwrap();
        let ((), read) = stream_rows(
            |reader| {
                for (key, value) in (1..=PAIRS).map(pair) {
                    let _ = reader.row(&key, &value);
                }
                for n in 1..=WRITES {
                    let result = RecordedOutcome::Conflict {
                        current: Some("v".repeat(100)),
                    };
                    let record = IdempotencyRecord::after(None, "k", 7, result)
                        .encode()
                        .unwrap();
                    let _ = reader.idempotent(10 * n, &format!("key-{n}"), &record);
                }
                Ok(())
            },
            PAIRS,
            &control(),
            |feed| build(&path, &file, feed),
        )
        .unwrap();
        assert_eq!(
            (read.rows_digest.rows, read.idempotency_digest.rows),
            (PAIRS, WRITES)
        );
        Self {
            path,
            file,
            read,
            metadata: metadata(),
            _dir: dir,
        }
    }

    fn sqlite() -> Self {
        let stop = Arc::<AtomicBool>::default();
        Self::made(|path, _, feed| {
            let built = build::build(path, Purpose::StateMachine, feed, &metadata(), &stop);
            // Each verification gets a copy of this file.
            built.map(std::mem::forget)
        })
    }

    fn redb() -> Self {
        let stop = AtomicBool::default();
        Self::made(|path, file, feed| v3::build(path, file, feed, &metadata(), &stop))
    }

    fn expected(&self) -> Expected<'_> {
        Expected {
            read: &self.read,
            metadata: &self.metadata,
        }
    }

    /// Verifies without a sample, as for a snapshot, and with one.
    fn verify(
        &self,
        verify: impl Fn(Expected<'_>) -> Result<(), TargetError>,
    ) -> [Result<(), TargetError>; 2] {
        [Vec::new(), sample().into()].map(|sample| {
            let read = &ReadSummary {
                sample,
                ..self.read
            };
            verify(Expected {
                read,
                ..self.expected()
            })
        })
    }

    fn verify_sqlite(&self) -> [Result<(), TargetError>; 2] {
        let pairs = (1..=PAIRS).map(pair);
        let pair_sum = pairs.fold(RowSum::default(), |sum, (key, value)| {
            sum + RowSum::pair(&key, &value)
        });
        self.verify(|expected| {
            // A verification that fails empties its file.
            let path = self.path.with_file_name("verified");
            std::fs::copy(&self.path, &path).unwrap();
            Unverified::of_sorted_rows(&path, pair_sum).verify(expected, &control())
        })
    }

    fn verify_redb(&self) -> [Result<(), TargetError>; 2] {
        self.verify(|expected| v3::verify(&self.path, &self.file, expected, &control()))
    }

    /// Changes a SQLite copy as a client may.
    fn execute(&self, sql: &str) {
        let connection = Connection::open(&self.path).unwrap();
        connection.execute_batch(sql).unwrap();
        connection.close().unwrap();
        self.renew_page_checksums();
    }

    /// A defect in a writer would leave valid checksums, so only the other checks can find it.
    fn renew_page_checksums(&self) {
        let mut bytes = std::fs::read(&self.path).unwrap();
        for (number, page) in (1..).zip(bytes.chunks_mut(page_checksum::PAGE_BYTES)) {
            page_checksum::seal(number, page);
        }
        self.file.write_all_at(&bytes, 0).unwrap();
    }

    /// Changes `table`, whose column `key` is unique, and leaves the index of that as
    /// it is: SQLite is told that the index is one which has none of the rows.
    fn execute_on_the_table_alone(&self, table: &str, sql: &str) {
        let schema = |change: String| {
            // A new schema version makes SQLite read the schema again.
            let version = "PRAGMA writable_schema = ON; PRAGMA schema_version = 1000;";
            self.execute(&format!("{version} {change}"));
        };
        let index = format!("sqlite_autoindex_{table}_1");
        schema(format!(
            "UPDATE sqlite_schema SET name = 'none',
                 sql = 'CREATE INDEX none ON {table}(key) WHERE key IS NULL' WHERE name = '{index}';
             UPDATE sqlite_schema SET sql = replace(replace(sql, 'TEXT PRIMARY', 'TEXT /* PRIMARY'),
                 'KEY,', 'KEY */,') WHERE name = '{table}' AND sql LIKE '%TEXT PRIMARY KEY%';
             UPDATE sqlite_schema SET sql = replace(sql, 'UNIQUE', '/* UNIQUE */')
                 WHERE name = '{table}';"
        ));
        self.execute(sql);
        schema(format!(
            "UPDATE sqlite_schema SET name = '{index}', sql = NULL WHERE name = 'none';
             UPDATE sqlite_schema SET sql = replace(replace(sql, '/* ', ''), ' */', '')
                 WHERE name = '{table}';"
        ));
    }
}

/// What the verification finds in a changed copy.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Found {
    Nothing,
    Count,
    Value,
    Digest,
    Metadata,
    Idempotency,
    Corruption,
    /// An error of the backend's.
    Backend,
}

fn found(verified: Result<(), TargetError>) -> Found {
    match verified {
        Ok(()) => Found::Nothing,
        Err(TargetError::Count { .. }) => Found::Count,
        Err(TargetError::Value { .. }) => Found::Value,
        Err(TargetError::Digest { .. }) => Found::Digest,
        Err(TargetError::Metadata { .. }) => Found::Metadata,
        Err(TargetError::Idempotency { .. }) => Found::Idempotency,
        Err(TargetError::Corrupt { .. }) => Found::Corruption,
        Err(TargetError::Engine { .. }) => Found::Backend,
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn any_change_in_a_sqlite_copy_is_detected() {
    use Found::{Corruption, Count, Digest, Metadata, Nothing, Value};
    // The change, then what a verification finds without a sample, and with one.
    let changes = [
        ("UPDATE state_machine_kv SET value = 'other' WHERE key = 'key-050'", [Digest, Value]),
        ("UPDATE state_machine_kv SET value = 'other' WHERE key = 'key-051'", [Digest; 2]),
        ("UPDATE state_machine_kv SET value = CAST(value AS BLOB) WHERE key = 'key-051'", [Corruption; 2]),
        ("UPDATE state_machine_kv SET key = 'key-050-' WHERE key = 'key-050'", [Digest, Value]),
        // Two rows have each other's values, or places.
        ("UPDATE state_machine_kv SET value = 'value-' || CASE key WHEN 'key-050' THEN '051' ELSE '050' END
             WHERE key IN ('key-050', 'key-051')", [Digest, Value]),
        ("UPDATE state_machine_kv SET rowid = 1000 WHERE rowid = 50;
          UPDATE state_machine_kv SET rowid = 50 WHERE rowid = 51;
          UPDATE state_machine_kv SET rowid = 51 WHERE rowid = 1000", [Corruption; 2]),
        ("UPDATE state_machine_kv SET rowid = 1000 WHERE rowid = 300", [Corruption; 2]),
        ("DELETE FROM state_machine_kv WHERE key = 'key-300'", [Count, Count]),
        ("DELETE FROM state_machine_kv WHERE key = 'key-051'", [Corruption; 2]),
        ("DELETE FROM state_machine_kv", [Count, Count]),
        ("INSERT INTO state_machine_kv VALUES ('key-301', 'value')", [Count, Count]),
        ("UPDATE state_machine_meta SET value = x'00' WHERE key = 'last_applied_log'", [Metadata; 2]),
        ("DELETE FROM state_machine_meta WHERE key = 'last_membership'", [Metadata; 2]),
        ("INSERT INTO state_machine_meta VALUES ('more', x'00')", [Metadata; 2]),
    ];
    for (change, expected) in changes {
        let copy = WrittenCopy::sqlite();
        assert_eq!(copy.verify_sqlite().map(found), [Nothing; 2]);
        copy.execute(change);
        assert_eq!(copy.verify_sqlite().map(found), expected, "{change}");
    }
}

#[test]
fn an_index_that_disagrees_with_its_table_is_found() {
    // What is done to both, and what then to the table alone, which is in the end as it was.
    for (both, table) in [
        // An entry is missing.
        (
            "DELETE FROM state_machine_kv WHERE rowid = 50",
            "INSERT INTO state_machine_kv(rowid, key, value) VALUES (50, 'key-050', 'value-050')",
        ),
        // One is too many.
        (
            "INSERT INTO state_machine_kv VALUES ('key-301', 'value')",
            "DELETE FROM state_machine_kv WHERE key = 'key-301'",
        ),
        // One has another key.
        (
            "UPDATE state_machine_kv SET key = 'key-050-' WHERE rowid = 50",
            "UPDATE state_machine_kv SET key = 'key-050' WHERE rowid = 50",
        ),
        // One leads to another row.
        (
            "UPDATE state_machine_kv SET rowid = 1000 WHERE rowid = 50",
            "UPDATE state_machine_kv SET rowid = 50 WHERE rowid = 1000",
        ),
    ] {
        let copy = WrittenCopy::sqlite();
        copy.execute(both);
        copy.execute_on_the_table_alone("state_machine_kv", table);
        assert_eq!(
            copy.verify_sqlite().map(found),
            [Found::Corruption; 2],
            "{both}"
        );
    }
    // The same of idempotent writes, which both verifications read completely.
    let change = "DELETE FROM aspen_idempotency WHERE log_index = 20";
    let back = "INSERT INTO aspen_idempotency SELECT 20, 'key-2', record
        FROM aspen_idempotency WHERE log_index = 30";
    let copy = WrittenCopy::sqlite();
    copy.execute(change);
    copy.execute_on_the_table_alone("aspen_idempotency", back);
    assert_eq!(copy.verify_sqlite().map(found), [Found::Corruption; 2]);
    // It is not the way of changing it that is found.
    let copy = WrittenCopy::sqlite();
    for table in ["state_machine_kv", "aspen_idempotency"] {
        copy.execute_on_the_table_alone(table, "SELECT 1");
    }
    assert_eq!(copy.verify_sqlite().map(found), [Found::Nothing; 2]);
}

#[test]
fn any_change_in_a_redb_copy_is_detected() {
    use Found::{Count, Digest, Metadata, Nothing, Value};
    type Pairs<'a> = ::redb::Table<'a, &'static str, &'static str>;
    type Records<'a> = ::redb::Table<'a, &'static str, &'static [u8]>;
    type Change = fn(&mut Pairs<'_>, &mut Records<'_>);
    let changes: [(Change, [Found; 2]); 9] = [
        (
            |pairs, _| drop(pairs.insert("key-050", "other").unwrap()),
            [Digest, Value],
        ),
        (
            |pairs, _| drop(pairs.insert("key-051", "other").unwrap()),
            [Digest; 2],
        ),
        (
            |pairs, _| {
                pairs.remove("key-050").unwrap();
                pairs.insert("key-050-", "value-050").unwrap();
            },
            [Digest, Value],
        ),
        (
            |pairs, _| {
                pairs.insert("key-050", "value-051").unwrap();
                pairs.insert("key-051", "value-050").unwrap();
            },
            [Digest, Value],
        ),
        (
            |pairs, _| drop(pairs.remove("key-051").unwrap()),
            [Count, Count],
        ),
        (
            |pairs, _| drop(pairs.insert("key-301", "value").unwrap()),
            [Count, Count],
        ),
        (
            |_, records| drop(records.insert("last_applied_log", &[0][..]).unwrap()),
            [Metadata; 2],
        ),
        (
            |_, records| drop(records.remove("last_membership").unwrap()),
            [Metadata; 2],
        ),
        (
            |_, records| drop(records.insert("more", &[0][..]).unwrap()),
            [Metadata; 2],
        ),
    ];
    for (n, (change, expected)) in changes.into_iter().enumerate() {
        let copy = WrittenCopy::redb();
        assert_eq!(copy.verify_redb().map(found), [Nothing; 2]);
        let database = v3::open(&copy.file).unwrap();
        let write = database.begin_write().unwrap();
        change(
            &mut write.open_table(v3::KV).unwrap(),
            &mut write.open_table(v3::META).unwrap(),
        );
        write.commit().unwrap();
        drop(database);
        assert_eq!(copy.verify_redb().map(found), expected, "change {n}");
    }
}

#[test]
fn a_flipped_bit_in_a_redb_copy_is_found_though_nothing_reads_it() {
    let copy = WrittenCopy::redb();
    let bytes = std::fs::read(&copy.path).unwrap();
    // The sample has other rows.
    let at = bytes.windows(9).rposition(|row| row == b"value-051");
    let at = at.unwrap() as u64;
    copy.file.write_all_at(b"w", at).unwrap();
    for verified in copy.verify_redb() {
        assert!(matches!(
            found(verified),
            Found::Corruption | Found::Backend
        ));
    }
}

#[test]
fn a_sqlite_copy_is_verified_with_its_idempotent_writes() {
    for change in [
        "UPDATE aspen_idempotency SET record = x'00' WHERE log_index = 20",
        "UPDATE aspen_idempotency SET log_index = 21 WHERE log_index = 20",
        "UPDATE aspen_idempotency SET key = 'other' WHERE log_index = 20",
        "DELETE FROM aspen_idempotency WHERE log_index = 50000",
        "DELETE FROM aspen_idempotency",
        "DROP TABLE aspen_idempotency",
    ] {
        let copy = WrittenCopy::sqlite();
        let [(), ()] = copy.verify_sqlite().map(Result::unwrap);
        let connection = Connection::open(&copy.path).unwrap();
        connection.execute_batch(change).unwrap();
        connection.close().unwrap();
        for verified in copy.verify_sqlite() {
            let found = verified.unwrap_err();
            assert!(matches!(found, TargetError::Idempotency { .. }), "{found}");
        }
    }
}

#[test]
fn a_redb_copy_is_verified_with_its_idempotent_writes() {
    type Change = fn(&::redb::WriteTransaction);
    let changes: [(Change, bool); 4] = [
        (
            |write| {
                let mut table = write.open_table(v3::IDEMPOTENCY).unwrap();
                table.insert(20, ("key-2", &[0][..])).unwrap();
            },
            true,
        ),
        (
            |write| {
                let mut table = write.open_table(v3::IDEMPOTENCY).unwrap();
                table.remove(20).unwrap();
            },
            true,
        ),
        (
            |write| {
                let mut table = write.open_table(v3::IDEMPOTENCY_KEYS).unwrap();
                table.insert("key-2", 30).unwrap();
            },
            false,
        ),
        (
            |write| {
                let mut table = write.open_table(v3::IDEMPOTENCY_KEYS).unwrap();
                table.remove("key-2").unwrap();
            },
            false,
        ),
    ];
    for (change, differs) in changes {
        let copy = WrittenCopy::redb();
        let [(), ()] = copy.verify_redb().map(Result::unwrap);
        let database = v3::open(&copy.file).unwrap();
        let write = database.begin_write().unwrap();
        change(&write);
        write.commit().unwrap();
        drop(database);
        for verified in copy.verify_redb() {
            let found = verified.unwrap_err();
            let as_expected = if differs {
                matches!(found, TargetError::Idempotency { .. })
            } else {
                // What is remembered is right, and could not be found by its key.
                matches!(found, TargetError::Corrupt { .. })
            };
            assert!(as_expected, "{found}");
        }
    }
}
