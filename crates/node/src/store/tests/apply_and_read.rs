//! Applying, reading and what is left after a restart.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fixture, at, contents, entry, set};
use crate::store::{Applied, Range, StorageError};
use aspen_base::model::entry::{Entry, Outcome, Payload, Request};
use aspen_base::model::limits::MAX_KEY_BYTES;
use aspen_base::model::raft_metadata::{Membership, NodeAddress};

const DONE: Outcome = Outcome::Done { deleted: 0 };

fn pair(key: &str, value: &str) -> (String, String) {
    (key.to_owned(), value.to_owned())
}

fn swap(index: u64, key: &str, expect: Option<&str>, value: &str) -> Entry {
    let request = Request::CompareAndSet {
        key: key.to_owned(),
        expect: expect.map(str::to_owned),
        value: value.to_owned(),
    };
    entry(index, request)
}

#[test]
fn an_entry_sees_what_those_before_it_in_the_same_batch_did() {
    for fixture in Fixture::all() {
        let outcomes = fixture.store.apply(&[
            set(1, "a", "1"),
            swap(2, "a", Some("1"), "2"),
            swap(3, "a", Some("1"), "3"),
            entry(4, Request::Delete { key: "a".into() }),
            swap(5, "a", Some("2"), "4"),
            swap(6, "a", None, "5"),
            swap(7, "a", None, "6"),
        ]);
        let conflict = |current: Option<&str>| Outcome::Conflict {
            current: current.map(str::to_owned),
        };
        let wanted = [
            DONE,
            DONE,
            conflict(Some("2")),
            Outcome::Done { deleted: 1 },
            conflict(None),
            DONE,
            conflict(Some("5")),
        ];
        assert_eq!(outcomes.unwrap(), wanted, "{:?}", fixture.backend);
        assert_eq!(fixture.get("a").as_deref(), Some("5"));
        assert_eq!(fixture.store.applied().last_applied, Some(at(7)));
    }
}

#[test]
fn a_batch_counts_the_keys_that_were_there_to_remove_and_the_last_value_counts() {
    for fixture in Fixture::all() {
        let twice = vec![pair("a", "1"), pair("b", "2"), pair("a", "3")];
        let batch = Request::Batch {
            set: vec![pair("c", "4")],
            delete: vec!["a".into(), "b".into(), "nothing".into()],
        };
        let gone = Request::Delete { key: "z".into() };
        let first = fixture
            .store
            .apply(&[entry(1, Request::SetMulti { pairs: twice })]);
        assert_eq!(first.unwrap(), [DONE]);
        assert_eq!(fixture.get("a").as_deref(), Some("3"));
        let outcomes = fixture.store.apply(&[entry(2, batch), entry(3, gone)]);
        assert_eq!(outcomes.unwrap(), [Outcome::Done { deleted: 2 }, DONE]);
        assert_eq!(contents(&fixture.store), BTreeMap::from([pair("c", "4")]));
    }
}

#[test]
fn several_keys_are_answered_in_their_order_even_twice() {
    for fixture in Fixture::all() {
        fixture
            .store
            .apply(&[set(1, "a", "1"), set(2, "b", "")])
            .unwrap();
        let keys = ["b", "none", "a", "b"].map(str::to_owned);
        let values = fixture.store.get(&keys).unwrap();
        let wanted = [Some(""), None, Some("1"), Some("")];
        assert_eq!(values, wanted.map(|value| value.map(str::to_owned)));
        assert_eq!(fixture.store.get(&[]).unwrap(), [None; 0]);
    }
}

/// Hundreds of the longest values would not fit into memory.
#[test]
fn long_values_are_read_some_at_a_time() {
    for fixture in Fixture::all() {
        let long = "v".repeat(700 << 10);
        let entries = ["a", "b", "c"].map(|key| set(u64::from(key.as_bytes()[0]) - 96, key, &long));
        fixture.store.apply(&entries).unwrap();
        let keys = ["a", "none", "b", "c"].map(str::to_owned);
        let wanted = [Some(long.clone()), None, Some(long.clone())];
        assert_eq!(fixture.store.get(&keys).unwrap(), wanted);
        assert_eq!(fixture.store.get(&keys[3..]).unwrap(), [Some(long)]);
    }
}

/// A client could not ask for the next page, because such a key does not fit into the head of a request.
#[test]
fn a_page_does_not_end_with_a_key_that_is_too_long_to_be_named() {
    for fixture in Fixture::all() {
        let long = "k".repeat(MAX_KEY_BYTES + 1);
        let entries = [(1, "a"), (2, &long), (3, "l"), (4, "m")];
        let entries = entries.map(|(index, key)| set(index, key, "v"));
        fixture.store.apply(&entries).unwrap();
        let range = Range {
            limit: 2,
            max_bytes: usize::MAX,
            ..Range::default()
        };
        let page = fixture.store.scan(&range).unwrap();
        let keys: Vec<_> = page.pairs.iter().map(|(key, _)| key.as_str()).collect();
        assert_eq!((keys, page.more), (vec!["a", &long, "l"], true));
    }
}

#[test]
fn pages_follow_the_bytes_of_the_keys_and_end_with_the_prefix() {
    let keys = [
        "",
        "a",
        "a\0b",
        "a/1",
        "a/2",
        "a/\u{e9}",
        "a/\u{10FFFF}",
        "a/\u{10FFFF}x",
        "b",
        "\u{10FFFF}",
        "\u{10FFFF}\u{10FFFF}",
    ];
    for fixture in Fixture::all() {
        let entries: Vec<_> = (1..).zip(keys).map(|(n, key)| set(n, key, "v")).collect();
        fixture.store.apply(&entries).unwrap();
        let scan = |prefix: &str, after: Option<&str>, limit| {
            let page = fixture.store.scan(&Range {
                prefix: prefix.to_owned(),
                after: after.map(str::to_owned),
                limit,
                max_bytes: usize::MAX,
            });
            let page = page.unwrap();
            let found: Vec<_> = page.pairs.into_iter().map(|(key, _)| key).collect();
            (found, page.more)
        };
        let check = |(found, more): (Vec<String>, bool), wanted: &[&str], wanted_more| {
            assert_eq!(found, wanted, "{:?}", fixture.backend);
            assert_eq!(more, wanted_more, "{:?}: {wanted:?}", fixture.backend);
        };
        check(scan("", None, 100), &keys, false);
        check(scan("", Some(""), 2), &keys[1..3], true);
        check(scan("a/", None, 100), &keys[3..8], false);
        check(scan("a/", None, 5), &keys[3..8], false);
        check(scan("a/", None, 4), &keys[3..7], true);
        check(scan("a/\u{10FFFF}", None, 9), &keys[6..8], false);
        check(scan("\u{10FFFF}", None, 1), &keys[9..10], true);
        check(
            scan("\u{10FFFF}", Some("\u{10FFFF}"), 1),
            &keys[10..],
            false,
        );
        check(scan("a/", Some("a/1z"), 1), &keys[4..5], true);
        check(scan("a/", Some("a"), 1), &keys[3..4], true);
        check(scan("a/", Some("z"), 9), &[], false);
        check(scan("c", None, 9), &[], false);
        check(scan("a", None, 0), &[], true);
        check(scan("c", None, 0), &[], false);
    }
}

#[test]
fn a_page_holds_no_more_bytes_than_asked_for_but_one_pair_always() {
    for fixture in Fixture::all() {
        let big = "x".repeat(1 << 20);
        let entries = [set(1, "a", &big), set(2, "b", "1"), set(3, "c", &big)];
        fixture.store.apply(&entries).unwrap();
        let lengths = |after: Option<&str>, max_bytes| {
            let page = fixture.store.scan(&Range {
                after: after.map(str::to_owned),
                limit: 100,
                max_bytes,
                ..Range::default()
            });
            let page = page.unwrap();
            (page.pairs.len(), page.more)
        };
        assert_eq!(lengths(None, 0), (1, true));
        assert_eq!(lengths(None, (1 << 20) + 3), (2, true));
        assert_eq!(lengths(None, (2 << 20) + 4), (3, false));
        assert_eq!(lengths(Some("b"), 10), (1, false));
        assert_eq!(fixture.get("c"), Some(big));
    }
}

#[test]
fn position_and_membership_are_there_after_a_restart() {
    for mut fixture in Fixture::on_disk() {
        assert_eq!(fixture.store.applied(), Applied::default());
        let membership = Membership {
            configs: vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
            nodes: BTreeMap::from([(
                1,
                NodeAddress {
                    addr: "10.0.0.1:7000".into(),
                },
            )]),
        };
        let change = |index, membership: &Membership| Entry {
            log_id: at(index),
            payload: Payload::Membership(membership.clone()),
        };
        let blank = |index| Entry {
            log_id: at(index),
            payload: Payload::Blank,
        };
        let entries = [
            change(0, &Membership::default()),
            change(1, &membership),
            set(2, "a", "1"),
            blank(3),
        ];
        assert_eq!(fixture.store.apply(&entries).unwrap(), vec![DONE; 4]);
        assert_eq!(fixture.store.apply(&[]).unwrap(), []);
        let wanted = fixture.store.applied();
        assert_eq!(wanted.last_applied, Some(at(3)));
        assert_eq!(wanted.membership.log_id, Some(at(1)));
        assert_eq!(wanted.membership.membership, membership);
        fixture.reopen();
        assert_eq!(fixture.store.applied(), wanted, "{:?}", fixture.backend);
        fixture.store.apply(&[blank(4)]).unwrap();
        fixture.reopen();
        let later = fixture.store.applied();
        assert_eq!(later.last_applied, Some(at(4)));
        assert_eq!(later.membership, wanted.membership);
    }
}

#[test]
fn persisted_entries_are_in_the_files_and_the_memory_backend_reports_none() {
    for fixture in Fixture::all() {
        assert_eq!(fixture.store.persist().unwrap(), None);
        fixture.store.apply(&[set(1, "a", "1")]).unwrap();
        let persisted = fixture.store.persist().unwrap();
        if fixture.backend == super::Backend::Memory {
            assert_eq!(persisted, None);
            continue;
        }
        assert_eq!(persisted, Some(at(1)));
        // As after `kill -9`: the files as they are, without a close.
        let copy = tempfile::tempdir().unwrap();
        for file in std::fs::read_dir(fixture.dir.path()).unwrap() {
            let file = file.unwrap();
            if !file.file_name().to_str().unwrap().ends_with("-shm") {
                // By another process: opening the database here would drop its locks.
                let copied = std::process::Command::new("cp")
                    .args([file.path(), copy.path().join(file.file_name())])
                    .status();
                assert!(copied.unwrap().success());
            }
        }
        let copy = super::open(fixture.backend, copy.path());
        assert_eq!(copy.applied().last_applied, Some(at(1)));
        assert_eq!(contents(&copy), BTreeMap::from([pair("a", "1")]));
    }
}

#[test]
fn a_closed_state_machine_says_so_and_leaves_one_file() {
    for fixture in Fixture::on_disk() {
        fixture.store.apply(&[set(1, "a", "1")]).unwrap();
        fixture.store.close().unwrap();
        let keys = ["a".to_owned()];
        assert!(matches!(
            fixture.store.get(&keys),
            Err(StorageError::Closed)
        ));
        let applied = fixture.store.apply(&[set(2, "a", "2")]);
        assert!(matches!(applied, Err(StorageError::Closed)));
        fixture.store.close().unwrap();
        assert_eq!(std::fs::read_dir(fixture.dir.path()).unwrap().count(), 1);
    }
}

#[test]
fn sizes_are_those_of_the_files() {
    for fixture in Fixture::all() {
        fixture.store.apply(&[set(1, "a", "1")]).unwrap();
        let sizes = fixture.store.sizes();
        let file = super::file(fixture.backend, fixture.dir.path());
        let bytes = file.metadata().map_or(0, |about| about.len());
        assert_eq!(sizes.database, bytes);
        let sqlite = fixture.backend == super::Backend::Sqlite;
        assert_eq!(sizes.wal.is_some_and(|wal| wal > 0), sqlite);
        assert_eq!(fixture.store.checkpoint().unwrap().is_some(), sqlite);
    }
}

/// Two leaders may each have proposed an ID, and all nodes must end up with the same one.
#[test]
fn the_first_id_of_the_cluster_counts_and_goes_with_the_data_until_a_new_cluster_begins() {
    let name = |index, cluster: &str, anew| {
        let cluster = cluster.to_owned();
        entry(index, Request::Name { cluster, anew })
    };
    for mut fixture in Fixture::all() {
        let id = |fixture: &Fixture| fixture.store.applied().cluster;
        fixture.store.apply(&[set(1, "a", "1")]).unwrap();
        assert_eq!(id(&fixture), None);
        let both = [name(2, "first", false), name(3, "second", false)];
        fixture.store.apply(&both).unwrap();
        fixture.store.apply(&[name(4, "third", false)]).unwrap();
        assert_eq!(
            id(&fixture).as_deref(),
            Some("first"),
            "{:?}",
            fixture.backend
        );
        let snapshot = fixture.empty_file("snapshot");
        let copied = fixture.store.write_snapshot(&snapshot).unwrap();
        assert_eq!(copied.cluster.as_deref(), Some("first"));
        for other in Fixture::all() {
            let copy = other.dir.path().join("copy");
            std::fs::copy(&snapshot, &copy).unwrap();
            other.store.install_snapshot(&copy).unwrap();
            assert_eq!(id(&other).as_deref(), Some("first"));
        }
        fixture.store.apply(&[name(5, "new", true)]).unwrap();
        assert_eq!(id(&fixture).as_deref(), Some("new"));
        if fixture.backend != super::Backend::Memory {
            fixture.reopen();
            assert_eq!(id(&fixture).as_deref(), Some("new"));
        }
    }
}

/// If the level could fall, one release could write what another member cannot read.
#[test]
fn the_feature_level_only_rises_and_a_release_that_does_not_read_it_does_not_open_the_data() {
    let raise = |index, level| entry(index, Request::Level { level });
    for fixture in Fixture::all() {
        let level = || fixture.store.applied().feature_level;
        fixture.store.apply(&[raise(1, 0)]).unwrap();
        assert_eq!(level(), 0);
        fixture.store.apply(&[raise(2, 9), raise(3, 0)]).unwrap();
        fixture.store.apply(&[raise(4, 0)]).unwrap();
        assert_eq!(level(), 9);
        if fixture.backend != super::Backend::Memory {
            fixture.store.close().unwrap();
            let refused = super::try_open(fixture.backend, fixture.dir.path())
                .err()
                .unwrap();
            let refused = aspen_base::telemetry::Chain(&refused).to_string();
            assert!(refused.contains("uses feature level 9"), "{refused}");
        }
    }
}
