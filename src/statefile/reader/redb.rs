//! Reading a redb file of either format through the overlay.
//!
//! A macro generates the same code for two releases of redb, because their types are unrelated
//! although their methods agree. Panics inside redb on damaged files become errors. A database that
//! has panicked is leaked, since it is no longer safe to drop.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::mem::ManuallyDrop;

use redb::{MultimapTableHandle as _, ReadableDatabase as _, ReadableTable as _};
use redb::{ReadableTableMetadata as _, TableHandle as _};
use redb2::{MultimapTableHandle as _, ReadableTable as _};
use redb2::{ReadableTableMetadata as _, TableHandle as _};

use super::{EntrySink, IdempotentSink, RowSink};
use crate::format::expiry::{Expiries, Expiry};
use crate::format::raft_metadata::{MetadataSize, TooMuchMetadata};
use crate::format::redb::tree::TreeError;
use crate::os::panics;
use crate::statefile::read_only_overlay::Overlay;

/// The size of redb's page cache: enough for the branch pages from the root to one leaf. A scan
/// visits each page once, so a larger cache would not help. It would even cost time: pages that
/// stay in the processor's own cache are read nearly twice as fast.
const CACHE_BYTES: usize = 512 << 10;

/// An error from either release of redb.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// An error that redb returned.
    #[error("redb: {0}")]
    Redb(Box<dyn std::error::Error + Send + Sync>),
    /// Damage in the file's trees, found by Aspen's own walk, not by redb.
    #[error(transparent)]
    Tree(TreeError),
    /// The metadata table exceeds its size limit.
    #[error(transparent)]
    Metadata(#[from] TooMuchMetadata),
    /// A key is not greater than the previous key, so a lookup could not find it.
    #[error("its keys are out of order")]
    OutOfOrder,
    /// A panic inside redb, which damaged files can cause.
    #[error("redb failed internally: {0}")]
    Panic(String),
    /// The sink ended the scan.
    #[error("the scan was stopped")]
    Stopped,
}

/// Which entries a scan visits.
#[derive(Clone, Copy)]
pub(crate) enum EntryScan {
    /// Those from this index on, in order.
    From(u64),
    /// All, the last one first.
    Backwards,
}

/// One table of a redb file.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) name: String,
    pub(super) rows: u64,
}

/// An open database of either format.
pub(super) trait Redb: fmt::Debug + Send {
    /// Verifies every checksum. Returns false if the rows are intact, but redb had to rebuild its
    /// allocator state.
    fn check_integrity(&mut self) -> Result<bool, EngineError>;

    /// The name and the number of rows of every table of the file.
    fn tables(&self) -> Result<Vec<Table>, EngineError>;

    /// Reads all rows of a `&str` to `&[u8]` table. Fails if they exceed the limit for metadata.
    fn read_meta(&self, table: &str) -> Result<BTreeMap<String, Vec<u8>>, EngineError>;

    /// Hands every row of a `&str` to `&str` table to `sink`, in key order.
    fn scan(&self, table: &str, sink: RowSink<'_>) -> Result<(), EngineError>;

    /// Hands rows of a `u64` to `&[u8]` table to `sink`.
    fn scan_entries(
        &self,
        table: &str,
        which: EntryScan,
        sink: EntrySink<'_>,
    ) -> Result<(), EngineError>;

    /// Hands every row of a `u64` to `(&str, &[u8])` table to `sink`, in key order.
    fn scan_idempotency(&self, table: &str, sink: IdempotentSink<'_>) -> Result<(), EngineError>;

    /// All rows of a `&str` to [`Expiry`] table.
    fn read_expiries(&self, table: &str) -> Result<Expiries, EngineError>;

    /// The value of one key.
    fn get(&self, table: &str, key: &str) -> Result<Option<String>, EngineError>;
}

macro_rules! engine {
    ($name:ident, $redb:ident) => {
        #[derive(Debug)]
        pub(super) struct $name {
            database: ManuallyDrop<$redb::Database>,
            panicked: Cell<bool>,
        }

        impl $name {
            /// Opens over `overlay`, recovering in memory when the file was not closed.
            pub(super) fn open(overlay: Overlay) -> Result<Box<dyn Redb>, EngineError> {
                let database = contained(|| {
                    $redb::Builder::new()
                        .set_cache_size(CACHE_BYTES)
                        .create_with_backend(overlay)
                        .map_err(redb_error)
                })?;
                Ok(Box::new(Self {
                    database: ManuallyDrop::new(database),
                    panicked: Cell::new(false),
                }))
            }

            fn contained<T>(
                &self,
                work: impl FnOnce(&$redb::Database) -> Result<T, EngineError>,
            ) -> Result<T, EngineError> {
                let result = contained(|| work(&self.database));
                let panicked = matches!(result, Err(EngineError::Panic(_)));
                self.panicked.set(self.panicked.get() || panicked);
                result
            }

            fn with_table<K: $redb::Key + 'static, V: $redb::Value + 'static, T>(
                &self,
                table: &str,
                work: impl FnOnce($redb::ReadOnlyTable<K, V>) -> Result<T, EngineError>,
            ) -> Result<T, EngineError> {
                self.contained(|db| {
                    let read = db.begin_read().map_err(redb_error)?;
                    work(
                        read.open_table($redb::TableDefinition::new(table))
                            .map_err(redb_error)?,
                    )
                })
            }

            /// Hands every row of `table` to `visit`, in key order, until `visit` fails.
            fn for_each_row<K: $redb::Key + 'static, V: $redb::Value + 'static>(
                &self,
                table: &str,
                mut visit: impl FnMut(K::SelfType<'_>, V::SelfType<'_>) -> Result<(), EngineError>,
            ) -> Result<(), EngineError> {
                self.with_table::<K, V, _>(table, |table| {
                    for row in table.iter().map_err(redb_error)? {
                        let (key, value) = row.map_err(redb_error)?;
                        visit(key.value(), value.value())?;
                    }
                    Ok(())
                })
            }
        }

        impl Redb for $name {
            fn check_integrity(&mut self) -> Result<bool, EngineError> {
                let database = &mut self.database;
                let result = contained(|| database.check_integrity().map_err(redb_error));
                *self.panicked.get_mut() |= matches!(result, Err(EngineError::Panic(_)));
                result
            }

            fn tables(&self) -> Result<Vec<Table>, EngineError> {
                self.contained(|db| {
                    let read = db.begin_read().map_err(redb_error)?;
                    let mut tables = Vec::new();
                    for handle in read.list_tables().map_err(redb_error)? {
                        let name = handle.name().to_owned();
                        let table = read.open_untyped_table(handle).map_err(redb_error)?;
                        tables.push(Table {
                            name,
                            rows: table.len().map_err(redb_error)?,
                        });
                    }
                    for handle in read.list_multimap_tables().map_err(redb_error)? {
                        let name = handle.name().to_owned();
                        let table = read
                            .open_untyped_multimap_table(handle)
                            .map_err(redb_error)?;
                        tables.push(Table {
                            name,
                            rows: table.len().map_err(redb_error)?,
                        });
                    }
                    Ok(tables)
                })
            }

            fn read_meta(&self, table: &str) -> Result<BTreeMap<String, Vec<u8>>, EngineError> {
                let (mut rows, mut size) = (BTreeMap::new(), MetadataSize::default());
                self.for_each_row::<&str, &[u8]>(table, |key, value| {
                    size.add(key.len() + value.len())?;
                    rows.insert(key.to_owned(), value.to_vec());
                    Ok(())
                })?;
                Ok(rows)
            }

            fn scan(&self, table: &str, sink: RowSink<'_>) -> Result<(), EngineError> {
                self.with_table::<&str, &str, _>(table, |table| {
                    let mut previous = None;
                    for row in table.iter().map_err(redb_error)? {
                        let (key, value) = row.map_err(redb_error)?;
                        if previous.is_some_and(|previous: $redb::AccessGuard<'_, &str>| {
                            previous.value() >= key.value()
                        }) {
                            return Err(EngineError::OutOfOrder);
                        }
                        sink(key.value(), value.value()).map_err(|_| EngineError::Stopped)?;
                        previous = Some(key);
                    }
                    Ok(())
                })
            }

            fn scan_entries(
                &self,
                table: &str,
                which: EntryScan,
                sink: EntrySink<'_>,
            ) -> Result<(), EngineError> {
                self.with_table::<u64, &[u8], _>(table, |table| {
                    let rows: &mut dyn Iterator<Item = _> = match which {
                        EntryScan::From(first) => &mut table.range(first..).map_err(redb_error)?,
                        EntryScan::Backwards => &mut table.iter().map_err(redb_error)?.rev(),
                    };
                    for row in rows {
                        let (index, entry) = row.map_err(redb_error)?;
                        sink(index.value(), entry.value()).map_err(|_| EngineError::Stopped)?;
                    }
                    Ok(())
                })
            }

            fn scan_idempotency(
                &self,
                table: &str,
                sink: IdempotentSink<'_>,
            ) -> Result<(), EngineError> {
                self.for_each_row::<u64, (&str, &[u8])>(table, |index, (key, record)| {
                    sink(index, key, record).map_err(|_| EngineError::Stopped)
                })
            }

            fn read_expiries(&self, table: &str) -> Result<Expiries, EngineError> {
                let mut all = Expiries::new();
                self.for_each_row::<&str, Expiry>(table, |key, expiry| {
                    all.insert(key.to_owned(), expiry);
                    Ok(())
                })?;
                Ok(all)
            }

            fn get(&self, table: &str, key: &str) -> Result<Option<String>, EngineError> {
                self.with_table::<&str, &str, _>(table, |table| {
                    let value = table.get(key).map_err(redb_error)?;
                    Ok(value.map(|value| value.value().to_owned()))
                })
            }
        }

        impl Drop for $name {
            fn drop(&mut self) {
                if self.panicked.get() {
                    return;
                }
                // SAFETY: taken once, here, and never used afterwards.
                let database = unsafe { ManuallyDrop::take(&mut self.database) };
                // Closing writes to the overlay only; whether that works changes nothing.
                let _ = contained(move || {
                    drop(database);
                    Ok(())
                });
            }
        }
    };
}

engine!(FormatV2, redb2);
engine!(FormatV3, redb);

fn redb_error(error: impl std::error::Error + Send + Sync + 'static) -> EngineError {
    EngineError::Redb(Box::new(error))
}

/// Runs `work`; a panic in it becomes an error and prints nothing.
fn contained<T>(work: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    // Catching the panic is safe. It can leave only two things inconsistent: the overlay's pages in
    // memory, and the database, which the caller then leaks.
    panics::contained(work).unwrap_or_else(|reason| Err(EngineError::Panic(reason)))
}
