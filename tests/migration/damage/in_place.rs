//! redb files that a node does not migrate but goes on with: its Raft log, and its state machine where
//! the configuration says so. Whatever they hold, the node ends with a reason, and soon.

use std::path::Path;

use crate::common::fixture::{self, Scratch};
use crate::common::node::{Ended, node_on};
use crate::common::redb_pages::{Child, Pages, branch, leaf};

const TABLE: u8 = 3;
const MULTIMAP: u8 = 4;

/// A file of the node, and the table in it that every start reads.
const FILES: [(&str, &str); 2] = [
    ("state-machine.redb", "sm_meta"),
    ("raft-log.redb", "raft_meta"),
];

/// What a node of release 0.1.0 left, which was stopped.
fn stopped() -> Scratch {
    fixture::one("release-0.1.0", "alone-redb-clean").unpack()
}

/// How a start on `dir` ends.
fn end(dir: &Path) -> Ended {
    let launch = node_on(dir).env("ASPEN_STORAGE_BACKEND", "redb");
    launch.start().end()
}

/// Has `change` damage each of the files in turn, which must be why the node does not start.
fn refused(change: impl Fn(&mut Pages, &str)) {
    for (name, table) in FILES {
        let dir = stopped();
        let path = dir.join(name);
        let mut pages = Pages(std::fs::read(&path).unwrap());
        change(&mut pages, table);
        std::fs::write(&path, &pages.0).unwrap();
        let log = end(&dir).with(65).log;
        assert!(log.contains(name), "{log}");
    }
}

/// Makes `table` the tree that `make` puts into pages that are free.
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
    let launch = node_on(&stopped()).env("ASPEN_STORAGE_BACKEND", "redb");
    launch.start().ready_then_stop();
}

/// redb takes memory for the regions that a header names.
#[test]
fn regions_that_no_release_makes_are_refused() {
    const REGION: usize = 20;
    refused(|pages, _| pages.0[REGION..REGION + 4].copy_from_slice(&1_u32.to_le_bytes()));
}

#[test]
fn a_table_that_aspen_never_makes_is_refused() {
    refused(|pages, table| {
        let mut free = pages.free();
        let root = pages.put(&mut free, &leaf(&[("a", "1")]));
        pages.set_table(table, MULTIMAP, root, 1);
    });
}

/// redb would take the memory for the page before it reads it.
#[test]
fn a_page_of_gigabytes_is_refused() {
    const DOUBLED: u64 = 19;
    let huge = Child {
        number: (DOUBLED << 59) | 1,
        checksum: 0,
    };
    refused(|pages, table| with_tree(pages, table, |put| put(&branch(&[huge, huge], &["m"]))));
}

#[test]
fn a_length_beyond_the_page_is_refused() {
    refused(|pages, table| {
        with_tree(pages, table, |put| {
            let mut page = leaf(&[("a", "1"), ("z", "2")]);
            page[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
            put(&page)
        });
    });
}

/// After a kill redb reads all of a file.
#[test]
fn a_chain_of_pages_that_would_exhaust_a_stack_is_refused() {
    refused(|pages, table| {
        pages.not_closed();
        let below = pages.append(&leaf(&[("a", "1")]));
        let root = (0..20_000).fold(below, |child, _| {
            pages.append(&branch(&[child, child], &["m"]))
        });
        pages.set_table(table, TABLE, root, 1);
    });
}
