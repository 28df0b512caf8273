//! The verification finds any change in a copy that is made for the legacy release.

use std::sync::atomic::AtomicBool;

use redb2::TableDefinition;

use super::{Found, WrittenCopy, control, found, metadata};
use crate::redb::build::v2::{build, verify};
use crate::redb::tables;

type Pairs<'a> = redb2::Table<'a, &'static str, &'static str>;
type Records<'a> = redb2::Table<'a, &'static str, &'static [u8]>;
type Change = fn(&mut Pairs<'_>, &mut Records<'_>);

/// Verifies a copy that `change` has changed.
fn verified(change: Change) -> Found {
    let stop = AtomicBool::default();
    let copy = WrittenCopy::made(|path, file, feed| build(path, file, feed, &metadata(), &stop));
    let database = redb2::Database::open(&copy.path).unwrap();
    let write = database.begin_write().unwrap();
    change(
        &mut write.open_table(TableDefinition::new(tables::KV)).unwrap(),
        &mut write
            .open_table(TableDefinition::new(tables::META))
            .unwrap(),
    );
    write.commit().unwrap();
    drop(database);
    found(verify(&copy.path, &copy.file, copy.expected(), &control()))
}

#[test]
fn any_change_in_a_copy_for_the_legacy_release_is_detected() {
    assert_eq!(verified(|_, _| ()), Found::Nothing);
    let changes: [(Change, Found); 8] = [
        (
            |pairs, _| drop(pairs.insert("key-050", "other").unwrap()),
            Found::Digest,
        ),
        (
            |pairs, _| {
                pairs.remove("key-050").unwrap();
                pairs.insert("key-050-", "value-050").unwrap();
            },
            Found::Digest,
        ),
        (
            |pairs, _| {
                pairs.insert("key-050", "value-051").unwrap();
                pairs.insert("key-051", "value-050").unwrap();
            },
            Found::Digest,
        ),
        (
            |pairs, _| drop(pairs.remove("key-051").unwrap()),
            Found::Count,
        ),
        (
            |pairs, _| drop(pairs.insert("key-301", "value").unwrap()),
            Found::Count,
        ),
        (
            |_, records| drop(records.insert("last_applied_log", &[0][..]).unwrap()),
            Found::Metadata,
        ),
        (
            |_, records| drop(records.remove("last_membership").unwrap()),
            Found::Metadata,
        ),
        (
            |_, records| drop(records.insert("more", &[0][..]).unwrap()),
            Found::Metadata,
        ),
    ];
    for (n, (change, expected)) in changes.into_iter().enumerate() {
        assert_eq!(verified(change), expected, "change {n}");
    }
}
