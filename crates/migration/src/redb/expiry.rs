//! The redb table of the keys that have a TTL. The table is created when the first key gets a TTL.

use redb::{ReadOnlyTable, ReadTransaction, TableDefinition, TableError};

use super::tables;
use aspen_base::model::expiry::{Expiries, Expiry};

pub const TABLE: TableDefinition<'_, &str, Expiry> = TableDefinition::new(tables::EXPIRY);

/// Opens the table of TTLs; `None` if it does not exist.
pub fn open(
    read: &ReadTransaction,
) -> Result<Option<ReadOnlyTable<&'static str, Expiry>>, TableError> {
    match read.open_table(TABLE) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some),
    }
}

pub fn read_all(read: &ReadTransaction) -> Result<Expiries, redb::Error> {
    let mut all = Expiries::new();
    let rows = open(read)?.map(|table| table.range_owned(..)).transpose()?;
    for row in rows.into_iter().flatten() {
        let (key, expiry) = row?;
        // A repeated key shows a corrupt tree, whose scan might never end.
        if all.insert(key.value().to_owned(), expiry.value()).is_some() {
            return Err(redb::Error::Corrupted("a key has two ttls".into()));
        }
    }
    Ok(all)
}
