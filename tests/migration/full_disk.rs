//! Migration with too little disk space, from none to just enough. A start either completes, or
//! reports how much space it needs and leaves all files unchanged.
//!
//! Needs root, to mount file systems that may be filled.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use common::disk::{Disk, is_root};
use common::fixture;
use common::node::Ended;
use common::scenario::{Scenario, ScenarioCopy};
use common::seed::one_of;
use common::{convert, has, listing, read};

const MIB: u64 = 1 << 20;
/// More than enough space for the data and a migration.
const DISK: u64 = 64 * MIB;
/// What a start leaves free for the node that it starts (`migration::convert::checks`).
const RESERVE: u64 = 16 * MIB;
/// What a start adds to its estimate for the schema and small tables.
const FIXED: u64 = MIB;

/// Parses the needed and the free bytes from an error message.
fn needed_and_found(text: &str) -> (u64, u64) {
    let number_before = |what: &str| {
        let (before, _) = text.rsplit_once(what)?;
        let digits = before.rsplit(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse().ok()
    };
    let before = number_before(" bytes are needed").zip(number_before(" are free;"));
    let midway = || number_before(" bytes were needed at most").zip(number_before(" are free now"));
    before
        .or_else(midway)
        .unwrap_or_else(|| panic!("no numbers: {text}"))
}

/// Runs a start that must fail for lack of space. Returns the needed and the free bytes.
fn refused(copy: &ScenarioCopy<'_>) -> (u64, u64) {
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    needed_and_found(&node.end().with(74).log)
}

/// Starts with each amount of free space in `steps`, then with the amount that the node asks for.
/// Returns that amount.
fn find_required_space(disk: &Disk, scenario: &Scenario, steps: &[u64]) -> u64 {
    let expected = scenario.copy().complete();
    let copy = scenario.copy_to(disk.path());
    disk.leave_free(0);
    let (enough, _) = refused(&copy);
    disk.free_up();
    let steps = steps.iter().copied().filter(|&free| free < enough);
    for free in steps.chain([enough - MIB / 2]) {
        let copy = scenario.copy_to(disk.path());
        let found = copy.file_hashes();
        disk.leave_free(free);
        let (needed, free_then) = refused(&copy);
        assert_eq!(needed, enough);
        assert!(
            free_then <= free && free_then < needed,
            "{free_then} of {free}"
        );
        assert_eq!(copy.file_hashes(), found, "with {free} bytes");
        disk.free_up();
        assert_eq!(copy.complete(), expected, "after there were {free} bytes");
    }
    let copy = scenario.copy_to(disk.path());
    // A few blocks more, which the file system and the test take.
    disk.leave_free(enough + 64 * 1024);
    assert_eq!(
        copy.complete(),
        expected,
        "with the {enough} bytes that it wants"
    );
    disk.free_up();
    enough
}

#[test(slow)]
fn a_start_either_reports_the_space_that_it_needs_or_completes_the_migration() {
    if !is_root("a full disk") {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let steps = [0, 4096, 65536, MIB, 4 * MIB, 8 * MIB, 17 * MIB, 20 * MIB];
    find_required_space(&Disk::tmpfs(DISK), &scenario, &steps);
    let disk = Disk::ext4(DISK);
    let both = find_required_space(&disk, &scenario, &[0, MIB, 17 * MIB]);
    // The estimate includes the Raft log.
    let alone = Scenario::new("legacy", "plain", "sqlite")
        .after(|data| std::fs::remove_file(data.join("raft-log.redb")).unwrap());
    let copy = alone.copy_to(disk.path());
    disk.leave_free(0);
    let (without, _) = refused(&copy);
    assert!(both > without + MIB, "{both} with a log, {without} without");
    // Only the Raft log is taken over.
    let scenario = Scenario::new("legacy", "plain", "memory");
    let scenario =
        scenario.after(|data| std::fs::remove_file(data.join("state-machine.redb")).unwrap());
    find_required_space(&Disk::tmpfs(DISK), &scenario, &[0, MIB]);
    // With idempotent writes, which take space, too.
    let with_idempotent_writes = fixture::one("release-0.1.0", "alone-redb-clean").unpack();
    let scenario = Scenario::of_rows(&[]).after(|data| {
        let path = |dir: &Path| dir.join("state-machine.redb");
        std::fs::copy(path(&with_idempotent_writes), path(data)).unwrap();
    });
    find_required_space(&Disk::tmpfs(DISK), &scenario, &[]);
}

#[test(slow)]
fn a_dry_run_warns_if_the_migrated_node_would_refuse_writes() {
    if !is_root("a nearly full disk") {
        return;
    }
    let disk = Disk::ext4(512 * MIB);
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy_to(disk.path());
    let warns = || {
        let run = copy.launch().dry_run();
        assert_eq!(run.code, 0, "{run:?}");
        run.out.contains("refuses writes")
    };
    assert!(!warns());
    disk.leave_free(36 * MIB);
    assert!(warns());
}

/// Rows of `keys` and `values` bytes.
fn rows(count: usize, keys: usize, values: usize) -> Vec<(String, String)> {
    // Not in key order, as a node writes them.
    let keys = (0..count).map(|n| format!("{:0>keys$}", n * 7919 % count));
    keys.map(|key| (key, "v".repeat(values))).collect()
}

#[test(slow)]
fn the_space_estimate_is_sufficient_and_tight_for_rows_of_any_size() {
    if !is_root("a disk that is just large enough") {
        return;
    }
    let disk = Disk::tmpfs(256 * MIB);
    let shapes = [
        (20_000, 8, 1),
        (5_000, 21, 100),
        (1_000, 21, 1_000),
        (500, 21, 4_080),
        (150, 21, 8_200),
        (500, 2_000, 10),
        (80, 9_000, 9_000),
        (2, 10, 5 << 20),
    ];
    for (count, keys, values) in shapes {
        let scenario = Scenario::of_rows(&rows(count, keys, values));
        let wanted = find_required_space(&disk, &scenario, &[]);
        let data = disk.path().join("data");
        let size = |name: &String| 512 * data.join(name).metadata().unwrap().blocks();
        let made = listing(&data).iter().map(size).sum::<u64>();
        let percent = (wanted - RESERVE - FIXED) * 100 / made;
        println!("{count} rows of {keys} and {values} bytes: {percent} % of {made} bytes");
        assert!(
            wanted - RESERVE >= made,
            "{percent} % of what backup and copy take"
        );
        assert!(percent < 130, "{percent} % of what backup and copy take");
    }
}

/// Sorting such a source takes extra space, so the migration does not sort when space is short.
#[test(slow)]
fn a_source_larger_than_memory_needs_no_more_space_than_any_other() {
    if !is_root("a disk that is just large enough") {
        return;
    }
    let disk = Disk::tmpfs(DISK);
    let scenario = Scenario::of_rows(&rows(20_000, 21, 100));
    let enough = find_required_space(&disk, &scenario, &[]);
    let expected = scenario.copy().complete();
    let copy = scenario.copy_to(disk.path());
    disk.leave_free(enough + 64 * 1024);
    let mut node = copy.launch().env("ASPEN_TEST_MEMORY_BYTES", "1").start();
    node.ready();
    let log = node.stop().with(0).log;
    assert!(log.contains("is read in key order"), "{log}");
    assert_eq!(copy.outcome(), expected);
}

/// Fills the disk while a start copies rows, as another program might.
fn fill_during_copy(disk: &Disk, scenario: &Scenario) -> Ended {
    let expected = scenario.copy().complete();
    let copy = scenario.copy_to(disk.path());
    let found = copy.file_hashes();
    let slow = copy.launch().env("ASPEN_TEST_SLOW_MS_PER_STEP", "50");
    let mut node = slow.start();
    copy.while_rows_are_copied(&node, || {
        disk.fill();
        // ext4 gives blocks of removed files back only with its next commit.
        nix::unistd::syncfs(std::fs::File::open(disk.path()).unwrap()).unwrap();
        disk.fill();
    });
    assert!(!node.wait_for_notification("READY=1"), "there was enough");
    let ended = node.end().with(74);
    assert_eq!(copy.file_hashes(), found, "{ended:?}");
    disk.free_up();
    assert_eq!(copy.complete(), expected);
    ended
}

#[test(slow)]
fn a_disk_that_fills_up_on_the_way_leaves_everything_as_it_was() {
    if !is_root("a disk that fills up") {
        return;
    }
    for disk in [Disk::tmpfs(DISK), Disk::ext4(DISK)] {
        for backend in one_of(["sqlite", "redb"]) {
            let ended = fill_during_copy(&disk, &Scenario::new("legacy", "plain", backend));
            let (needed, _) = needed_and_found(&ended.log);
            assert!(needed >= 2 * MIB, "{ended:?}");
        }
        fill_during_copy(
            &disk,
            &Scenario::new("legacy", "unclean", "sqlite").with_links(),
        );
    }
}

/// Regression test: the message was "disk I/O error: Error code 778", although the disk had free
/// space.
#[test(slow)]
fn a_quota_that_a_migration_uses_up_is_named_and_leaves_everything_as_it_was() {
    if !is_root("a quota that a migration uses up") || !has(&["mkfs.btrfs"]) {
        return;
    }
    let disk = Disk::btrfs(512 * MIB);
    let scenario = Scenario::of_rows(&rows(5_000, 21, 1_000));
    let copy = scenario.copy_to(disk.path());
    let found = copy.file_hashes();
    let size = |name: &String| 512 * copy.data().join(name).metadata().unwrap().blocks();
    let used = listing(&copy.data()).iter().map(size).sum::<u64>();
    // There is room for a part of the copy.
    disk.quota().set(&(used + 2 * MIB).to_string());
    let assert_explained = |text: &str| {
        let is_named = text.contains("the disk quota is used up");
        assert!(is_named && text.contains("raise the quota"), "{text}");
    };
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    assert_explained(&node.end().with(74).log);
    let [source, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| copy.data().join(name));
    let run = convert(&source, &target, &[]);
    assert_eq!(run.code, 74, "{run:?}");
    assert_explained(&run.err);
    assert_eq!(copy.file_hashes(), found);
    disk.quota().set("none");
    assert_eq!(copy.complete(), scenario.copy().complete());
}

/// Regression test: the disk was called full although it had free bytes, and the dry run passed.
#[test(slow)]
fn a_lack_of_inodes_is_detected_early_and_not_reported_as_a_full_disk() {
    if !is_root("a disk without inodes") {
        return;
    }
    let disk = Disk::ext4(DISK);
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy_to(disk.path());
    let found = copy.file_hashes();
    let refuses = |reason: &str| {
        let mut node = copy.launch().start();
        assert!(!node.wait_for_notification("READY=1"));
        let log = node.end().with(74).log;
        assert!(log.contains(reason) && log.contains("(df -i)"), "{log}");
        assert!(!log.contains("df -h"), "{log}");
    };
    // The lock cannot be made.
    disk.leave_inodes(0);
    refuses("no inodes are left");
    disk.leave_inodes(5);
    refuses("not enough inodes");
    let [source, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| copy.data().join(name));
    let run = convert(&source, &target, &["--dry-run"]);
    assert_eq!(run.code, 74, "{run:?}");
    assert!(run.err.contains("not enough inodes"), "{run:?}");
    assert_eq!(copy.file_hashes(), found);
    // As many as are asked for.
    disk.leave_inodes(10);
    assert_eq!(copy.complete(), scenario.copy().complete());
    // SQLite cannot create its companion files.
    disk.leave_inodes(0);
    refuses("no inodes are left");
}

#[test(slow)]
fn a_backup_by_link_works_where_there_is_no_space_for_a_copy() {
    if !is_root("a disk without room for a backup") {
        return;
    }
    let disk = Disk::tmpfs(DISK);
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy_to(disk.path());
    disk.leave_free(RESERVE + 4 * MIB);
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    let log = node.end().with(74).log;
    assert!(log.contains("migration.backup = \"link\""), "{log}");
    let scenario = scenario.with_links();
    disk.free_up();
    let copy = scenario.copy_to(disk.path());
    disk.leave_free(RESERVE + 4 * MIB);
    assert_eq!(copy.complete(), scenario.copy().complete());
}

#[test(slow)]
fn a_node_starts_although_the_migration_history_and_the_configuration_are_on_a_full_disk() {
    if !is_root("a history on a full disk") {
        return;
    }
    let disk = Disk::tmpfs(8 * MIB);
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let copy = scenario.copy();
    // Puts both files on the full disk. The configuration is a symbolic link. The history is a bind
    // mount, because the node follows no links in its data directory.
    let (history, config) = (disk.path().join("history"), disk.path().join("config.toml"));
    std::fs::rename(copy.config(), copy.root.join("original")).unwrap();
    std::fs::copy(copy.root.join("original"), &config).unwrap();
    std::os::unix::fs::symlink(&config, copy.config()).unwrap();
    // Only a part of the next line fits into the file's last block.
    let earlier = format!("{}\n", "x".repeat(3999));
    std::fs::write(&history, &earlier).unwrap();
    std::fs::write(copy.data().join("migrations.jsonl"), "").unwrap();
    let _bound = disk.bind("history", &copy.data().join("migrations.jsonl"));
    disk.leave_free(0);
    let before = std::fs::read(&config).unwrap();
    for _ in 0..2 {
        let log = copy.launch().start().ready_then_stop().log;
        for line in [
            "The history of migrations was not written",
            "does not record the migration",
        ] {
            assert!(log.contains(line), "{log}");
        }
        assert_eq!(std::fs::read(&config).unwrap(), before);
        assert_eq!(std::fs::read_to_string(&history).unwrap(), earlier);
    }
    assert_eq!(listing(disk.path()), ["config.toml", "filler", "history"]);
    disk.free_up();
    copy.launch().start().ready_then_stop();
    assert_eq!(
        std::fs::read_to_string(&history).unwrap().lines().count(),
        2
    );
    let config = std::fs::read_to_string(&config).unwrap();
    assert!(config.contains("[cluster.migrated]"), "{config}");
}

#[test(slow)]
fn a_node_serves_the_tools_copy_on_a_full_disk_and_finishes_the_migration_later() {
    if !is_root("a full disk after the tool") {
        return;
    }
    let disk = Disk::tmpfs(DISK);
    let scenario = Scenario::new("legacy", "plain", "sqlite").after(|dir| {
        // Taking a log over needs space for that.
        std::fs::remove_file(dir.join("raft-log.redb")).unwrap();
        let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
        assert_eq!(convert(&source, &target, &[]).code, 0);
    });
    let copy = scenario.copy_to(disk.path());
    disk.leave_free(0);
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    let log = node.end().with(74).log;
    assert!(log.contains("free some space (df -h)"), "{log}");
    // Just enough space for the index of SQLite's write-ahead log and a new Raft log.
    disk.leave_free(256 * 1024);
    copy.launch().start().ready_then_stop();
    disk.free_up();
    assert_eq!(copy.complete(), scenario.copy().complete());
}

#[test(slow)]
fn the_tool_says_how_much_it_needs_and_leaves_no_target() {
    if !is_root("the tool on a full disk") {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    for disk in [Disk::tmpfs(DISK), Disk::ext4(DISK)] {
        let copy = scenario.copy_to(disk.path());
        let dir = copy.data();
        let (source, target) = (dir.join("state-machine.redb"), dir.join("state-machine.db"));
        let found = copy.file_hashes();
        let mut wanted = 0;
        for free in [0, 65536, MIB, 16 * MIB] {
            disk.leave_free(free);
            let run = convert(&source, &target, &["--verify"]);
            assert_eq!(run.code, 74, "{run:?}");
            let (needed, found_free) = needed_and_found(&run.err);
            assert!(found_free <= free && found_free < needed, "{run:?}");
            assert_eq!(copy.file_hashes(), found);
            wanted = needed;
        }
        disk.leave_free(wanted + 64 * 1024);
        let run = convert(&source, &target, &["--full-verify"]);
        assert_eq!(run.code, 0, "{run:?}");
        let rows = read::sqlite_table(&target, "state_machine_kv");
        assert_eq!(read::rows_sha256(&rows), scenario.state.rows_sha256);
    }
}

#[test]
fn a_first_start_on_a_full_disk_leaves_nothing_half_made() {
    if !is_root("a first start on a full disk") {
        return;
    }
    for backend in one_of(["sqlite", "redb"]) {
        let disk = Disk::tmpfs(8 * MIB);
        let data = disk.path().join("data");
        std::fs::create_dir(&data).unwrap();
        disk.leave_free(8192);
        let launch = || common::node::node_on(&data).env("ASPEN_STORAGE_BACKEND", backend);
        let mut node = launch().start();
        assert!(!node.wait_for_notification("READY=1"));
        let (needed, found) = needed_and_found(&node.end().with(74).log);
        assert!(needed > found, "{needed} of {found}");
        assert_eq!(listing(&data), ["aspen.lock"]);
        disk.free_up();
        launch().start().ready_then_stop();
    }
}

#[test(slow)]
fn a_file_that_cannot_be_unlinked_from_its_backup_is_unchanged() {
    if !is_root("a full disk with a linked backup") {
        return;
    }
    let name = "state-machine.redb.backup-20250102-030405";
    let scenario = Scenario::new("golden", "ordinary-redb-4.6-clean", "redb").after(|dir| {
        std::fs::hard_link(dir.join("state-machine.redb"), dir.join(name)).unwrap();
    });
    let disk = Disk::tmpfs(DISK);
    let copy = scenario.copy_to(disk.path());
    let found = copy.file_hashes();
    // The file has holes, which are not copied.
    disk.leave_free(64 * 1024);
    refused(&copy);
    assert_eq!(copy.file_hashes(), found);
    disk.free_up();
    assert_eq!(copy.complete(), scenario.copy().complete());
}
