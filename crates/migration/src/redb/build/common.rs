//! Writes redb files and reads them back, in both formats. A macro generates the same code for two
//! releases of redb: their types are unrelated, although their methods agree.

/// The size of redb's page cache. It also limits how much of an uncommitted transaction stays in
/// memory. A small cache is enough, because rows arrive in key order and only the newest pages are
/// needed again.
pub(crate) const CACHE_BYTES: usize = 8 << 20;
/// Bytes of rows in one transaction.
pub(crate) const TRANSACTION_BYTES: u64 = 8 << 20;
/// Rows that are read back between two checks of the stop flag, and between two progress reports.
pub(crate) const ROWS_PER_REPORT: u64 = 10_000;

/// Defines the tables and functions for the redb crate `$redb`. `$newest` is a function that converts
/// that crate's errors to those of the newest redb release, and `$backend` one that wraps a file for it. `$try` is `?` if `set_durability` can fail
/// in that crate.
macro_rules! functions {
    ($redb:ident, $newest:path, $backend:path $(, $try:tt)?) => {
        pub(crate) const KV: $redb::TableDefinition<'_, &str, &str> =
            $redb::TableDefinition::new($crate::redb::tables::KV);
        pub(crate) const META: $redb::TableDefinition<'_, &str, &[u8]> =
            $redb::TableDefinition::new($crate::redb::tables::META);
        const SNAPSHOTS: $redb::TableDefinition<'_, &str, &[u8]> =
            $redb::TableDefinition::new($crate::redb::tables::SNAPSHOTS);
        pub(crate) const RAFT_LOG: $redb::TableDefinition<'_, u64, &[u8]> =
            $redb::TableDefinition::new($crate::redb::tables::RAFT_LOG);
        pub(crate) const RAFT_META: $redb::TableDefinition<'_, &str, &[u8]> =
            $redb::TableDefinition::new($crate::redb::tables::RAFT_META);

        /// Runs `work`, and adds `operation` and `path` to its redb error. A copy that redb finds corrupt
        /// is [`TargetError::Corrupt`].
        pub(crate) fn with_context<T>(
            operation: &'static str,
            path: &Path,
            work: impl FnOnce() -> Result<T, $redb::Error>,
        ) -> Result<T, TargetError> {
            work().map_err(|error| match $newest(error) {
                ::redb::Error::Corrupted(defect) => TargetError::corrupt(path, defect),
                ::redb::Error::DatabaseAlreadyOpen => TargetError::InUse(path.to_owned()),
                source => TargetError::Engine {
                    operation,
                    path: path.to_owned(),
                    source: Box::new(source),
                },
            })
        }

        /// Opens the database through the descriptor `file`, not by path. So redb cannot open
        /// another file that has taken the name, and redb's lock does not conflict with the
        /// caller's lock on `file`. Closing the database releases that lock.
        pub(crate) fn open(file: &File) -> Result<$redb::Database, $redb::Error> {
            let file = $backend(file.try_clone()?)?;
            Ok($redb::Builder::new()
                .set_cache_size(super::common::CACHE_BYTES)
                .create_with_backend(file)?)
        }

        /// Begins a transaction that becomes durable only with the commit in [`finish`].
        pub(crate) fn begin(
            database: &$redb::Database,
        ) -> Result<$redb::WriteTransaction, $redb::Error> {
            let mut write = database.begin_write()?;
            write.set_durability($redb::Durability::None)$($try)?;
            Ok(write)
        }

        /// Makes all commits so far durable.
        pub(crate) fn finish(path: &Path, database: &$redb::Database) -> Result<(), TargetError> {
            with_context("finish", path, || Ok(database.begin_write()?.commit()?))
        }

        pub(crate) fn write_records(
            write: &$redb::WriteTransaction,
            table: $redb::TableDefinition<'_, &str, &[u8]>,
            records: &Records,
        ) -> Result<(), $redb::Error> {
            let mut table = write.open_table(table)?;
            for (name, record) in records {
                table.insert(name.as_str(), record.as_slice())?;
            }
            Ok(())
        }

        /// Makes the tables of a state machine, with its metadata. As in a legacy node's file, the
        /// two tables of the Raft log exist too, and stay empty.
        fn create_tables(database: &$redb::Database, meta: &Records) -> Result<(), $redb::Error> {
            let write = begin(database)?;
            write.open_table(KV)?;
            write.open_table(SNAPSHOTS)?;
            write.open_table(RAFT_LOG)?;
            write.open_table(RAFT_META)?;
            write_records(&write, META, meta)?;
            Ok(write.commit()?)
        }

        /// Makes a state machine in the empty `file`, with all rows of `feed`. The caller must
        /// consume the rest of `feed` and call [`finish`].
        fn fill(
            path: &Path,
            file: &File,
            feed: &mut Feed,
            meta: &Records,
            stop: &AtomicBool,
        ) -> Result<$redb::Database, TargetError> {
            let database = with_context("create", path, || open(file))?;
            with_context("create the tables of", path, || create_tables(&database, meta))?;
            while with_context("write rows to", path, || write_transaction(&database, feed))? {
                if stop.load(std::sync::atomic::Ordering::Relaxed) {
                    return Err(TargetError::Stopped);
                }
            }
            Ok(database)
        }

        /// Writes the next rows in one transaction. Returns false if the feed has no more rows.
        fn write_transaction(database: &$redb::Database, feed: &mut Feed) -> Result<bool, $redb::Error> {
            let write = begin(database)?;
            let mut table = write.open_table(KV)?;
            let mut bytes = 0;
            let mut more = true;
            while bytes < super::common::TRANSACTION_BYTES {
                more = feed.advance();
                let Some((key, value)) = feed.row().filter(|_| more) else {
                    break;
                };
                table.insert(text(key)?, text(value)?)?;
                bytes += (key.len() + value.len()) as u64;
            }
            drop(table);
            write.commit()?;
            Ok(more)
        }

        fn text(bytes: &[u8]) -> Result<&str, $redb::Error> {
            std::str::from_utf8(bytes)
                .map_err(|error| $redb::Error::Corrupted(format!("a row is not UTF-8: {error}")))
        }

        /// Opens a finished file, and lets redb verify its page checksums. Fails if redb has to repair
        /// it.
        pub(crate) fn open_checked(path: &Path, file: &File) -> Result<$redb::Database, TargetError> {
            let mut database = with_context("open", path, || open(file))?;
            if !with_context("check", path, || Ok(database.check_integrity()?))? {
                return Err(TargetError::corrupt(path, "redb had to repair it"));
            }
            Ok(database)
        }

        /// All records of a table.
        pub(crate) fn read_records(
            read: &$redb::ReadTransaction,
            table: $redb::TableDefinition<'_, &str, &[u8]>,
        ) -> Result<Records, $redb::Error> {
            let mut records = Records::new();
            for row in read.open_table(table)?.iter()? {
                let (name, record) = row?;
                records.insert(name.value().to_owned(), record.value().to_vec());
            }
            Ok(records)
        }

        /// Reads all rows and returns their digest. `expected_rows` is only for progress reports.
        fn read_back(
            path: &Path,
            database: &$redb::Database,
            expected_rows: u64,
            control: &CopyControl<'_>,
        ) -> Result<aspen_base::model::digest::RowsDigest, TargetError> {
            let found = with_context("read back", path, || {
                let read = database.begin_read()?;
                let mut digester = aspen_base::model::digest::Digester::default();
                let mut done = 0_u64;
                for row in read.open_table(KV)?.iter()? {
                    let (key, value) = row?;
                    digester.row(key.value().as_bytes(), value.value().as_bytes());
                    done += 1;
                    if done.is_multiple_of(super::common::ROWS_PER_REPORT) {
                        if control.stopped() {
                            break;
                        }
                        control.observer.verifying(done, expected_rows);
                    }
                }
                Ok(digester.finish())
            })?;
            if control.stopped() {
                return Err(TargetError::Stopped);
            }
            Ok(found)
        }
    };
}
pub(crate) use functions;
