//! Changes recorded files as the legacy program would have, with its own release of redb.

use std::path::Path;

use common::recorded::Installation;
use redb2::{Database, Table, TableDefinition};

/// Term, node and index.
pub(super) type Position = [u64; 3];

pub(super) fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|n| n.to_le_bytes()).collect()
}

pub(super) fn text(text: &str) -> Vec<u8> {
    [&numbers(&[text.len() as u64]), text.as_bytes()].concat()
}

/// An entry with the request of this variant.
pub(super) fn request(at: Position, variant: u32, body: &[u8]) -> Vec<u8> {
    [
        &numbers(&at),
        &1_u32.to_le_bytes()[..],
        &variant.to_le_bytes(),
        body,
    ]
    .concat()
}

pub(super) fn set(at: Position, key: &str, value: &str) -> Vec<u8> {
    request(at, 0, &[text(key), text(value)].concat())
}

/// A stored membership of voters, each with the bytes of its address.
pub(super) fn membership(members: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let count = members.len() as u64;
    let mut bytes = [vec![1], numbers(&[0, 0, 0, 1, count])].concat();
    bytes.extend(members.iter().flat_map(|(id, _)| id.to_le_bytes()));
    bytes.extend(count.to_le_bytes());
    for (id, address) in members {
        bytes.extend([&id.to_le_bytes()[..], address].concat());
    }
    bytes
}

fn change<K: redb2::Key + 'static>(
    file: &Path,
    table: &str,
    work: impl FnOnce(&mut Table<'_, K, &'static [u8]>),
) {
    let database = Database::open(file).unwrap();
    let write = database.begin_write().unwrap();
    work(&mut write.open_table(TableDefinition::new(table)).unwrap());
    write.commit().unwrap();
}

pub(super) fn put_record(file: &Path, table: &str, name: &str, bytes: &[u8]) {
    change::<&str>(file, table, |table| {
        drop(table.insert(name, bytes).unwrap())
    });
}

pub(super) fn put_entry(log: &Path, index: u64, bytes: &[u8]) {
    change::<u64>(log, "raft_log", |table| {
        drop(table.insert(index, bytes).unwrap())
    });
}

pub(super) fn remove_entries(log: &Path) {
    change::<u64>(log, "raft_log", |table| table.retain(|_, _| false).unwrap());
}

/// The last entry that a legacy state machine has applied.
pub(super) fn applied(state: &Database) -> Position {
    let meta = TableDefinition::<&str, &[u8]>::new("sm_meta");
    let table = state.begin_read().unwrap().open_table(meta).unwrap();
    let record = table.get("last_applied_log").unwrap().unwrap();
    let (numbers, _) = record.value()[1..].as_chunks();
    [0, 1, 2].map(|n| u64::from_le_bytes(numbers[n]))
}

pub(super) fn set_applied(data: &Path, at: Position) {
    let bytes = [vec![1], numbers(&at)].concat();
    put_record(
        &data.join("state-machine.redb"),
        "sm_meta",
        "last_applied_log",
        &bytes,
    );
}

pub(super) fn set_membership(data: &Path, members: &[(u64, Vec<u8>)]) {
    let state = data.join("state-machine.redb");
    put_record(&state, "sm_meta", "last_membership", &membership(members));
}

/// The node has just returned to a snapshot at the shifted position `at`.
pub(super) fn set_back(data: &Path, at: Position) {
    let log = data.join("raft-log.redb");
    set_applied(data, at);
    remove_entries(&log);
    put_record(&log, "raft_meta", "last_purged_log_id", &numbers(&at));
}

/// What the last legacy version wrote with the backend `redb`, apart from the name of the log.
pub(super) fn sqlite_into_redb_name(installation: &Installation) {
    installation.shell(
        "cd data/node-1; for s in '' -wal -shm; do mv state-machine.db$s state-machine.redb$s; done",
    );
}

/// Appends the entry with which a leader begins to change the voters from the first set to the second.
/// The addresses are the recordings' HTTP addresses.
pub(super) fn append_joint_membership(data: &Path, voters: [&[u64]; 2]) {
    let [term, node, last] = applied(&Database::open(data.join("state-machine.redb")).unwrap());
    let mut entry = numbers(&[term, node, last + 1]);
    entry.extend(2_u32.to_le_bytes());
    entry.extend(numbers(&[2]));
    for set in voters {
        entry.extend(numbers(&[set.len() as u64]));
        entry.extend(numbers(set));
    }
    entry.extend(numbers(&[voters[0].len() as u64]));
    for id in voters[0] {
        entry.extend(numbers(&[*id]));
        entry.extend(text(&format!("127.0.0.1:2200{id}")));
    }
    put_entry(&data.join("raft-log.redb"), last + 1, &entry);
}
