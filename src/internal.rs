//! What Aspen's own programs, tests, benchmarks and fuzz targets need of the library. Nothing here is
//! promised to other programs, and all of it can change in any release.

#![allow(missing_docs)] // each module only repeats items that are documented where they are defined

pub mod cli {
    pub use aspen_migration::migration::cli::{MigrateArguments, run, stop_on_signals};
}

pub mod config {
    pub use aspen_base::config::keys_and_defaults::{ANY_ID, KEYS, Key, SettingKind};
    pub use aspen_base::config::rewrite::{Migrated, RewriteOutcome, record_migration};
    pub use aspen_base::config::values::{DEFAULT_LOG_KEEP, Protection, Secret};
    pub use aspen_base::config::{DEFAULT_FILE, LoadedConfig, Overrides, load};
}

pub mod ctl {
    pub use aspen_ctl::{CtlArguments, run, run_if_keeper};
    #[cfg(feature = "fuzzing")]
    pub use aspen_ctl::{fuzz_cluster_file, fuzz_unit_file, fuzz_wrapper, imported_pairs};
}

pub mod datafile {
    #[cfg(feature = "fuzzing")]
    pub use aspen_migration::datafile::fuzz_salvage;
    pub use aspen_migration::datafile::reader::{Identity, identify};
}

pub mod durable {
    pub use aspen_base::fs::durable::{
        COPY_CHUNK, Copied, copy, create_new, open, open_to_write, parent, reflink, start_writeback,
    };
}

pub mod events {
    pub use aspen_base::telemetry::events::*;
}

pub mod exit {
    pub use aspen_base::os::exit::command_line;
}

pub mod http {
    pub use aspen_node::http::limits::MAX_PAGE;
    #[cfg(feature = "fuzzing")]
    pub use aspen_node::http::watch_event;
}

pub mod input {
    pub use aspen_node::http::input::{
        batch, consistency, idempotency_key, key, range, set, verbose,
    };
}

pub mod live {
    pub use aspen_migration::migration::live::{StorageToOpen, begin, convert_at};
}

pub mod migration {
    pub use aspen_migration::migration::convert::{Conversion, IfExists, convert, convert_dry};
    pub use aspen_migration::migration::detect::decide::inspect::{
        Inventory, RedbFile, SqliteFile,
    };
    pub use aspen_migration::migration::detect::decide::table::{Decision, StartRefusal, decide};
    pub use aspen_migration::migration::history::RunInfo;
}

pub mod model {
    pub use aspen_base::model::compatibility::{feature_level, protocols};
    pub use aspen_base::model::entry::{
        Change, Entry, Idempotent, Outcome, Payload, Plain, Request, Transaction, Vote,
    };
    pub use aspen_base::model::idempotency::IdempotencyRecord;
    pub use aspen_base::model::limits::{
        MAX_BATCH_KEYS, MAX_IDEMPOTENCY_KEY_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, check_pair,
    };
    pub use aspen_base::model::raft_metadata::{
        LAST_APPLIED, LogId, encode_last_applied, encode_membership, encode_position, last_applied,
        membership,
    };
}

pub mod names {
    pub use aspen_base::fs::names::{
        HISTORY, LOCK, RAFT_LOG, STATE_MACHINE_REDB, STATE_MACHINE_SQLITE, TEMPORARY, retired,
        sqlite_companions, temporary, with_companions, with_suffix,
    };
}

pub mod os {
    pub use aspen_base::os::system_resources::memory::can_hold;
}

pub mod protocol {
    pub use aspen_base::protocol::peer::{Hello, Process, Purpose, Verdict};
}

pub mod raft {
    pub use aspen_node::raft::{
        AppliedWrite, CommandError, Connection, Consistency, KeyChange, KeyFilter, Listener,
        MAX_VOTERS, Node, Options, RequestError, Transport, WatchError,
    };
}

pub mod raft_log {
    pub use aspen_migration::raft_log::{Disk, DiskFile, Log, ManualWriter};
}

pub mod redb {
    #[cfg(feature = "fuzzing")]
    pub use aspen_migration::redb::fuzz_cursor;
    pub use aspen_migration::redb::header::Header;
    pub use aspen_migration::redb::locked_file::LockedFile;
    pub use aspen_migration::redb::overlay::ReadOnlyOverlay;
    pub use aspen_migration::redb::tables::SNAPSHOTS;
    pub use aspen_migration::redb::tree::{Scope, walk};
}

pub mod rows {
    pub use aspen_migration::rows::kind::FileKind;
}

pub mod service {
    pub use aspen_node::service::{NodeArguments, hold_signals, run};
}

pub mod shell_quote {
    pub use aspen_base::fs::shell_quote::word;
}

pub mod sqlite {
    pub use aspen_migration::sqlite::schema::check;
    pub use aspen_migration::sqlite::{
        Access, IDEMPOTENCY_SCHEMA, MIGRATIONS_SCHEMA, SCHEMA, open,
    };
}

pub mod store {
    pub use aspen_node::store::eviction::evicts;
    pub use aspen_node::store::{CatchUp, Range, StateDigests, StateMachine, open};
}
