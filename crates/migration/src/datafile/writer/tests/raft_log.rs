//! The verification finds any change in the copy of a Raft log.

use std::collections::BTreeMap;
use std::fs::File;

use super::found;
use crate::redb::build::raft_log::{LogContents, LogWriter, add_to_digest, verify};
use crate::redb::build::v3::{RAFT_LOG, RAFT_META, open};
use aspen_base::fs::durable;
use aspen_base::model::digest::Digester;

type Entries<'a> = redb::Table<'a, u64, &'static [u8]>;
type Records<'a> = redb::Table<'a, &'static str, &'static [u8]>;
type Change = fn(&mut Entries<'_>, &mut Records<'_>);

/// Verifies a copy of ten entries, the first of them 5, that `change` has changed.
fn verified(change: Change) -> super::Found {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let file: File = durable::create_new(&path).unwrap();
    let records = BTreeMap::from([("vote".to_owned(), vec![1; 17])]);
    let mut writer = LogWriter::create(&path, &file, &records).unwrap();
    let mut digester = Digester::default();
    for index in 5..15 {
        let entry = format!("entry {index}");
        writer.push(index, entry.as_bytes()).unwrap();
        add_to_digest(&mut digester, index, entry.as_bytes());
    }
    writer.finish().unwrap();
    let database = open(&file).unwrap();
    let write = database.begin_write().unwrap();
    change(
        &mut write.open_table(RAFT_LOG).unwrap(),
        &mut write.open_table(RAFT_META).unwrap(),
    );
    write.commit().unwrap();
    drop(database);
    let entries = digester.finish();
    let expected = LogContents { entries, records };
    found(verify(&path, &file, &expected, &|_| Ok(())))
}

#[test]
fn any_change_in_the_copy_of_a_raft_log_is_detected() {
    assert_eq!(verified(|_, _| ()), super::Found::Nothing);
    let changes: [Change; 10] = [
        |entries, _| drop(entries.insert(7, &b"other"[..]).unwrap()),
        // Two have each other's places, or one has another.
        |entries, _| {
            entries.insert(7, &b"entry 8"[..]).unwrap();
            entries.insert(8, &b"entry 7"[..]).unwrap();
        },
        |entries, _| {
            entries.remove(14).unwrap();
            entries.insert(15, &b"entry 14"[..]).unwrap();
        },
        |entries, _| drop(entries.remove(5).unwrap()),
        |entries, _| drop(entries.remove(9).unwrap()),
        |entries, _| drop(entries.remove(14).unwrap()),
        |entries, _| drop(entries.insert(15, &b"entry 15"[..]).unwrap()),
        |_, records| drop(records.insert("vote", &[2; 17][..]).unwrap()),
        |_, records| drop(records.remove("vote").unwrap()),
        |_, records| drop(records.insert("committed", &[2; 17][..]).unwrap()),
    ];
    for (n, change) in changes.into_iter().enumerate() {
        assert_eq!(verified(change), super::Found::Corruption, "change {n}");
    }
}
