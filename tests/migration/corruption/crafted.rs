//! Crafted files with valid checksums and invalid pages. Without Aspen's checks, redb 2.6.4
//! overflows its stack on some of them and loops forever on others.

use aspen::internal::live;
use aspen::internal::store::{Range, StateMachine};
use aspen::{Control, DataDir, LockedDir, MigrationOptions, NoObserver};

use super::redb_pages::{Child, Pages, branch, leaf, migrate};
use super::{Found, Seeded, attempt, attempt_by, convert_in_little_memory};
use common::fixture::{self, scratch};

const KV: &str = "sm_kv";
/// The type of an ordinary table, and of one that has several values for a key.
const TABLE: u8 = 3;
const MULTIMAP: u8 = 4;

/// A state machine of format 2.
fn plain() -> Pages {
    let dir = fixture::one("legacy", "plain").unpack();
    Pages(std::fs::read(dir.join("state-machine.redb")).unwrap())
}

/// The number of pairs that a live migration serves from a file.
fn served_live(bytes: &[u8]) -> Option<u64> {
    let dir = scratch();
    std::fs::write(dir.join("state-machine.redb"), bytes).unwrap();
    let locked = LockedDir::take(DataDir::new(&*dir), "test").unwrap();
    let (options, control) = (MigrationOptions::new("test"), Control::new(&NoObserver));
    let live::StorageToOpen::Live(source) = live::begin(&locked, &options, 0, &control).ok()?
    else {
        unreachable!("there is no copy");
    };
    let all = Range {
        limit: usize::MAX,
        max_bytes: usize::MAX,
        ..Range::default()
    };
    let backend = StateMachine::open_live(*source, locked.dir(), 1).ok()?;
    Some(backend.scan(&all).ok()?.pairs.len() as u64)
}

/// Converts a file whose key-value table is the tree that `make` writes. Returns three results: for
/// a clean file, for the same file with little memory, and for an unclean file.
fn with_tree(make: impl Fn(&mut dyn FnMut(&[u8]) -> Child) -> Child) -> [Result<Found, String>; 3] {
    let (mut closed, mut open) = (plain(), plain());
    let mut free = closed.free();
    let root = make(&mut |page| closed.put(&mut free, page));
    closed.set_table(KV, TABLE, root, 2);
    open.not_closed();
    let root = make(&mut |page| open.append(page));
    open.set_table(KV, TABLE, root, 2);
    let sorted = attempt_by(convert_in_little_memory, &closed.0);
    let keys = sorted.as_ref().ok().map(|found| found.keys);
    assert_eq!([served_live(&closed.0), served_live(&open.0)], [keys; 2]);
    [attempt(&closed.0), sorted, attempt(&open.0)]
}

fn assert_refused(found: [Result<Found, String>; 3], reason: &str) {
    for found in found {
        let message = found.unwrap_err();
        assert!(
            message.contains("is corrupt") && message.contains(reason),
            "{message}"
        );
    }
}

/// Stacks `levels` branches on `below`. Both children of each branch are the same page.
fn shared_branches(levels: usize, below: Child, put: &mut dyn FnMut(&[u8]) -> Child) -> Child {
    (0..levels).fold(below, |child, _| put(&branch(&[child, child], &["m"])))
}

#[test]
fn a_tree_made_by_hand_is_read_like_any_other() {
    let found = with_tree(|put| {
        let [a, z] = [("a", "1"), ("z", "2")].map(|pair| put(&leaf(&[pair])));
        put(&branch(&[a, z], &["a"]))
    });
    assert_eq!(found.map(|found| found.unwrap().keys), [2, 2, 2]);
}

#[test]
fn levels_that_share_their_children_are_refused() {
    assert_refused(
        with_tree(|put| {
            let below = put(&leaf(&[("a", "1")]));
            shared_branches(60, below, put)
        }),
        "form no tree",
    );
}

#[test(slow)]
fn a_chain_of_pages_that_would_exhaust_a_stack_is_refused() {
    let mut pages = plain();
    pages.not_closed();
    let below = pages.append(&leaf(&[("a", "1")]));
    let root = shared_branches(20_000, below, &mut |page| pages.append(page));
    pages.set_table(KV, TABLE, root, 1);
    let message = attempt(&pages.0).unwrap_err();
    assert!(message.contains("is corrupt"), "{message}");
}

#[test]
fn a_tree_with_too_many_levels_is_refused() {
    assert_refused(
        with_tree(|put| {
            let below = put(&leaf(&[("a", "1")]));
            (0..130).fold(below, |child, _| {
                let beside = put(&leaf(&[("z", "1")]));
                put(&branch(&[child, beside], &["m"]))
            })
        }),
        "levels",
    );
}

#[test(slow)]
fn a_page_that_is_not_in_the_file_is_refused() {
    for number in [0xf_ffff, 1 << 20, 31 << 59, 20 << 59, u64::MAX] {
        let outside = Child {
            number,
            checksum: 0,
        };
        assert_refused(with_tree(|_| outside), "not in the file");
    }
}

/// redb allocates memory for every region that the header declares: 2 GiB for a file of 10 KiB.
#[test]
fn a_header_that_would_make_redb_allocate_too_much_memory_is_refused() {
    const HEAD: usize = 16;
    const REGION: usize = 20;
    const TRACKER_TOP: usize = 36;
    for (at, number) in [
        (HEAD, u32::MAX),
        (REGION, u32::MAX),
        (REGION, 1),
        (REGION, 0),
        (TRACKER_TOP, 31 << 27),
    ] {
        let mut pages = plain();
        pages.not_closed();
        pages.0[at..at + 4].copy_from_slice(&number.to_le_bytes());
        // No regions: else the file would count as cut short.
        pages.0[24..32].fill(0);
        let message = attempt(&pages.0).unwrap_err();
        assert!(message.contains("regions"), "{at} {number}: {message}");
    }
}

/// A page's checksum covers those of its children, so a cycle with valid checksums needs a
/// brute-force search. The reader does not rely on that.
#[test]
fn a_page_that_is_its_own_child_is_refused() {
    let mut pages = plain();
    let mut free = pages.free();
    let own = *free.last().unwrap();
    let below = pages.put(&mut free.clone(), &leaf(&[("a", "1")]));
    assert_eq!(free.pop(), Some(own));
    let mut free = vec![own];
    let root = pages.put(&mut free, &branch(&[below, below], &["m"]));
    assert_eq!(root.number, below.number);
    pages.set_table(KV, TABLE, root, 1);
    let message = attempt(&pages.0).unwrap_err();
    assert!(message.contains("is corrupt"), "{message}");
}

#[test(slow)]
fn keys_out_of_order_are_refused() {
    for keys in [["z", "a"], ["a", "a"]] {
        let pairs = keys.map(|key| (key, "1"));
        assert_refused(with_tree(|put| put(&leaf(&pairs))), "order");
        let halves = |put: &mut dyn FnMut(&[u8]) -> Child| {
            let leaves = pairs.map(|pair| put(&leaf(&[pair])));
            put(&branch(&leaves, &["m"]))
        };
        assert_refused(with_tree(halves), "order");
    }
}

#[test(slow)]
fn lengths_beyond_the_page_are_refused() {
    for at in [4, 8, 12] {
        assert_refused(
            with_tree(|put| {
                let mut page = leaf(&[("a", "1"), ("z", "2")]);
                page[at..at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
                put(&page)
            }),
            "",
        );
    }
}

#[test]
fn a_multimap_table_whose_value_points_outside_the_file_is_refused() {
    // The first byte of a value says that the number of a page follows.
    let value = format!("\u{3}{}", "\u{7f}".repeat(32));
    let mut pages = plain();
    let mut free = pages.free();
    let root = pages.put(&mut free, &leaf(&[("a", &value)]));
    pages.set_table(KV, MULTIMAP, root, 1);
    let message = attempt(&pages.0).unwrap_err();
    assert!(message.contains("not in the file"), "{message}");
}

/// Regression: the estimate of the space for the copy overflowed.
#[test]
fn a_table_that_claims_the_largest_number_of_rows_is_refused() {
    let mut pages = plain();
    let mut free = pages.free();
    let root = pages.put(&mut free, &leaf(&[("a", "1"), ("z", "2")]));
    pages.set_table(KV, TABLE, root, u64::MAX);
    migrate(&scratch(), &pages.0).unwrap_err();
}

/// A short, seeded run of `fuzz/fuzz_targets/redb_pages.rs`.
#[test(slow)]
fn changed_pages_with_valid_checksums_cause_no_crash_and_no_hang() {
    let (mut seeded, mut refused) = (Seeded(7), 0);
    let subjects = [
        "legacy/plain",
        "legacy/unclean",
        "golden/ordinary-redb-4.6-clean",
        "golden/ordinary-redb-4.6-unclean",
    ];
    for subject in subjects {
        let (set, name) = subject.split_once('/').unwrap();
        let dir = fixture::one(set, name).unpack();
        let mut whole = Pages(std::fs::read(dir.join("state-machine.redb")).unwrap());
        let pages = whole.seal();
        assert!(migrate(&scratch(), &whole.0).is_ok(), "{subject}");
        for _ in 0..25 {
            let mut changed = whole.clone();
            changed.mutate(&pages, |limit| seeded.below(limit));
            refused += usize::from(migrate(&scratch(), &changed.0).is_err());
            served_live(&changed.0);
        }
    }
    assert!(refused > 10, "{refused}");
}
