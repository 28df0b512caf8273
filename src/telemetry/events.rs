//! The events that an operator may want to find, each with its own 128-bit
//! `MESSAGE_ID` that never changes.
//!
//! `journalctl MESSAGE_ID=...` finds them, `journalctl -x` explains them with the text in
//! `systemd/aspen.catalog`, whose `@FIELD@` references are filled from the fields of the event. So
//! code that emits an event passes the event's constant and the fields listed beside it. Text
//! output omits the id and these fields, so the message must contain their values too:
//!
//! ```
//! use aspen::telemetry::events;
//!
//! let (keys, milliseconds) = (1234_u64, 87_u64);
//! tracing::info!(
//!     target: "aspen::migration",
//!     MESSAGE_ID = events::MIGRATION_PHASE,
//!     ASPEN_PHASE = "copy",
//!     ASPEN_KEYS = keys,
//!     ASPEN_DURATION_MS = milliseconds,
//!     "Copied {keys} keys in {milliseconds} ms",
//! );
//! ```
//!
//! The rules:
//!
//! - A message is one line. A line break comes out as `\n`.
//! - In a field, write a path as `%path.display()`, and an error with `%`.
//! - At the levels info, warn and error, never log a stored key, a stored value or a token.

/// One event: its name, its `MESSAGE_ID`, and its other journal fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalEvent {
    /// The name of the constant in this module.
    pub name: &'static str,
    /// The `MESSAGE_ID`: 32 lower-case hexadecimal digits.
    pub id: &'static str,
    /// The fields that an entry in the catalog may refer to.
    pub fields: &'static [&'static str],
}

macro_rules! events {
    ($($(#[$doc:meta])* $name:ident = $id:literal [$($first:ident $(, $field:ident)*)?];)*) => {
        $($(#[$doc])*
        #[doc = ""]
        $(#[doc = concat!("Fields: `", stringify!($first), "`" $(, ", `", stringify!($field), "`")*, ".")])?
        pub const $name: &str = $id;)*

        /// Every event in this module, roughly in order from the start of a node to its stop.
        pub const ALL: &[JournalEvent] = &[$(JournalEvent {
            name: stringify!($name),
            id: $id,
            fields: &[$(stringify!($first) $(, stringify!($field))*)?],
        }),*];
    };
}

events! {
    /// The daemon has its settings and begins to start.
    NODE_STARTING = "f01604491e4247c6bc0832d1c2df1732" [ASPEN_VERSION, ASPEN_NODE_ID, ASPEN_DATA_DIR];
    /// The configuration file and the environment or command line disagree. The message says which
    /// value takes effect.
    CONFIG_CONTRADICTION = "5013be15716e4e74b0f00b5323f79060" [ASPEN_SETTING, ASPEN_CONFIG];
    /// A setting is used as it is written, but looks like a mistake.
    CONFIG_DOUBTFUL = "7c1d0b6e52a94f0c8d3e9a41b5f2c867" [ASPEN_SETTING];
    /// The log file cannot be opened or written.
    LOG_FILE_UNAVAILABLE = "66253629e5ca4e0f9aac63e69b4d4b93" [ASPEN_LOG_FILE];
    /// Lines of the text log were lost, because an output refused them or was too slow.
    LOG_LINES_LOST = "8fedf93cf6b4452392bc676482451c11" [ASPEN_COUNT];
    /// A certificate or its key has a problem: for example, it expires soon, or others can read the
    /// key.
    CERTIFICATE_DOUBTFUL = "7efd73bf94e641beb3fc6fc97455ccc1" [ASPEN_CERTIFICATE];
    /// A start made no progress for too long, and has ended itself.
    START_HUNG = "142a774517c641349a9fe682cbb35169" [ASPEN_PHASE, ASPEN_EXIT];
    /// Another process has locked the data directory, or the source of a migration.
    DATA_DIR_LOCKED = "50cb105b368640b093c0670ce845cd77" [ASPEN_DATA_DIR];
    /// The node refuses to start: the data on disk and the configuration require an operator's
    /// decision.
    START_REFUSED = "74bea29056334eed98e23015e36ab527" [ASPEN_DATA_DIR, ASPEN_EXIT];
    /// The node runs on the legacy redb backend.
    BACKEND_DEPRECATED = "abd69cb35e12499bb81964bd3e0d13f3" [ASPEN_SOURCE];
    /// A migration has begun.
    MIGRATION_STARTED = "ce432f905011437a915a4f3294a7106f" [ASPEN_SOURCE, ASPEN_TARGET, ASPEN_BYTES];
    /// One phase of a migration is done.
    MIGRATION_PHASE = "39f425fd0afd43c8a83e27be4b74c522" [ASPEN_PHASE, ASPEN_KEYS, ASPEN_BYTES, ASPEN_DURATION_MS];
    /// The source has a durable backup.
    MIGRATION_BACKUP = "8f8decaa1f1b4c1c9194f2ebfcaf2ba3" [ASPEN_SOURCE, ASPEN_BACKUP, ASPEN_BYTES];
    /// redb's allocator state in the source was damaged, and was rebuilt in memory. The rows are
    /// intact.
    SOURCE_REBUILT = "840f927ed7c547b78616c66525f801a9" [ASPEN_SOURCE];
    /// Sorting the rows of a large source failed, perhaps because of a faulty disk or faulty
    /// memory. The engine reads them in key order instead, which is slower.
    SORTING_FAILED = "38f45ffcdd724fd1868ee4dc51f7978d" [ASPEN_SOURCE];
    /// The source of a migration is damaged.
    SOURCE_DAMAGED = "f6c616980dad4fbea332c4172ce46d8a" [ASPEN_SOURCE];
    /// The legacy Raft log was taken over: its entries were copied into the current file format.
    RAFT_LOG_TAKEN_OVER = "a3244b3c19024bfdaf52fc352a16012f" [ASPEN_SOURCE, ASPEN_BACKUP, ASPEN_FORMAT_FROM, ASPEN_FORMAT_TO, ASPEN_ENTRIES, ASPEN_DURATION_MS];
    /// A migration is complete: verified, published, recorded.
    MIGRATION_COMPLETED = "1eafa8d1880e457aaeb0f88c97fc8bb6" [ASPEN_SOURCE, ASPEN_TARGET, ASPEN_BACKUP, ASPEN_KEYS, ASPEN_CHECKSUM, ASPEN_DURATION_MS];
    /// A migration is complete, but its record in the database or in `migrations.jsonl` could not
    /// be updated.
    RECORD_NOT_WRITTEN = "4adeac9070ad423880a91e2a2c9c8ee3" [ASPEN_DATA_DIR];
    /// The source of a complete migration cannot be renamed or removed.
    SOURCE_NOT_RETIRED = "a33afe99313cf6f167582ea48322ccdf" [ASPEN_SOURCE];
    /// A migration failed; the source is as it was.
    MIGRATION_FAILED = "0354f15b63ac4fc498fac7ca82b88893" [ASPEN_SOURCE, ASPEN_PHASE, ASPEN_EXIT];
    /// A migration was stopped on request; the source is as it was.
    MIGRATION_INTERRUPTED = "e8cf0f607520428c893324924c516790" [ASPEN_SOURCE, ASPEN_PHASE];
    /// The incomplete files of an interrupted migration were removed.
    LEFTOVERS_REMOVED = "822c68d497bf4ee08486dc9566ae752a" [ASPEN_DATA_DIR, ASPEN_COUNT];
    /// SQLite companions exist without their database, and the node does not use SQLite.
    COMPANIONS_LEFT = "aaf53aa6996b466397b7f59d9c8c6048" [ASPEN_DATA_DIR, ASPEN_COUNT];
    /// The database has a second hard link, and there is no space to copy it. So the node's writes
    /// also change the file under the other name.
    DATABASE_SHARED = "e01938bcfa8241b09f5cc420601a457d" [ASPEN_PATH];
    /// The data directory is empty, and the configuration says that data was migrated into it.
    DATA_MISSING = "e0730435117842de96f1f3f9f271806c" [ASPEN_DATA_DIR, ASPEN_CONFIG];
    /// The node starts without data. A warning if it saw signs of data.
    EMPTY_START = "915151ea7ffe4c63a866a5bb580ced6f" [ASPEN_DATA_DIR];
    /// The state machine is missing, and is made again from a Raft log that has all entries.
    STATE_MACHINE_MISSING = "899258719fe741f2b5e6a8a570327be5" [ASPEN_PATH];
    /// Old backups were removed, because there were more than the number to keep.
    BACKUPS_REMOVED = "b83987fbf612483fafbf0916835a615e" [ASPEN_DATA_DIR, ASPEN_COUNT];
    /// Old backups could not be removed.
    BACKUPS_NOT_REMOVED = "1977239cd237466196a08c5b5f949fb5" [ASPEN_DATA_DIR];
    /// The migration is recorded in the configuration file.
    CONFIG_REWRITTEN = "fbd03e7f1f01412dae6348b7f702bd12" [ASPEN_CONFIG];
    /// The migration could not be recorded in the configuration file.
    CONFIG_NOT_REWRITTEN = "2948d5f7e3674185989d06a29838c190" [ASPEN_CONFIG];
    /// The state machine's storage is open; see [`storage_initialized`].
    STORAGE_INITIALIZED = "790a06756d6b4d16bf9b0c7bb541a2ab" [ASPEN_STORAGE];
    /// The state machine is loaded; see [`state_machine_loaded`].
    STATE_MACHINE_LOADED = "53af3064fb284c8f863883b55c6fe9d6" [ASPEN_LAST_APPLIED];
    /// There is a state machine but no Raft log. A new log begins after the last applied entry.
    RAFT_LOG_MISSING = "1e8136bc3428492786e8b498abea314c" [ASPEN_PATH, ASPEN_LAST_APPLIED];
    /// The watchdog of the service manager is on, and the node notifies it at intervals.
    WATCHDOG_ENABLED = "1a6c7886e3824d50b3a6b4653ad4d796" [ASPEN_INTERVAL_MS];
    /// The node serves.
    NODE_READY = "9eb8feee0a7b48d8ae512242dc0bb760" [ASPEN_STORAGE, ASPEN_HTTP_LISTEN, ASPEN_DURATION_MS];
    /// This node leads.
    LEADERSHIP_GAINED = "f86b6cfb52074a08b6369eb0391d7aa6" [ASPEN_LEADER, ASPEN_TERM];
    /// This node is no longer the leader; the leader field is absent if no leader is known.
    LEADERSHIP_LOST = "f93c6b27f5cd4bf7bd272558e6a1b554" [ASPEN_LEADER, ASPEN_TERM];
    /// A stopping leader could not transfer leadership in time; the others elect a new leader.
    LEADERSHIP_NOT_HANDED_OVER = "2fc67c89d9114f0a9a4216a60521c874" [ASPEN_TERM];
    /// Another node has become the leader, or the leader is reachable again.
    LEADER_CHANGED = "41598a18c3d94d1681a6fcf268550a5a" [ASPEN_LEADER, ASPEN_TERM];
    /// There was a leader and none is known any more.
    LEADER_UNKNOWN = "a8c9d2c8cb6d43fcbe0418355070ef10" [ASPEN_TERM];
    /// This node is the leader, but no longer hears from a majority.
    MAJORITY_LOST = "94de8d27d9214a6494802b681c844cbd" [ASPEN_TERM];
    /// This node has a majority again, and still leads.
    MAJORITY_REGAINED = "a7ce9756d7c64dae91d4cf5a09f327c8" [ASPEN_TERM];
    /// A member was added to the cluster.
    MEMBER_ADDED = "6ed13e0749a84e4086d8ce0242d24316" [ASPEN_MEMBER, ASPEN_PEER_ADDRESS, ASPEN_VOTER];
    /// A member has become a voter or a learner, or has another address.
    MEMBER_CHANGED = "c96913fa8d2b418b99f04dc7e6f88abe" [ASPEN_MEMBER, ASPEN_PEER_ADDRESS, ASPEN_VOTER];
    /// A member has left the cluster.
    MEMBER_REMOVED = "1deb9519c8424b5ab43585df39f5d7f5" [ASPEN_MEMBER];
    /// The cluster now writes entries that older releases cannot read.
    FEATURE_LEVEL_RAISED = "0c5d2f8e8f3b4f0f9ad47b7f4be1c6a2" [ASPEN_FEATURE_LEVEL];
    /// This node is no longer a member of its cluster.
    NODE_REMOVED = "ef01b85ad54249e384781dc204d50caf" [ASPEN_MEMBER];
    /// This node is barred, because its data is lost or is an older copy, or because it runs twice.
    /// It takes no part in the cluster.
    NODE_BARRED = "3f04b424ac964df08a13e04d04ecf6f9" [ASPEN_MEMBER];
    /// The configuration names nodes that are not members of this node's cluster.
    MEMBERS_MISSING = "8c59440b26cf4f0ba91f4100f4ec3fa3" [ASPEN_MEMBER];
    /// A member lacks entries that it has acknowledged to this leader; nothing more is sent to it.
    MEMBER_FORGOT = "f146021f22c443d09aa08a4b1c04143e" [ASPEN_MEMBER];
    /// Another node is reachable, for the first time or again.
    PEER_CONNECTED = "74a571d8c84c487c93bcc57c68f654c1" [ASPEN_MEMBER, ASPEN_PEER_ADDRESS];
    /// Another node cannot be reached.
    PEER_UNREACHABLE = "d7e8d43dac5444fdb6938c71be6a41e9" [ASPEN_MEMBER, ASPEN_PEER_ADDRESS];
    /// This node refused an incoming connection on its port for peers. The field has the caller's
    /// IP address.
    PEER_REFUSED = "26750f6ee1d540d88f85a672d17b541b" [ASPEN_PEER_ADDRESS];
    /// Another node of the cluster sent a message that this node does not understand.
    PEER_MISUNDERSTOOD = "49af2173851a49268cf139d75f614568" [ASPEN_MEMBER];
    /// This node cannot listen on its port for peers.
    PEER_LISTENER_FAILED = "8451a43e765443d28ec71f99069b4fa5" [ASPEN_PEER_ADDRESS];
    /// A snapshot was sent to a node that needs entries which the Raft log no longer has.
    SNAPSHOT_SENT = "b44f4aa190764dfb986197fcca56bf47" [ASPEN_MEMBER, ASPEN_BYTES, ASPEN_DURATION_MS];
    /// This node has installed a snapshot from its leader.
    SNAPSHOT_INSTALLED = "32944e9a77aa4f49ab6b5c2e9c6c908f" [ASPEN_MEMBER, ASPEN_BYTES, ASPEN_DURATION_MS];
    /// A snapshot could not be sent or received.
    SNAPSHOT_FAILED = "c53ca6cd691b47a48bb0097d29209b08" [ASPEN_MEMBER];
    /// Members hold different data after they have applied the same entry.
    MEMBERS_DIFFER = "9206e631a8654472bca6632885d4ec07" [ASPEN_INDEX];
    /// Members whose data differed hold the same data again.
    MEMBERS_AGREE = "877dc1250aaf4c7c84fc21baa2a41990" [ASPEN_INDEX];
    /// The disk is full, or nearly: new writes are refused, or running writes wait.
    DISK_FULL = "a31e75aae67c4cf285f26c1e1da72802" [];
    /// There is space again after the disk was full.
    DISK_RECOVERED = "773a5050f01546dfbc7dce017fdb6188" [];
    /// The disk does not answer, or takes seconds for a sync. If this node leads, it tries to hand
    /// leadership over.
    DISK_STALLED = "06febe6ed0acbd1327e2e4d31c4d71f3" [ASPEN_DATA_DIR];
    /// The disk responds normally again.
    DISK_ANSWERS = "d9f73b15991bbd0a4c1894e19e865503" [ASPEN_DATA_DIR];
    /// SQLite's write-ahead log was checkpointed; routine checkpoints are reported as totals.
    WAL_CHECKPOINT = "e8d50e25128147e495f54a9ee757d080" [ASPEN_PAGES, ASPEN_WAL_BYTES, ASPEN_DURATION_MS];
    /// The state machine was rewritten with its live data only.
    COMPACTED = "078b33bf4e3046ce9c9cc56b1c5544d5" [ASPEN_BYTES, ASPEN_DURATION_MS];
    /// SQLite's write-ahead log grows, because a read transaction stays open, or checkpoints fail.
    WAL_LARGE = "fefce159299040448f1b24ef1de781d5" [ASPEN_PATH, ASPEN_WAL_BYTES];
    /// The database in use holds a table that is not Aspen's: the next start will refuse it.
    DATABASE_ALTERED = "bb99cd0458114506ada3fcdaaf6e6db1" [ASPEN_PATH];
    /// An operation on the state machine, the Raft log or a snapshot file failed.
    STORAGE_FAILED = "ce2cbeb69e7c47de81eab237efeaa740" [];
    /// Another process holds the database's write lock.
    DATABASE_BUSY = "cfa5afcff1934fb9b710ab658c899a0b" [ASPEN_PATH];
    /// The other process has released the database's write lock.
    DATABASE_FREE = "936f15801df94db08891629f6f6f22de" [ASPEN_DURATION_MS];
    /// A backup was sent completely.
    BACKUP_SENT = "20d64adb0cf24001bd855b2bea0329f2" [ASPEN_BYTES, ASPEN_LAST_APPLIED, ASPEN_DURATION_MS];
    /// A backup could not be made, or its download was interrupted.
    BACKUP_FAILED = "b0f6255d25fe4f2eac93600bd6292436" [];
    /// Clients open more connections than the node accepts.
    CONNECTIONS_EXHAUSTED = "03bd4cf4adbf45c0917d86d52acc7495" [ASPEN_CONNECTIONS];
    /// The node cannot accept a connection, usually because it has no free file descriptor.
    DESCRIPTORS_EXHAUSTED = "47c17823400e46418ae468b593021541" [];
    /// A newer certificate could not be put into use; the old one stays.
    CERTIFICATE_KEPT = "6dcbb9c0cd4f4927b60281e307d4eeba" [ASPEN_CERTIFICATE];
    /// The configuration was reloaded. The message names the changed settings that need a restart.
    RELOADED = "99249c65a6d649959c5ef097fd54c85b" [ASPEN_CONFIG];
    /// A reload failed, for example because the configuration is invalid.
    NOT_RELOADED = "37107dc11bf84280a9af98e5019689a4" [ASPEN_CONFIG];
    /// A thread panicked: a bug.
    PANICKED = "2e99d02aa3c0428a8a62cd49301fa734" [];
    /// The node has been asked to stop.
    NODE_STOPPING = "8dca801a81ee49bd9b03b85e45f3a0d5" [ASPEN_CAUSE];
    /// During a stop, requests did not finish in time, or Raft did not shut down cleanly.
    REQUESTS_CUT_OFF = "fc8317ecceb94ecc9b46f226caf45656" [];
    /// The node has stopped as asked.
    NODE_STOPPED = "265044c8b6a84493a009b5fe08067bbb" [ASPEN_DURATION_MS];
    /// The node could not start, or could not go on.
    NODE_FAILED = "2e1c68e8981a4a0abeafebfb7a2696be" [ASPEN_EXIT];
}

/// Emits the line by which operators see that the configured backend is in
/// use: `INFO aspen::raft: Storage backend initialized: sqlite`.
pub fn storage_initialized(backend: &str) {
    tracing::info!(
        target: "aspen::raft",
        MESSAGE_ID = STORAGE_INITIALIZED,
        ASPEN_STORAGE = backend,
        "Storage backend initialized: {backend}",
    );
}

/// Emits the line by which operators see that the state machine is loaded:
/// `INFO aspen::raft: State machine loaded: last_applied=1234`.
///
/// `last_applied` is the index of the last entry applied. A node that has
/// applied no entry logs `last_applied=none`: index 0 is an entry like any other.
pub fn state_machine_loaded(last_applied: Option<u64>) {
    let shown = last_applied.map_or_else(|| "none".to_owned(), |index| index.to_string());
    tracing::info!(
        target: "aspen::raft",
        MESSAGE_ID = STATE_MACHINE_LOADED,
        ASPEN_LAST_APPLIED = last_applied,
        "State machine loaded: last_applied={shown}",
    );
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    const CATALOG: &str = include_str!("../../systemd/aspen.catalog");

    /// One entry of the catalog: its header fields, and the text below them.
    #[derive(Default)]
    struct Entry {
        header: BTreeMap<String, String>,
        text: String,
    }

    /// Reads the catalog as systemd does: an entry begins at `-- ID` after an
    /// empty line, its header ends at the next empty line, `#` is a comment.
    fn catalog() -> Vec<(String, Entry)> {
        let mut entries: Vec<(String, Entry)> = Vec::new();
        let (mut after_empty, mut in_header) = (true, false);
        for line in CATALOG.lines().filter(|line| !line.starts_with('#')) {
            if let Some(id) = line.strip_prefix("-- ").filter(|_| after_empty) {
                entries.push((id.to_owned(), Entry::default()));
                in_header = true;
            } else if let Some((_, entry)) = entries.last_mut() {
                if in_header && !line.is_empty() {
                    let (name, value) = line.split_once(": ").expect("a header line");
                    entry.header.insert(name.to_owned(), value.to_owned());
                } else {
                    in_header = false;
                    entry.text.push_str(line);
                    entry.text.push('\n');
                }
            }
            after_empty = line.is_empty();
        }
        entries
    }

    #[test]
    fn ids_are_128_bits_and_no_two_are_the_same() {
        let ids: BTreeSet<_> = ALL.iter().map(|event| event.id).collect();
        assert_eq!(ids.len(), ALL.len());
        for event in ALL {
            assert_eq!(event.id.len(), 32, "{}", event.name);
            let lower = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
            assert!(event.id.bytes().all(lower), "{}", event.name);
        }
    }

    #[test]
    fn every_event_has_one_catalog_entry_and_every_entry_an_event() {
        let explained: Vec<_> = catalog().into_iter().map(|(id, _)| id).collect();
        let ids: Vec<_> = ALL.iter().map(|event| event.id.to_owned()).collect();
        assert_eq!(explained, ids, "the catalog is in the order of `ALL`");
    }

    #[test]
    fn every_catalog_entry_says_what_happened_and_what_to_do() {
        for (id, entry) in catalog() {
            let header: Vec<_> = entry.header.keys().map(String::as_str).collect();
            assert_eq!(
                header,
                ["Defined-By", "Documentation", "Subject", "Support"],
                "{id}"
            );
            assert_eq!(entry.header["Defined-By"], "Aspen", "{id}");
            let paragraphs = entry.text.trim().split("\n\n").count();
            assert!(paragraphs >= 2, "{id}: an explanation, then what to do");
            assert!(entry.text.lines().all(|line| line.len() <= 80), "{id}");
        }
    }

    #[test]
    fn catalog_entries_refer_only_to_fields_that_their_event_carries() {
        for ((id, entry), event) in catalog().into_iter().zip(ALL) {
            let all = format!("{}\n{}", entry.header["Subject"], entry.text);
            let pieces: Vec<_> = all.split('@').collect();
            assert_eq!(pieces.len() % 2, 1, "{id}: an unpaired @");
            for field in pieces.iter().skip(1).step_by(2) {
                assert!(
                    event.fields.contains(field),
                    "{} does not carry {field}",
                    event.name
                );
            }
        }
    }

    #[test]
    fn the_lines_of_the_guide_are_emitted_as_written() {
        let lines = crate::telemetry::tests::text_of("info", || {
            storage_initialized("sqlite");
            state_machine_loaded(Some(1234));
            state_machine_loaded(None);
        });
        assert_eq!(
            lines,
            [
                " INFO aspen::raft: Storage backend initialized: sqlite",
                " INFO aspen::raft: State machine loaded: last_applied=1234",
                " INFO aspen::raft: State machine loaded: last_applied=none",
            ]
        );
    }
}
