//! What redb itself reads from a file, after its own recovery and check. `None` if it fails.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use redb::{ReadableDatabase as _, ReadableTable as _};
use redb2::ReadableTable as _;

use crate::datafile::reader::identify;
use crate::redb::overlay::ReadOnlyOverlay;
use crate::redb::tables;
use aspen_base::os::panics;

macro_rules! rows {
    (@$redb:ident, $overlay:expr, $table:expr, $key:ty, $value:ty, $own:expr) => {{
        let mut database = $redb::Builder::new().create_with_backend($overlay).ok()?;
        database.check_integrity().ok()?;
        let table = $redb::TableDefinition::<$key, $value>::new($table);
        let table = database.begin_read().ok()?.open_table(table).ok()?;
        let rows = table.iter().ok()?.map(Result::unwrap);
        Some(rows.map(|row| $own(row.0.value(), row.1.value())).collect())
    }};
    ($path:expr, $table:expr, $key:ty, $value:ty, $own:expr) => {{
        let (file, identity) = identify($path).ok()?;
        let overlay = ReadOnlyOverlay::new(file, Arc::default()).unwrap();
        let rows = panics::contained(|| if identity.is_legacy() {
rows!(@redb2, overlay, $table, $key, $value, $own)
} else {
rows!(@redb, overlay, $table, $key, $value, $own)
});
        rows.ok()?
    }};
}

pub(crate) fn pairs(path: &Path) -> Option<Vec<(String, String)>> {
    let own = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    rows!(path, tables::KV, &str, &str, own)
}

pub(crate) fn records(path: &Path, table: &str) -> Option<BTreeMap<String, Vec<u8>>> {
    let own = |key: &str, record: &[u8]| (key.to_owned(), record.to_vec());
    rows!(path, table, &str, &[u8], own)
}

pub(crate) fn entries(path: &Path) -> Option<Vec<(u64, Vec<u8>)>> {
    let own = |index, entry: &[u8]| (index, entry.to_vec());
    rows!(path, tables::RAFT_LOG, u64, &[u8], own)
}

pub(crate) fn idempotent_writes(path: &Path) -> Option<Vec<(u64, String, Vec<u8>)>> {
    let own = |index, (key, record): (&str, &[u8])| (index, key.to_owned(), record.to_vec());
    rows!(path, tables::IDEMPOTENCY, u64, (&str, &[u8]), own)
}
