//! Decides what to do with the files on disk: a pure function that holds the whole decision table.
//! Nothing here touches a file. The plan of a start is in `detect::plan`.

use super::inspect::{Inventory, RedbFile, SqliteFile};
use aspen_base::config::values::Backend;
use aspen_base::os::exit::Exit;

/// What a start does about its state machine. The Raft log is handled separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing: the state machine is in memory.
    Memory,
    /// Make an empty SQLite state machine.
    FreshSqlite,
    /// Make an empty redb state machine.
    FreshRedb,
    /// Open the SQLite state machine.
    OpenSqlite,
    /// Copy redb to SQLite, then open that.
    Migrate,
    /// The SQLite copy is published already: retire the redb file, then open SQLite.
    FinishRetiring,
    /// Open the redb state machine; if it is `hard_linked`, first replace it by a copy.
    OpenRedb {
        /// The file has another hard link, which may be a backup that writes must not change.
        hard_linked: bool,
    },
    /// Back redb up, convert it to the current file format, then open it.
    UpgradeRedb,
    /// Leave everything as it is and let a person decide.
    Refuse(StartRefusal),
}

/// Why a start is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRefusal {
    /// Both state machines exist, and the SQLite file was not made from the current content of the
    /// redb file.
    Conflict,
    /// redb is configured, but the data has moved to SQLite.
    MigratedAway,
    /// redb is configured, but both state machines exist. A rollback must move the SQLite file
    /// away.
    RollbackUnfinished,
    /// A write-ahead log, its index or a rollback journal exists without its database. SQLite would
    /// replay it into a new database.
    OrphanedCompanions,
    /// The SQLite state machine is a backup. Only a restore may use a backup.
    BackupInPlace,
    /// A restore was killed before it was done.
    RestoreUnfinished,
}

impl StartRefusal {
    /// The exit code that fits.
    pub(crate) fn exit(self) -> Exit {
        match self {
            Self::Conflict
            | Self::OrphanedCompanions
            | Self::BackupInPlace
            | Self::RestoreUnfinished => Exit::Data,
            Self::MigratedAway | Self::RollbackUnfinished => Exit::Config,
        }
    }
}

/// Decides what a start with `backend` does with the files in `inventory`.
#[must_use]
pub fn decide(backend: Backend, inventory: &Inventory) -> Decision {
    let orphans = !inventory.orphans.is_empty();
    match (backend, &inventory.redb, &inventory.sqlite) {
        _ if inventory.restoring => Decision::Refuse(StartRefusal::RestoreUnfinished),
        (Backend::Memory, _, _) => Decision::Memory,
        (Backend::Sqlite, _, Some(sqlite)) if sqlite.backup => {
            Decision::Refuse(StartRefusal::BackupInPlace)
        }
        (Backend::Sqlite, _, None) if orphans => Decision::Refuse(StartRefusal::OrphanedCompanions),
        (Backend::Sqlite, None, None) => Decision::FreshSqlite,
        (Backend::Sqlite, None, Some(_)) => Decision::OpenSqlite,
        (Backend::Sqlite, Some(_), None) => Decision::Migrate,
        (Backend::Sqlite, Some(redb), Some(sqlite)) if made_from(sqlite, redb) => {
            Decision::FinishRetiring
        }
        (Backend::Sqlite, Some(_), Some(_)) => Decision::Refuse(StartRefusal::Conflict),
        (Backend::Redb, None, None) => Decision::FreshRedb,
        (Backend::Redb, Some(redb), None) if redb.identity.is_legacy() => Decision::UpgradeRedb,
        (Backend::Redb, Some(redb), None) => Decision::OpenRedb {
            hard_linked: redb.linked,
        },
        (Backend::Redb, None, Some(_)) => Decision::Refuse(StartRefusal::MigratedAway),
        (Backend::Redb, Some(_), Some(_)) => Decision::Refuse(StartRefusal::RollbackUnfinished),
    }
}

/// Whether the migration record in `sqlite` shows that the database was made from the current content of
/// `redb`.
fn made_from(sqlite: &SqliteFile, redb: &RedbFile) -> bool {
    sqlite
        .record
        .as_ref()
        .is_some_and(|record| record.source_fingerprint == redb.identity.fingerprint)
}
