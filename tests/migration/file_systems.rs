//! File systems that lack what the usual ones have.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::common::disk::{Disk, is_root};
use crate::common::fixture;
use crate::common::node::node_on;
use crate::common::scenario::Scenario;
use crate::common::{has, listing};

/// A start refused for ever, since there were 0 bytes free.
#[test]
fn a_migration_needs_no_file_system_that_knows_its_size() {
    if !is_root("a file system without a size") {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::tmpfs(0);
    assert_eq!(disk.free(), 0);
    let expected = scenario.copy().complete();
    assert_eq!(scenario.copy_to(disk.path()).complete(), expected);
}

/// A dry run found nothing in the way, and the migration failed with `df -h` as advice.
#[test]
fn a_file_system_that_shares_no_memory_is_named_before_anything_is_written() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::without_shared_memory();
    let copy = scenario.copy_to(disk.path());
    let found = copy.everything();
    let told = |text: &str| {
        let why = "cannot map files into the memory of several processes";
        let dir = copy.data().display().to_string();
        assert!(text.contains(why) && text.contains(&dir), "{text}");
    };
    let mut node = copy.launch().start();
    assert!(!node.says("READY=1"));
    told(&node.end().with(78).log);
    let [source, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| copy.data().join(name));
    for options in [&["--dry-run"][..], &[]] {
        let run = crate::common::convert(&source, &target, options);
        assert_eq!(run.code, 78, "{run:?}");
        told(&run.err);
    }
    assert_eq!(copy.everything(), found);
}

#[test]
fn a_migration_needs_no_file_system_that_can_refuse_to_replace_a_file() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::of_a_program();
    let expected = scenario.copy().complete();
    assert_eq!(scenario.copy_to(disk.path()).complete(), expected);
}

#[test]
fn a_node_migrates_and_starts_where_nobody_can_change_who_may_read_a_file() {
    if !is_root("a file system without modes") || !has(&["bindfs"]) {
        return;
    }
    let legacy = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let disk = Disk::without_modes();
    let data = disk.path().join("data");
    std::fs::create_dir(&data).unwrap();
    for name in listing(&legacy) {
        // To copy a file would be to copy its mode.
        std::fs::write(data.join(&name), std::fs::read(legacy.join(&name)).unwrap()).unwrap();
    }
    for _ in 0..2 {
        node_on(&data).start().ready_then_stop();
    }
    assert!(data.join("state-machine.db").exists());
}

#[test]
fn a_source_of_another_user_under_the_sticky_bit_is_named_before_anything_is_written() {
    if !is_root("files of another user") {
        return;
    }
    let dir = fixture::one("legacy", "plain").unpack();
    let set_mode = |path: &Path, mode| set_permissions(path, Permissions::from_mode(mode)).unwrap();
    set_mode(dir.parent().unwrap(), 0o755);
    set_mode(&dir, 0o1777);
    std::fs::write(dir.join("aspen.lock"), "").unwrap();
    let before = listing(&dir);
    for name in &before {
        set_mode(&dir.join(name), 0o666);
    }
    let user = [
        "setpriv",
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
    ];
    let mut node = node_on(&dir).through(&user).start();
    assert!(!node.says("READY=1"));
    let told = node.end().with(78).log;
    assert!(told.contains("sticky bit"), "{told}");
    assert_eq!(listing(&dir), before);
}
