//! Whatever a record holds, it is refused or is exactly what is written for it.
#![no_main]

use aspen::internal::model;
use aspen::internal::model::IdempotencyRecord;
use aspen::internal::model::{Entry, Vote};
use libfuzzer_sys::fuzz_target;
use redb::{ReadableDatabase as _, ReadableTable as _};

mod seeds;

/// The values of a table in the redb file `name` of `fixture`.
fn values<K: redb::Key + 'static>(fixture: &str, name: &str, table: &str) -> Vec<Vec<u8>> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, seeds::unpacked(fixture, name)).expect("disk space");
    let database = redb::Database::open(&file).expect("a database");
    let read = database.begin_read().expect("a transaction");
    let table = read.open_table(redb::TableDefinition::<K, &[u8]>::new(table));
    let table = table.expect("a table");
    let rows = table.iter().expect("its rows");
    Vec::from_iter(rows.map(|row| row.expect("a row").1.value().to_vec()))
}

/// The records that a release stored, of every kind.
fn stored() -> Vec<Vec<u8>> {
    let node = "release-0.9.0/alone-sqlite-clean";
    let mut records = values::<u64>(node, "raft-log.redb", "raft_log");
    records.extend(values::<&str>(node, "raft-log.redb", "raft_meta"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, seeds::unpacked(node, "state-machine.db")).expect("disk space");
    let connection = rusqlite::Connection::open(&file).expect("a database");
    let query = "SELECT value FROM state_machine_meta UNION SELECT record FROM aspen_idempotency";
    let mut select = connection.prepare(query).expect("valid SQL");
    let rows = select.query_map([], |row| row.get::<_, Vec<u8>>(0));
    records.extend(rows.expect("its rows").map(|row| row.expect("a row")));
    records
}

fuzz_target!(init: seeds::write(stored()), |bytes: &[u8]| {
    if let Ok(entry) = Entry::decode(bytes) {
        let again = Entry::decode(&entry.encode().expect("encodes"));
        assert_eq!(again.expect("decodes"), entry);
    }
    if let Ok(remembered) = IdempotencyRecord::decode(bytes) {
        assert_eq!(remembered.encode().expect("encodes"), bytes);
        // However corrupt, its numbers do not end the node.
        let next = IdempotencyRecord::after(Some(&remembered), "key", 0, remembered.result.clone());
        let _ = aspen::internal::store::evicts(&next, &remembered);
    }
    if let Ok(vote) = Vote::decode(bytes) {
        assert_eq!(vote.encode().expect("encodes"), bytes);
    }
    if let Ok(id) = model::last_applied(bytes) {
        assert_eq!(
            model::encode_last_applied(id).expect("encodes"),
            bytes
        );
    }
    if let Ok(membership) = model::membership(bytes) {
        let again = model::encode_membership(&membership).expect("encodes");
        assert_eq!(
            model::membership(&again).expect("decodes"),
            membership
        );
    }
});
