//! From an unfinished migration, every way keeps all writes, or refuses.

use common::convert;

use super::*;

#[test(slow)]
fn the_state_machine_is_not_used_without_its_log() {
    let (dir, other) = (stopped_midway(), fixture::scratch());
    let (source, target) = (dir.join(R), other.display());
    for refused in [
        convert(&source, &other.join(R), &["--for-legacy"]),
        convert(&source, &other.join(S), &[]),
        convert(&source, &dir.join("copy.db"), &[]),
        ctl(&format!(
            "restore --node-id=1 --from={} --data-dir={target}",
            source.display()
        )),
    ] {
        assert!(
            refused.code == 65 && refused.err.contains(MARKER),
            "{refused:?}"
        );
    }
    std::fs::remove_file(dir.join("raft-log.redb")).unwrap();
    assert!(node_on(&dir).start().end().with(65).log.contains(MARKER));
}

#[test(slow)]
fn a_start_on_redb_has_every_write_and_opens_the_way_to_the_legacy_release() {
    let (dir, other) = (stopped_midway(), fixture::scratch());
    let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", "redb").start();
    assert_changed(node.ready());
    let log = node.stop().with(0).log;
    assert!(log.contains("to the current format of redb"), "{log}");
    assert!(!log.contains("Migrating "), "{log}");
    assert_eq!(
        convert(&dir.join(R), &other.join(R), &["--for-legacy"]).code,
        0
    );
    assert_eq!(read::legacy_tables(&other.join(R)).0[&b"new"[..]], b"kept");
}

#[test(slow)]
fn a_migration_by_hand_in_the_directory_has_every_write() {
    let dir = stopped_midway();
    assert_eq!(convert(&dir.join(R), &dir.join(S), &[]).code, 0);
    let mut node = node_on(&dir).start();
    assert_changed(node.ready());
    assert!(!dir.join(MARKER).exists());
}

#[test(slow)]
fn a_new_cluster_has_every_write_and_migrates_before_it_serves_so_that_its_index_skips_ahead() {
    let dir = stopped_midway();
    let hold = Hold::at("nowhere");
    let founded = ctl(&format!("new-cluster --yes --data-dir={}", dir.display()));
    assert_eq!(founded.code, 0, "{founded:?}");
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    assert!(dir.join(S).exists() && !dir.join(MARKER).exists());
    assert_changed(address);
    assert!(put(address, "later", "1") > 1_000_000_000_000);
}
