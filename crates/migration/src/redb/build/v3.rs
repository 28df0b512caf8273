//! Making a redb copy in the current file format (v3), and verifying it. This is used for a
//! rollback from SQLite and for an upgrade from format v2. The redb backend also makes such a copy
//! when it installs a snapshot, and for a compaction.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _,
    TableDefinition,
};

use crate::redb::locked_file::LockedFile;
use crate::redb::{expiry, tables};
use crate::rows::control::{CopyControl, VerifiedPart};
use crate::rows::expected::{Expected, Records, compare_records};
use crate::rows::metadata::Metadata;
use crate::rows::stream::Feed;
use crate::rows::write_error::TargetError;
use aspen_base::model::checksum::{CHECKSUM, RowSum};
use aspen_base::model::digest::Digester;
use aspen_base::model::expiry::Expiries;
use aspen_base::model::idempotency;

super::common::functions!(redb, std::convert::identity, LockedFile::new, ?);

pub(crate) const IDEMPOTENCY: TableDefinition<'_, u64, (&str, &[u8])> =
    TableDefinition::new(tables::IDEMPOTENCY);
pub(crate) const IDEMPOTENCY_KEYS: TableDefinition<'_, &str, u64> =
    TableDefinition::new(tables::IDEMPOTENCY_KEYS);

/// Builds a state machine in the empty `file`: the pairs and idempotent writes of `feed`, the records
/// and TTLs of `metadata`, and the row checksum if `feed` has computed a sum.
pub fn build(
    path: &Path,
    file: &File,
    mut feed: Feed,
    metadata: &Metadata,
    stop: &AtomicBool,
) -> Result<(), TargetError> {
    let database = fill(path, file, &mut feed, &metadata.records, stop)?;
    with_context("write idempotent writes to", path, || {
        write_idempotency(&database, &mut feed)
    })?;
    with_context("write ttls to", path, || {
        write_expiries(&database, &metadata.expiries)
    })?;
    if let Some(rows) = feed.sum() {
        with_context("write the checksum to", path, || {
            let write = begin(&database)?;
            write_records(&write, META, &checksum(metadata, rows))?;
            Ok(write.commit()?)
        })?;
    }
    finish(path, &database)
}

/// The metadata record that stores the row checksum. `rows` is the sum that the feed has computed.
fn checksum(metadata: &Metadata, rows: RowSum) -> Records {
    Records::from([(CHECKSUM.to_owned(), metadata.checksum_for(rows))])
}

/// Makes an empty state machine in the empty `file`.
pub fn create_empty(path: &Path, file: &File) -> Result<(), TargetError> {
    with_context("create", path, || {
        let database = open(file)?;
        create_tables(
            &database,
            &checksum(&Metadata::default(), RowSum::default()),
        )?;
        // This empty commit makes the tables durable.
        Ok(database.begin_write()?.commit()?)
    })
}

fn write_expiries(database: &Database, expiries: &Expiries) -> Result<(), redb::Error> {
    if expiries.is_empty() {
        return Ok(());
    }
    let write = begin(database)?;
    let mut table = write.open_table(expiry::TABLE)?;
    for (key, expiry) in expiries {
        table.insert(key.as_str(), expiry)?;
    }
    drop(table);
    Ok(write.commit()?)
}

/// Writes all idempotent writes in one transaction; their number is bounded. If there are none,
/// their tables are not created.
fn write_idempotency(database: &Database, feed: &mut Feed) -> Result<(), redb::Error> {
    let Some(mut next) = feed.next_idempotent() else {
        return Ok(());
    };
    let write = begin(database)?;
    let mut records = write.open_table(IDEMPOTENCY)?;
    let mut keys = write.open_table(IDEMPOTENCY_KEYS)?;
    loop {
        let (index, key, record) = next;
        let key = text(key)?;
        records.insert(index, (key, record))?;
        keys.insert(key, index)?;
        next = match feed.next_idempotent() {
            Some(next) => next,
            None => break,
        };
    }
    drop((records, keys));
    Ok(write.commit()?)
}

/// Verifies redb's page checksums, and compares the pairs, the metadata, the TTLs and the idempotent
/// writes with `expected`.
pub fn verify(
    path: &Path,
    file: &File,
    expected: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    let database = open_checked(path, file)?;
    let rows = with_context("count", path, || {
        Ok(database.begin_read()?.open_table(KV)?.len()?)
    })?;
    expected.compare_count(rows, control)?;
    expected.compare_sample(|key| {
        with_context("read", path, || {
            let table = database.begin_read()?.open_table(KV)?;
            Ok(table.get(key)?.map(|value| value.value().to_owned()))
        })
    })?;
    expected.compare_rows(read_back(path, &database, rows, control)?)?;
    expected.report_rows(control);
    let found = with_context("read the metadata of", path, || {
        read_records(&database.begin_read()?, META)
    })?;
    compare_records(&expected.metadata.records, &found)?;
    let expiries = with_context("read the ttls of", path, || {
        expiry::read_all(&database.begin_read()?)
    })?;
    expected.compare_expiries(&expiries)?;
    verify_idempotency(&database, path, expected)?;
    control.observer.verified(VerifiedPart::Metadata);
    let digest = expected.read.rows_digest;
    control.observer.verified(VerifiedPart::Digest(digest));
    Ok(())
}

/// Compares all idempotent writes, and checks that each can be found by its key.
fn verify_idempotency(
    database: &Database,
    path: &Path,
    expected: Expected<'_>,
) -> Result<(), TargetError> {
    let (found, tables_agree) = with_context("read the idempotent writes of", path, || {
        let (read, mut digester) = (database.begin_read()?, Digester::default());
        let records = match read.open_table(IDEMPOTENCY) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok((digester.finish(), true)),
            records => records?,
        };
        let keys = read.open_table(IDEMPOTENCY_KEYS)?;
        let mut tables_agree = records.len()? == keys.len()?;
        for row in records.iter()? {
            let (index, value) = row?;
            let (key, record) = value.value();
            idempotency::digest(&mut digester, index.value(), key, record);
            let index_by_key = keys.get(key)?.map(|stored| stored.value());
            tables_agree &= index_by_key == Some(index.value());
        }
        Ok((digester.finish(), tables_agree))
    })?;
    expected.compare_idempotency(found)?;
    if !tables_agree {
        let defect = "idempotent writes and their index disagree";
        return Err(TargetError::corrupt(path, defect));
    }
    Ok(())
}
