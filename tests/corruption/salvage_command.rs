//! `aspenctl repair --salvage` serves the readable keys of a node that has no backup, and lists the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use common::client::{healthy, put, value};
use common::cluster::Cluster;
use common::corruption::{KEY, KEYS, RIGHT, fill, flip_bit, zero_page};
use common::seed::one_of;
use common::{contents, ctl, ctl_at};
use serde_json::Value;

use super::{outgrow_log, repair, scrub, state_machine, with_short_logs};

/// The exported line of each key.
type Rows = BTreeMap<String, Value>;

fn rows_in(export: &str) -> Rows {
    let rows = export
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    rows.map(|row| (row["key"].as_str().unwrap().to_owned(), row))
        .collect()
}

fn rows_at(address: SocketAddr) -> Rows {
    rows_in(&ctl_at(address, &["export", "-"]).out)
}

/// A stopped node whose log has lost its first entries, its state machine, and its rows.
fn without_backup(backend: &'static str) -> (Cluster, PathBuf, Rows) {
    let mut cluster = with_short_logs(&[backend]).started();
    let address = cluster.address(1);
    outgrow_log(address);
    fill(address);
    assert_eq!(
        ctl_at(address, &["put", "zz-lock", "held", "--ttl", "9000"]).code,
        0
    );
    let rows = rows_at(address);
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    (cluster, file, rows)
}

fn salvage(cluster: &Cluster) -> Value {
    let salvaged = repair(&cluster.data(1), &["--salvage", "--json"]);
    assert_eq!(salvaged.code, 0, "{salvaged:?}");
    serde_json::from_str(&salvaged.out).unwrap()
}

/// Starts the node. Each of `rows` must be served as it was, or be listed in `report`.
fn assert_served_or_listed(cluster: &mut Cluster, rows: &Rows, report: &Value) {
    let address = cluster.start(1);
    healthy(address);
    assert!(scrub(address).is_null());
    let served = rows_at(address);
    assert!(served.len() > KEYS - 60);
    for (key, row) in rows {
        let key = key.as_str();
        let mut lost = report["found"]["lost"].as_array().unwrap().iter();
        let is_listed =
            lost.any(|keys| keys["from"].as_str() <= Some(key) && Some(key) <= keys["to"].as_str());
        match served.get(key) {
            Some(found) => {
                assert_eq!(found["value"], row["value"]);
                assert_eq!(found["ttl"].is_null(), row["ttl"].is_null());
            }
            None => assert!(is_listed, "{key}: {report}"),
        }
    }
}

#[test]
fn the_readable_keys_are_served_again_and_the_lost_ones_are_listed() {
    for backend in one_of(["sqlite", "redb"]) {
        let (mut cluster, file, rows) = without_backup(backend);
        zero_page(&file);
        let (data, corrupt) = (cluster.data(1), std::fs::read(&file).unwrap());
        let before = contents(&data);
        assert_eq!(repair(&data, &["--salvage", "--dry-run"]).code, 0);
        assert_eq!(contents(&data), before);

        let export = ctl(&["salvage", file.to_str().unwrap(), "-"]);
        assert!(export.err.contains("--salvage"), "{export:?}");
        let report = salvage(&cluster);
        assert_eq!(report["found"]["kept_keys"], rows_in(&export.out).len());
        let aside = PathBuf::from(report["result"]["set_aside"].as_str().unwrap());
        assert!(std::fs::read(aside.join(file.file_name().unwrap())).unwrap() == corrupt);
        assert!(aside.join("lost-keys.json").exists() && aside.join("raft-log.redb").exists());
        assert_eq!(salvage(&cluster)["status"], "nothing_to_do");
        assert_served_or_listed(&mut cluster, &rows, &report);
        assert!(
            put(cluster.address(1), KEY, RIGHT) > 1_000_000,
            "no fencing token may repeat"
        );
        cluster.stop(1);
        assert_eq!(value(cluster.start(1), KEY).as_deref(), Some(RIGHT));
    }
}

#[test(slow)]
fn a_wrong_value_is_listed_and_not_served() {
    let (mut cluster, file, rows) = without_backup("sqlite");
    flip_bit(&file);
    let report = salvage(&cluster);
    assert_served_or_listed(&mut cluster, &rows, &report);
}

#[test(slow)]
fn the_header_the_roots_and_the_metadata_may_be_lost() {
    for pages in [1..4, 0..3] {
        let (mut cluster, file, rows) = without_backup("sqlite");
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[pages.start * 4096..pages.end * 4096].fill(0);
        std::fs::write(&file, bytes).unwrap();
        let export = ctl(&["salvage", file.to_str().unwrap(), "-"]);
        assert!(rows_in(&export.out) == rows, "{}", export.err);
        let report = salvage(&cluster);
        assert_eq!(report["found"]["kept_keys"], rows.len());
        // Page 4 has the checksum of all rows, and their position in the Raft log.
        let verified = if pages.end < 4 { rows.len() } else { 0 };
        assert_eq!(report["found"]["verified_keys"], verified);
        assert_served_or_listed(&mut cluster, &rows, &report);
    }
}

#[test(slow)]
fn after_a_vacuum_has_moved_a_corrupt_value_all_keys_are_kept_as_unverified() {
    let (mut cluster, file, mut rows) = without_backup("sqlite");
    flip_bit(&file);
    let address = cluster.start(1);
    common::read::query(&file, "VACUUM");
    // The node may notice the corruption, and refuse it.
    ctl_at(address, &["put", "z299", &"v".repeat(100), "--timeout=2"]);
    cluster.stop(1);
    let export = ctl(&["salvage", file.to_str().unwrap(), "-"]);
    let unverified = format!("unverified: {} keys", rows.len());
    assert!(
        export.code == 1 && export.err.contains(&unverified),
        "{}",
        export.err
    );
    let report = salvage(&cluster);
    assert_eq!(report["found"]["unverified_keys"], rows.len());
    assert_eq!(report["found"]["lost"], serde_json::json!([]));
    rows.remove(KEY);
    assert_served_or_listed(&mut cluster, &rows, &report);
}

#[test(slow)]
fn writes_that_only_the_raft_log_has_are_kept() {
    let (mut cluster, file, _) = without_backup("sqlite");
    let earlier = std::fs::read(&file).unwrap();
    put(cluster.start(1), KEY, "later");
    cluster.stop(1);
    std::fs::write(&file, earlier).unwrap();
    let export = ctl(&["salvage", file.to_str().unwrap(), "-"]);
    assert!(
        export.code == 1 && export.err.contains("\nverified: 0 keys"),
        "{}",
        export.err
    );
    zero_page(&file);
    salvage(&cluster);
    assert_eq!(value(cluster.start(1), KEY).as_deref(), Some("later"));
}

#[test(slow)]
fn nothing_is_given_up_if_a_repair_is_possible() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    cluster.stop(1);
    zero_page(&state_machine(&cluster, 1));
    salvage(&cluster);
    assert_eq!(value(cluster.start(1), KEY).as_deref(), Some(RIGHT));
}

#[test(slow)]
fn a_member_is_salvaged_only_after_it_has_left_its_cluster() {
    let mut cluster = with_short_logs(&["sqlite"; 2]).started();
    outgrow_log(cluster.address(1));
    fill(cluster.address(1));
    let rows = rows_at(cluster.address(1));
    cluster.stop(1);
    cluster.stop(2);
    zero_page(&state_machine(&cluster, 1));
    let refused = repair(&cluster.data(1), &["--salvage"]);
    assert!(
        refused.code == 65 && refused.err.contains(common::manual::replacing_a_member()),
        "{refused:?}"
    );
    let (_, command) = refused.err.rsplit_once("aspenctl ").unwrap();
    assert_eq!(
        ctl(&Vec::from_iter(command.split_whitespace().chain(["--yes"]))).code,
        0
    );
    let report = salvage(&cluster);
    assert_served_or_listed(&mut cluster, &rows, &report);
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no crash points
fn a_salvage_may_be_killed_before_any_of_its_operations() {
    let (mut cluster, file, rows) = without_backup("sqlite");
    zero_page(&file);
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
    let report = salvage(&cluster);
    let stride = if common::seed::is_sampled() { 7 } else { 1 };
    for point in (1..).step_by(stride) {
        let has_ended = shell(&format!(
            r#"rm -r "$DATA"; cp -a damaged "$DATA"
               ASPEN_TEST_CRASH_AT={point} "$CTL" repair --salvage --yes --data-dir "$DATA""#
        ));
        salvage(&cluster);
        assert_served_or_listed(&mut cluster, &rows, &report);
        cluster.stop(1);
        if has_ended {
            assert!(point > 10);
            break;
        }
    }
}
