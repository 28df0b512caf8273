//! A migration that fails leaves a node that serves, says why, and can try again.

use std::os::unix::fs::FileExt as _;

use common::disk::{Disk, is_root};

use super::*;

fn assert_fails(address: SocketAddr, reason: &str) {
    let waited = ctl_at(address, "wait-migration");
    assert!(
        waited.code == 75 && waited.err.contains(reason),
        "{waited:?}"
    );
    let reported = ctl_at(address, "status");
    assert!(
        reported.code == 1 && reported.out.contains(reason),
        "{reported:?}"
    );
    assert!(
        get(address, "/metrics")
            .body
            .contains("aspen_migration_failed 1")
    );
}

fn assert_retry_succeeds(dir: &Path, node: Node, address: SocketAddr) {
    assert_changed(address);
    assert_eq!(healthy(address).json()["status"], "degraded");
    put(address, "meanwhile", "kept");
    let retried = ctl_at(address, "wait-migration --retry");
    assert_eq!(retried.code, 0, "{retried:?}");
    assert_changed(address);
    assert_eq!(value(address, "meanwhile").as_deref(), Some("kept"));
    assert!(
        node.stop()
            .with(0)
            .log
            .contains("the live migration has failed")
    );
    assert_migrated(dir);
}

/// Flips a bit wherever `file` has `text`.
fn corrupt(file: &Path, text: &[u8]) {
    let bytes = std::fs::read(file).unwrap();
    let file = std::fs::File::options().write(true).open(file).unwrap();
    for at in (0..bytes.len()).filter(|at| bytes[*at] == text[0] && bytes[*at..].starts_with(text))
    {
        file.write_all_at(&[text[0] ^ 1], at as u64).unwrap();
    }
}

#[test(slow)]
fn a_copy_that_fails_its_verification_is_made_again_on_request() {
    let dir = legacy().unpack();
    let (hold, node, address) = changed(&dir);
    hold.run_to(VERIFY);
    corrupt(&dir.join("state-machine.db.aspen-tmp"), OLD_KEY.as_bytes());
    hold.release();
    assert_fails(address, "mismatch");
    assert_retry_succeeds(&dir, node, address);
}

#[test(slow)]
fn after_a_full_disk_in_any_phase_the_next_attempt_succeeds() {
    if !is_root("a live migration on a full disk") {
        return;
    }
    for step in [COPY, VERIFY, PUBLISH, CATCH_UP] {
        let (disk, unpacked) = (Disk::tmpfs(96 << 20), legacy().unpack());
        let dir = disk.path().join("data");
        std::fs::create_dir(&dir).unwrap();
        for name in listing(&unpacked) {
            std::fs::copy(unpacked.join(&name), dir.join(&name)).unwrap();
        }
        let (hold, node, address) = changed(&dir);
        hold.run_to(step);
        put(address, "later", &"y".repeat(500_000));
        disk.fill();
        hold.release();
        assert_fails(
            address,
            if step == CATCH_UP {
                "disk is full"
            } else {
                "df -h"
            },
        );
        assert_changed(address);
        disk.free_up();
        assert_retry_succeeds(&dir, node, address);
    }
}

#[test(slow)]
fn a_corrupt_page_gives_no_wrong_response_and_a_good_source_in_its_place_loses_nothing() {
    let (dir, good) = (legacy().unpack(), legacy().unpack());
    let rows = read::legacy_tables(&legacy().unpack().join(R)).0;
    let (key, old) = rows.iter().filter(|row| row.1.len() > 20).nth(500).unwrap();
    let [key, old] = [key, old].map(|bytes| str::from_utf8(bytes).unwrap());
    let (hold, path) = (
        Hold::at("convert state-machine.redb"),
        format!("/api/kv/{key}"),
    );
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    corrupt(&dir.join(R), old.as_bytes());
    hold.release();
    change(address);
    assert_fails(address, "is corrupt");
    for target in [&path, &format!("/api/kv?prefix={key}")] {
        let response = common::client::request_with_retry(address, "GET", target, None);
        assert_eq!(response.error_code(), "data_corrupt");
    }
    let export = ctl_at(address, &format!("export {}", good.join("all").display()));
    assert!(
        export.code == 65 && export.err.contains("If the source is corrupt"),
        "{export:?}"
    );
    let if_absent = json!({"value": "wrong", "expect": null});
    for (method, body) in [("POST", Some(&if_absent)), ("DELETE", None)] {
        assert_eq!(
            send_request(address, method, &path, body).error_code(),
            "data_corrupt"
        );
    }
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..50).for_each(|_| drop(get(address, &path))));
            scope.spawn(|| (0..25).for_each(|_| assert_changed(address)));
        }
    });
    node.stop().with(0);
    // The delete in the log cannot be decided without this page.
    corrupt(&dir.join(R), OLD_KEY.as_bytes());
    let log = launch(&dir, &hold).start().end().with(65).log;
    assert!(
        log.contains("If the source is corrupt") && !log.contains("restore it from a backup"),
        "{log}"
    );

    // The manual's way without a good source: the legacy log gives one.
    std::fs::remove_file(good.join(R)).unwrap();
    node_on(&good)
        .env("ASPEN_STORAGE_BACKEND", "redb")
        .start()
        .ready_then_stop()
        .with(0);
    std::fs::remove_file(dir.join(R)).unwrap();
    std::fs::copy(good.join(R), dir.join(R)).unwrap();
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    until_switched(address);
    assert_changed(address);
    assert_eq!(value(address, key).as_deref(), Some(old));
}

#[test(slow)]
fn an_export_names_the_corrupt_range_and_its_advice_keeps_all_other_keys() {
    let dir = scratch_with_purged_log();
    let hold = Hold::at("convert state-machine.redb");
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    change(address);
    let before = ctl_at(address, "export -").out;
    common::corruption::flip_bit(&dir.join(R));
    hold.release();
    assert_fails(address, "aspenctl repair --salvage");
    let export = ctl_at(address, "export -");
    assert_eq!(export.code, 65, "{export:?}");
    let quoted = Vec::from_iter(export.err.split('"'));
    let is_lost = |line: &&str| {
        let key = line.split('"').nth(3).unwrap();
        quoted[1] < key && key < quoted[3]
    };
    let (lost, kept): (Vec<_>, Vec<_>) = before.lines().partition(is_lost);
    assert!((1..60).contains(&lost.len()), "{export:?}");
    let narrow = ctl_at(address, "export - --prefix bal").err;
    assert!(
        narrow.contains("start of the listing and before the end"),
        "{narrow}"
    );
    node.stop().with(0);

    // The source alone has outdated rows.
    let alone = ctl(&format!("salvage {} -", dir.join(R).display()));
    assert!(alone.err.contains("verified: 0 keys"), "{}", alone.err);
    let command = export.err.split('`').nth(1).unwrap();
    let command = command.strip_prefix("aspenctl ").unwrap();
    let repaired = ctl(&format!("{command} --yes --data-dir {}", dir.display()));
    assert_eq!(repaired.code, 0, "{repaired:?}");
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    until_switched(address);
    assert_changed(address);
    let after = ctl_at(address, "export -").out;
    // The Raft log has the new writes, even those within the range.
    assert!(after.lines().filter(|line| !is_lost(line)).eq(kept));
    assert_eq!(value(address, common::corruption::KEY), None);
    assert!(!dir.join(MARKER).exists());
}

/// A stopped node on redb, which its Raft log cannot rebuild.
fn scratch_with_purged_log() -> Scratch {
    let dir = fixture::scratch();
    let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", "redb");
    let mut node = launch.env("ASPEN_RAFT__LOG_KEEP", "1MiB").start();
    let address = node.ready();
    common::corruption::fill(address);
    eventually("a purge", || {
        put(address, "zz", &"v".repeat(200_000));
        status(address)["last_purged"].is_u64()
    });
    node.stop().with(0);
    dir
}

#[test(slow)]
fn a_repair_from_a_copy_of_the_source_or_from_the_whole_log_loses_nothing() {
    let good = legacy().unpack();
    for from in [format!(" --from {}", good.join(R).display()), String::new()] {
        let dir = stopped_midway();
        corrupt(&dir.join(R), OLD_KEY.as_bytes());
        let repaired = ctl(&format!("repair --yes --data-dir {}{from}", dir.display()));
        assert_eq!(repaired.code, 0, "{repaired:?}");
        let mut node = node_on(&dir).start();
        let address = node.ready();
        assert_changed(address);
        assert_eq!(ctl_at(address, "list --count").out.trim(), "1235");
        assert!(!dir.join(MARKER).exists());
    }
}

/// Regression: after the switch, the node served the flipped value and was healthy.
#[test(slow)]
fn a_corrupt_entry_of_the_log_does_not_reach_the_copy() {
    use common::corruption::{KEY, RIGHT};
    let dir = legacy().unpack();
    let (hold, _node, address) = changed(&dir);
    put(address, KEY, RIGHT);
    // More than the log keeps in memory.
    for _ in 0..40 {
        put(address, "large", &"x".repeat(1_000_000));
    }
    corrupt(&dir.join("raft-log.redb"), RIGHT.as_bytes());
    hold.release();
    assert_fails(address, "raft-log.redb");
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
}

#[test(slow)]
fn a_node_whose_source_is_removed_or_overwritten_ends() {
    let other = fixture::one("golden", "ordinary-redb-2.6-clean").unpack();
    for is_removed in [true, false] {
        let dir = legacy().unpack();
        let hold = Hold::at(COPY);
        let mut node = launch(&dir, &hold)
            .env("ASPEN_TEST_STOP_WITHIN_MS", "0")
            .start();
        node.ready();
        hold.run_to(COPY);
        match is_removed {
            true => std::fs::remove_file(dir.join(R)).unwrap(),
            false => drop(std::fs::copy(other.join(R), dir.join(R)).unwrap()),
        }
        node.end().with(66);
    }
}
