//! What Aspen's own programs, tests, benchmarks and fuzz targets need of the library. Nothing here is
//! promised to other programs, and all of it can change in any release.

#![allow(missing_docs)] // each module only repeats items that are documented where they are defined

pub mod cli {
    pub use crate::migration::cli::{MigrateArguments, run, stop_on_signals};
}

pub mod config {
    pub use crate::config::keys_and_defaults::{ANY_ID, KEYS, Key, SettingKind};
    pub use crate::config::rewrite::{Migrated, RewriteOutcome, record_migration};
    pub use crate::config::values::{DEFAULT_LOG_KEEP, Protection, Secret};
    pub use crate::config::{DEFAULT_FILE, LoadedConfig, Overrides, load};
}

pub mod ctl {
    pub use crate::ctl::{CtlArguments, run, run_if_keeper};
    #[cfg(feature = "fuzzing")]
    pub use crate::ctl::{fuzz_cluster_file, fuzz_unit_file, fuzz_wrapper, imported_pairs};
}

pub mod datafile {
    #[cfg(feature = "fuzzing")]
    pub use crate::datafile::fuzz_salvage;
    pub use crate::datafile::reader::{Identity, identify};
}

pub mod durable {
    pub use crate::fs::durable::{
        COPY_CHUNK, Copied, copy, create_new, open, open_to_write, parent, reflink, start_writeback,
    };
}

pub mod events {
    pub use crate::telemetry::events::*;
}

pub mod exit {
    pub use crate::os::exit::command_line;
}

pub mod http {
    pub use crate::http::limits::MAX_PAGE;
    #[cfg(feature = "fuzzing")]
    pub use crate::http::watch_event;
}

pub mod input {
    pub use crate::http::input::{batch, consistency, idempotency_key, key, range, set, verbose};
}

pub mod live {
    pub use crate::migration::live::{StorageToOpen, begin, convert_at};
}

pub mod migration {
    pub use crate::migration::convert::{Conversion, IfExists, convert, convert_dry};
    pub use crate::migration::detect::decide::inspect::{Inventory, RedbFile, SqliteFile};
    pub use crate::migration::detect::decide::table::{Decision, StartRefusal, decide};
    pub use crate::migration::history::RunInfo;
}

pub mod model {
    pub use crate::model::compatibility::{feature_level, protocols};
    pub use crate::model::entry::{
        Change, Entry, Idempotent, Outcome, Payload, Plain, Request, Transaction, Vote,
    };
    pub use crate::model::idempotency::IdempotencyRecord;
    pub use crate::model::limits::{
        MAX_BATCH_KEYS, MAX_IDEMPOTENCY_KEY_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, check_pair,
    };
    pub use crate::model::raft_metadata::{
        LAST_APPLIED, LogId, encode_last_applied, encode_membership, encode_position, last_applied,
        membership,
    };
}

pub mod names {
    pub use crate::fs::names::{
        HISTORY, LOCK, RAFT_LOG, STATE_MACHINE_REDB, STATE_MACHINE_SQLITE, TEMPORARY, retired,
        sqlite_companions, temporary, with_companions, with_suffix,
    };
}

pub mod os {
    pub use crate::os::system_resources::memory::can_hold;
}

pub mod protocol {
    pub use crate::protocol::peer::{Hello, Process, Purpose, Verdict};
}

pub mod raft {
    pub use crate::raft::{
        AppliedWrite, CommandError, Connection, Consistency, KeyChange, KeyFilter, Listener,
        MAX_VOTERS, Node, Options, RequestError, Transport, WatchError,
    };
}

pub mod raft_log {
    pub use crate::raft_log::{Disk, DiskFile, Log, ManualWriter};
}

pub mod redb {
    #[cfg(feature = "fuzzing")]
    pub use crate::redb::fuzz_cursor;
    pub use crate::redb::header::Header;
    pub use crate::redb::locked_file::LockedFile;
    pub use crate::redb::overlay::ReadOnlyOverlay;
    pub use crate::redb::tables::SNAPSHOTS;
    pub use crate::redb::tree::{Scope, walk};
}

pub mod rows {
    pub use crate::rows::kind::FileKind;
}

pub mod service {
    pub use crate::service::{NodeArguments, hold_signals, run};
}

pub mod shell_quote {
    pub use crate::fs::shell_quote::word;
}

pub mod sqlite {
    pub use crate::sqlite::schema::check;
    pub use crate::sqlite::{Access, IDEMPOTENCY_SCHEMA, MIGRATIONS_SCHEMA, SCHEMA, open};
}

pub mod store {
    pub use crate::store::{CatchUp, Range, StateDigests, StateMachine, open};
}
