//! Corruption of redb files that a node opens without a migration: its Raft log, and its state machine
//! with the redb backend. Whatever they hold, the node must exit soon and give a reason.

use std::path::Path;

use super::redb_pages::{Child, Pages, branch, leaf};
use common::fixture::{self, Scratch};
use common::node::{Ended, node_on};

const TABLE: u8 = 3;
const MULTIMAP: u8 = 4;

/// A file of the node, and the table in it that every start reads.
const FILES: [(&str, &str); 2] = [
    ("state-machine.redb", "sm_meta"),
    ("raft-log.redb", "raft_meta"),
];

/// The data directory of a 0.1.0 node after a clean stop.
fn stopped_node() -> Scratch {
    fixture::one("release-0.1.0", "alone-redb-clean").unpack()
}

/// Starts a node on `dir` and waits until it exits.
fn run_until_exit(dir: &Path) -> Ended {
    let launch = node_on(dir).env("ASPEN_STORAGE_BACKEND", "redb");
    launch.start().end()
}

/// Corrupts each file in turn with `change`. The node must refuse to start and name that file.
fn assert_refused(change: impl Fn(&mut Pages, &str)) {
    for (name, table) in FILES {
        let dir = stopped_node();
        let path = dir.join(name);
        let mut pages = Pages(std::fs::read(&path).unwrap());
        change(&mut pages, table);
        std::fs::write(&path, &pages.0).unwrap();
        let log = run_until_exit(&dir).with(65).log;
        assert!(log.contains(name), "{log}");
    }
}

/// Replaces `table` with the tree that `make` writes to free pages.
fn with_tree(
    pages: &mut Pages,
    table: &str,
    make: impl Fn(&mut dyn FnMut(&[u8]) -> Child) -> Child,
) {
    let mut free = pages.free();
    let root = make(&mut |page| pages.put(&mut free, page));
    pages.set_table(table, TABLE, root, 2);
}

#[test]
fn a_file_that_nobody_has_changed_is_opened() {
    let dir = stopped_node();
    let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", "redb");
    launch.start().ready_then_stop();
}

/// redb allocates memory for every region that the header declares.
#[test]
fn a_header_with_an_invalid_region_size_is_refused() {
    const REGION: usize = 20;
    assert_refused(|pages, _| pages.0[REGION..REGION + 4].copy_from_slice(&1_u32.to_le_bytes()));
}

#[test]
fn a_table_that_aspen_never_makes_is_refused() {
    assert_refused(|pages, table| {
        let mut free = pages.free();
        let root = pages.put(&mut free, &leaf(&[("a", "1")]));
        pages.set_table(table, MULTIMAP, root, 1);
    });
}

/// redb would allocate the whole page before it reads it.
#[test]
fn a_page_of_gigabytes_is_refused() {
    const DOUBLED: u64 = 19;
    let huge = Child {
        number: (DOUBLED << 59) | 1,
        checksum: 0,
    };
    assert_refused(|pages, table| {
        with_tree(pages, table, |put| put(&branch(&[huge, huge], &["m"])))
    });
}

#[test]
fn a_length_beyond_the_page_is_refused() {
    assert_refused(|pages, table| {
        with_tree(pages, table, |put| {
            let mut page = leaf(&[("a", "1"), ("z", "2")]);
            page[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
            put(&page)
        });
    });
}

/// After a kill redb reads all of a file.
#[test(slow)]
fn a_chain_of_pages_that_would_exhaust_a_stack_is_refused() {
    assert_refused(|pages, table| {
        pages.not_closed();
        let below = pages.append(&leaf(&[("a", "1")]));
        let root = (0..20_000).fold(below, |child, _| {
            pages.append(&branch(&[child, child], &["m"]))
        });
        pages.set_table(table, TABLE, root, 1);
    });
}
