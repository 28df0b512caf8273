//! `aspenctl repair` rebuilds a node from its own Raft log, and loses no write.

use std::path::Path;

use common::client::{eventually, healthy, put, value};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit, zero_page};
use common::node::get;
use common::recorded::Installation;
use common::seed::one_of;
use common::{contents, ctl_at, listing};

use super::{integrity, outgrow_log, repair, scrub, state_machine, with_short_logs};

fn back_up(cluster: &Cluster, to: &Path) {
    let backup = ctl_at(cluster.address(1), &["backup", to.to_str().unwrap()]);
    assert_eq!(backup.code, 0, "{backup:?}");
}

/// A stopped node with a zeroed page, whose log reaches back to `backups/new.db`, but not to `old.db`.
fn corrupt_with_backups(backend: &'static str) -> (Cluster, String) {
    let mut cluster = with_short_logs(&[backend]).started();
    let address = cluster.address(1);
    let backups = cluster.data(1).with_file_name("backups");
    std::fs::create_dir(&backups).unwrap();
    fill(address);
    back_up(&cluster, &backups.join("old.db"));
    let old = put(address, "large", "");
    (0..10).for_each(|_| _ = put(address, "large", &"v".repeat(200_000)));
    put(address, "large", "");
    back_up(&cluster, &backups.join("new.db"));
    eventually("a purge", || {
        cluster.status(1)["last_purged"].as_u64() > Some(old)
    });
    assert_eq!(integrity(address)["log_meets_backup"], true);
    put(address, "after-backup", "kept");
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    zero_page(&file);
    if backend == "sqlite" {
        // As after a crash. These go aside with their database.
        for suffix in ["db-wal", "db-shm"] {
            std::fs::write(file.with_extension(suffix), "").unwrap();
        }
    }
    (cluster, backups.display().to_string())
}

fn assert_has_every_write(cluster: &mut Cluster) {
    let address = cluster.start(1);
    assert_eq!(value(address, "after-backup").as_deref(), Some("kept"));
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
    assert!(scrub(address).is_null());
}

#[test]
fn a_backup_that_meets_the_log_brings_every_write_back_and_another_changes_nothing() {
    let other = Cluster::all(&["sqlite"]);
    (0..40).for_each(|_| _ = put(other.address(1), "other", "cluster"));
    for backend in one_of(["sqlite", "redb"]) {
        let (mut cluster, backups) = corrupt_with_backups(backend);
        let data = cluster.data(1);
        back_up(&other, &Path::new(&backups).join("other.db"));
        std::fs::write(format!("{backups}/notes"), "no backup").unwrap();
        let before = contents(&data);
        for (name, code) in [
            ("old.db", 65),
            ("other.db", 65),
            ("notes", 65),
            ("none", 66),
        ] {
            let refused = repair(&data, &["--from", &format!("{backups}/{name}")]);
            assert_eq!(refused.code, code, "{refused:?}");
        }
        let refusal = repair(&data, &[]).err;
        assert!(refusal.contains("Nothing was changed"), "{refusal}");
        assert!(refusal.contains("and /var/backups/aspen"), "{refusal}");
        assert_eq!(repair(&data, &["--from", &backups, "--dry-run"]).code, 0);
        assert_eq!(contents(&data), before);

        let corrupt = std::fs::read(state_machine(&cluster, 1)).unwrap();
        let repaired = repair(&data, &["--from", &backups]);
        assert!(repaired.out.contains("new.db"), "{repaired:?}");
        assert!(repair(&data, &[]).out.contains("nothing to do"));
        let aside = listing(&data)
            .into_iter()
            .find(|it| it.starts_with("set-aside"));
        let name = state_machine(&cluster, 1).file_name().unwrap().to_owned();
        assert!(std::fs::read(data.join(aside.unwrap()).join(name)).unwrap() == corrupt);
        assert_has_every_write(&mut cluster);
        assert_eq!(cluster.status(1)["storage"]["backend"], backend);
        assert_eq!(integrity(cluster.address(1))["history"]["repairs"], 1);
    }
}

#[test]
fn without_a_recent_backup_the_advice_is_to_salvage() {
    let mut cluster = with_short_logs(&["sqlite"]).started();
    let address = cluster.address(1);
    fill(address);
    outgrow_log(address);
    assert_eq!(integrity(address)["log_meets_backup"], false);
    assert!(
        ctl_at(address, &["status"])
            .out
            .contains("no recent backup")
    );
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    flip_bit(&file);
    let address = cluster.start(1);
    assert!(!scrub(address).is_null());
    let mut messages = vec![
        ctl_at(address, &["status"]).out,
        get(address, "/health").body,
    ];
    assert!(cluster.wait_for_notification(1, "No known backup is recent enough"));
    cluster.stop(1);
    messages.push(repair(&cluster.data(1), &[]).err);
    std::fs::write(&file, "no database").unwrap();
    messages.push(
        cluster
            .launch(1, &cluster.members())
            .start()
            .end()
            .with(65)
            .log,
    );
    for message in messages {
        for (advice, is_right) in [
            ("aspenctl restore", false),
            (" --salvage", true),
            ("loses no", false),
            (common::manual::replacing_a_member(), false),
            ("no recent backup", false),
        ] {
            assert_eq!(message.contains(advice), is_right, "{advice}: {message}");
        }
    }
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no crash points
fn a_repair_may_be_killed_before_any_of_its_operations() {
    for backend in one_of(["sqlite", "redb"]) {
        let (mut cluster, backups) = corrupt_with_backups(backend);
        let data = cluster.data(1);
        let shell = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            shell
                .args(["-ec", script])
                .current_dir(data.parent().unwrap());
            shell
                .env("DATA", &data)
                .env("CTL", common::paths::ctl_program());
            shell.output().unwrap().status.success()
        };
        assert!(shell(r#"cp -a "$DATA" damaged"#));
        for point in 1.. {
            let has_ended = shell(&format!(
                r#"rm -r "$DATA"; cp -a damaged "$DATA"
                   ASPEN_TEST_CRASH_AT={point} "$CTL" repair --yes --data-dir "$DATA" --from backups"#
            ));
            let again = repair(&data, &["--from", &backups]);
            assert_eq!(again.code, 0, "{point}: {again:?}");
            assert_has_every_write(&mut cluster);
            cluster.stop(1);
            if has_ended {
                assert!(point > 5);
                break;
            }
        }
    }
}

/// Regression: after a restart, all entries counted as equally large, so a purge took the small ones, too.
#[test(slow)]
fn the_log_still_meets_the_backup_after_a_restart() {
    let mut cluster = Cluster::new(&["sqlite"]);
    let keep = ("ASPEN_RAFT__LOG_KEEP", "4MiB".to_owned());
    cluster.environment.push(keep);
    let address = cluster.start(1);
    let put_large =
        |count| (0..count).for_each(|_| _ = put(address, "large", &"v".repeat(200_000)));
    let purged = || get(address, "/status").json()["last_purged"].as_u64();
    put_large(18);
    back_up(&cluster, &cluster.data(1));
    (0..100).for_each(|_| _ = put(address, "small", ""));
    cluster.stop(1);

    cluster.start(1);
    put_large(8);
    eventually("a purge", || purged().is_some());
    assert_eq!(integrity(address)["log_meets_backup"], true);
}

#[test(slow)]
fn a_repair_on_a_full_disk_changes_nothing() {
    if !common::disk::is_root("a repair on a full disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let backup = common::fixture::scratch();
    fill(cluster.address(1));
    back_up(&cluster, &backup);
    put(cluster.address(1), "after-backup", "kept");
    cluster.stop(1);
    flip_bit(&state_machine(&cluster, 1));
    let from = ["--from", backup.to_str().unwrap()];
    cluster.disk(1).leave_free(1 << 20);
    assert_eq!(repair(&cluster.data(1), &from).code, 74);
    cluster.disk(1).free_up();
    assert_eq!(repair(&cluster.data(1), &from).code, 0);
    assert_has_every_write(&mut cluster);
}

#[test(slow)]
fn a_disk_that_another_program_fills_for_a_while_does_not_cost_the_log() {
    if !common::disk::is_root("a full disk") {
        return;
    }
    let mut cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let address = cluster.address(1);
    fill(address);
    (0..40).for_each(|_| _ = put(address, "large", &"v".repeat(200_000)));
    cluster.disk(1).leave_free(3 << 20);
    eventually("a full disk", || !cluster.status(1)["disk_full"].is_null());
    // Each entry has the node look at its log.
    for key in 0..30 {
        ctl_at(address, &["delete", &format!("a{key:03}")]);
    }
    cluster.disk(1).free_up();
    cluster.stop(1);
    flip_bit(&state_machine(&cluster, 1));
    let repaired = repair(&cluster.data(1), &[]);
    assert_eq!(repaired.code, 0, "{repaired:?}");
}

#[test]
fn a_migrated_node_is_rebuilt_from_the_backup_of_its_migration() {
    let installation = Installation::unpack("restarted");
    let mut node = installation.node(1).start();
    let address = node.ready();
    put(address, KEY, RIGHT);
    assert!(get(address, "/status").json()["last_purged"].is_u64());
    assert_eq!(integrity(address)["log_meets_backup"], true);
    let digest = get(address, "/admin/digest").json()["checksum"].clone();
    let data = installation.data(1);
    assert_eq!(repair(&data, &[]).code, 75);
    node.stop().with(0);
    flip_bit(&data.join("state-machine.db"));
    let repaired = repair(&data, &[]);
    assert!(
        repaired.out.contains("state-machine.redb.backup-"),
        "{repaired:?}"
    );
    let mut node = installation.node(1).start();
    let address = node.ready();
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
    assert_eq!(get(address, "/admin/digest").json()["checksum"], digest);
}

#[test(slow)]
fn a_cluster_whose_members_are_all_corrupt_needs_one_repair() {
    let mut cluster = Cluster::all(&["sqlite", "redb", "sqlite"]);
    fill(cluster.address(1));
    let id_before = cluster.cluster_id(1);
    for id in 1..=3 {
        assert!(value(cluster.address(id), "z299").is_some());
        cluster.stop(id);
        flip_bit(&state_machine(&cluster, id));
        cluster.start(id);
    }
    assert_eq!(ctl_at(cluster.address(1), &["scrub", "--all"]).code, 65);
    cluster.stop(1);
    assert_eq!(repair(&cluster.data(1), &[]).code, 0);
    cluster.start(1);
    for id in 1..=3 {
        healthy(cluster.address(id));
        assert_eq!(value(cluster.address(id), KEY).as_deref(), Some(RIGHT));
    }
    assert_eq!(cluster.cluster_id(1), id_before);
}
