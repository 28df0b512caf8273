//! A defect of the bulk loader is refused on every path that uses the loader, whatever the settings are.
#![cfg(debug_assertions)] // release builds cannot be held

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use common::client::{eventually, put, request_with_retry, value};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit};
use common::fixture::scratch;
use common::hold::{Hold, VERIFY};
use common::loader_defects::Defect;
use common::node::{get, node_on};
use common::paths::migrate_program;
use common::scenario::Scenario;
use common::seed::one_of;
use common::{Run, contents, ctl_at, ctl_command, finished};
use serde_json::json;

const COPY: &str = "state-machine.db.aspen-tmp";
/// A snapshot or a backup.
const SNAPSHOT: &str = "copy.db.aspen-tmp";

fn scenario() -> Scenario {
    let row = |n| (format!("key-{n:04}"), format!("value-{n}"));
    Scenario::of_rows(&Vec::from_iter((0..3_000).map(row)))
}

fn before_verifying(copy: &Path) -> String {
    format!("verify {}", copy.file_name().unwrap().display())
}

/// Plants `defect` in `copy` while `work` waits to verify it.
fn planted<T: Send>(
    defect: Defect,
    hold: &Hold,
    copy: &Path,
    work: impl FnOnce() -> T + Send,
) -> T {
    std::thread::scope(|scope| {
        let working = scope.spawn(work);
        hold.run_to(&before_verifying(copy));
        defect.plant(copy);
        hold.release();
        working.join().unwrap()
    })
}

fn run_with(defect: Defect, copy: &Path, mut command: Command) -> Run {
    let hold = Hold::at(&before_verifying(copy));
    command.envs([hold.variable()]);
    planted(defect, &hold, copy, || finished(&command.output().unwrap()))
}

#[track_caller]
fn assert_advice(message: &str, defect: Defect) {
    let is_advised = message.contains("is corrupt") && message.contains("report it as a bug");
    assert!(is_advised, "{defect:?}: {message}");
}

#[track_caller]
fn assert_refused(run: &Run, defect: Defect) {
    assert_eq!(run.code, 65, "{defect:?}: {run:?}");
    assert_advice(&run.err, defect);
}

#[test(slow)]
fn a_start_refuses_each_defect_with_either_setting() {
    let scenario = scenario();
    for defect in Defect::ALL {
        for verify in ["full", "sample"] {
            let (copy, hold) = (scenario.copy(), Hold::at(VERIFY));
            let before = copy.file_hashes();
            let launch = hold.obeyed_by(copy.launch());
            let launch = launch.env("ASPEN_MIGRATION__MODE", "offline");
            let node = launch.env("ASPEN_MIGRATION__VERIFY", verify).start();
            planted(defect, &hold, &copy.data().join(COPY), || {});
            assert_advice(&node.end().with(65).log, defect);
            assert_eq!(copy.file_hashes(), before);
        }
    }
}

#[test(slow)]
fn a_live_migration_refuses_each_defect_and_serves_on() {
    let scenario = scenario();
    for defect in Defect::ALL {
        let (copy, hold) = (scenario.copy(), Hold::at(VERIFY));
        let launch = hold.obeyed_by(copy.launch());
        let mut node = launch.env("ASPEN_MIGRATION__VERIFY", "sample").start();
        let address = node.ready();
        let wait = || ctl_at(address, &["wait-migration"]);
        let waited = planted(defect, &hold, &copy.data().join(COPY), wait);
        assert_advice(&waited.err, defect);
        assert!(!copy.data().join("state-machine.db").exists());
        assert_eq!(value(address, "key-0007").as_deref(), Some("value-7"));
    }
}

#[test(slow)]
fn the_tool_refuses_each_defect_with_any_flag() {
    let scenario = scenario();
    let copy = scenario.copy();
    for defect in Defect::ALL {
        for flag in ["--quiet", "--verify", "--full-verify", "--for-legacy"] {
            let dir = scratch();
            let mut tool = Command::new(migrate_program());
            tool.args([flag, "--source"])
                .arg(copy.data().join("state-machine.redb"));
            tool.arg("--target").arg(dir.join("state-machine.db"));
            assert_refused(&run_with(defect, &dir.join(COPY), tool), defect);
            assert_eq!(common::listing(&dir), ["aspen.lock"], "{flag}");
        }
    }
}

#[test(slow)]
fn a_backup_of_a_node_that_is_not_on_sqlite_refuses_each_defect() {
    for backend in one_of(["redb", "memory"]) {
        let (dir, hold) = (scratch(), Hold::at(""));
        let (variable, file) = hold.variable();
        let launch = node_on(&dir.join("data")).env("ASPEN_STORAGE_BACKEND", backend);
        let mut node = launch.env(variable, file).start();
        let address = node.ready();
        fill(address);
        let (copy, backup) = (dir.join("data").join(SNAPSHOT), dir.join("backup.db"));
        let back_up = || ctl_at(address, &["backup", backup.to_str().unwrap()]);
        for defect in Defect::ALL {
            hold.return_to(&before_verifying(&copy));
            assert_refused(&planted(defect, &hold, &copy, back_up), defect);
            assert!(!backup.exists());
        }
        // The node's own data is not in doubt.
        assert_eq!(back_up().code, 0);
        assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
    }
}

/// Writes until the node has purged its log beyond the present entry.
fn outgrow_log(address: SocketAddr) {
    let present = put(address, "large", "");
    eventually("a purge", || {
        put(address, "large", &"v".repeat(200_000));
        get(address, "/status").json()["last_purged"].as_u64() > Some(present)
    });
}

/// Node 1 has keys for several pages, and its log has lost them. No other node runs.
fn with_purged_log(backends: &[&'static str], hold: &Hold) -> Cluster {
    let mut cluster = Cluster::new(backends);
    cluster.founders = Some(1);
    cluster.environment = vec![hold.variable(), ("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned())];
    let address = cluster.start(1);
    fill(address);
    outgrow_log(address);
    cluster
}

#[test(slow)]
fn a_joining_member_gets_no_snapshot_with_a_defect() {
    let hold = Hold::at("");
    let cluster = with_purged_log(&["redb", "sqlite"], &hold);
    let copy = cluster.data(1).join(SNAPSHOT);
    hold.move_to(&before_verifying(&copy));
    let joining = cluster.launch(2, &cluster.members());
    let mut joining = joining.env("ASPEN_CLUSTER__JOIN", "true").start();
    let address = joining.ready();
    let member = json!({"id": 2, "peer": cluster.peer_address(2), "role": "learner"});
    let leader = cluster.address(1);
    let add = || request_with_retry(leader, "POST", "/admin/members", Some(&member));
    assert_eq!(
        planted(one_of(Defect::ALL)[0], &hold, &copy, add).status,
        200
    );
    // The leader makes another snapshot.
    eventually("the snapshot", || {
        cluster.logged(1, "has the snapshot") == 1
    });
    assert_eq!(cluster.logged(1, "report it as a bug"), 1);
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
}

#[test(slow)]
fn a_restore_refuses_each_defect() {
    let cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    let backups = scratch();
    let backup = backups.join("backup.db");
    let backup = backup.to_str().unwrap();
    assert_eq!(ctl_at(cluster.address(1), &["backup", backup]).code, 0);
    for defect in Defect::ALL {
        let dir = scratch();
        let mut restore = ctl_command(&["restore", "--from", backup, "--node-id", "1"]);
        restore.args(["--peer", &cluster.peer_address(1), "--data-dir"]);
        restore.arg(&*dir);
        assert_refused(&run_with(defect, &dir.join(COPY), restore), defect);
        assert!(!dir.join("state-machine.db").exists());
    }
}

#[test(slow)]
fn a_salvage_refuses_each_defect() {
    let mut cluster = with_purged_log(&["sqlite"], &Hold::at(""));
    cluster.stop(1);
    let data = cluster.data(1);
    flip_bit(&data.join("state-machine.db"));
    let corrupt = contents(&data).remove("state-machine.db");
    let copy = data.join("set-aside-damaged.unfinished/salvaged.db.aspen-tmp");
    for defect in Defect::ALL {
        let mut repair = ctl_command(&["repair", "--salvage", "--yes", "--data-dir"]);
        repair.arg(&data);
        assert_refused(&run_with(defect, &copy, repair), defect);
        assert_eq!(contents(&data).remove("state-machine.db"), corrupt);
    }
}
