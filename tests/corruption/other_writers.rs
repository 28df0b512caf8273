//! Programs that keep no page checksums may write the database. That raises no alarm, and fails no request.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use common::client::{eventually, send_request, value};
use common::corruption::{KEY, RIGHT, assert_no_alarm, fill, flip_bit};
use common::fixture::{self, scratch};
use common::node::{get, node_on};
use common::{convert, ctl_at, ctl_ok, has, read};
use serde_json::json;

use super::integrity;

const DATABASE: &str = "state-machine.db";
const RENEWED: &str = "Renewed the checksums";

/// Without a retry.
fn write_and_read(address: SocketAddr, key: &str) {
    let target = format!("/api/kv/{key}");
    let written = send_request(address, "PUT", &target, Some(&json!({"value": key})));
    assert_eq!(written.status, 200, "{written:?}");
    assert_eq!(get(address, &target).json()["value"], key);
}

/// Starts the node, which must have page checksums and no complaint. Returns whether it has renewed any.
fn serve_intact(dir: &Path, check: impl FnOnce(SocketAddr)) -> bool {
    let mut node = node_on(dir).start();
    let address = node.ready();
    check(address);
    assert_eq!(ctl_at(address, &["checkpoint"]).code, 0);
    assert_no_alarm(address);
    assert_eq!(integrity(address)["page_checksums"], true);
    node.stop().with(0).log.contains(RENEWED)
}

fn assert_is_protected(dir: &Path) {
    flip_bit(&dir.join(DATABASE));
    let mut node = node_on(dir).start();
    let response = get(node.ready(), &format!("/api/kv/{KEY}"));
    assert_eq!(response.error_code(), "data_corrupt");
}

#[test]
fn a_migration_and_a_restore_leave_nothing_to_renew() {
    let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let other = scratch();
    let backup = other.join("backup.db").display().to_string();
    let back_up = |address| assert_eq!(ctl_at(address, &["backup", &backup]).code, 0);
    assert!(!serve_intact(&dir, back_up));
    let restored = other.join("restored");
    let data_dir = format!("--data-dir={}", restored.display());
    ctl_ok(&["restore", &data_dir, "--node-id=1", "--from", &backup]);
    assert!(!serve_intact(&restored, |_| ()));
}

#[test(slow)]
fn the_shell_checkpoints_and_vacuums_under_load() {
    if !has(&["sqlite3"]) {
        return;
    }
    let dir = scratch();
    serve_intact(&dir, fill);
    let under_load = |address, sql: &str| {
        let mut shell = Command::new("sqlite3");
        shell
            .args(["-cmd", ".timeout 60000"])
            .arg(dir.join(DATABASE))
            .arg(sql);
        // The node's own checkpoint may be running.
        let mut empties_log = move || shell.output().unwrap().stdout == b"0|0|0\n";
        let operator = std::thread::spawn(move || {
            (0..10).for_each(|_| eventually("a checkpoint", &mut empties_log));
        });
        for n in (0..300)
            .cycle()
            .step_by(37)
            .take_while(|_| !operator.is_finished())
        {
            write_and_read(address, &format!("z{n:03}"));
        }
        operator.join().unwrap();
    };
    let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
    assert!(!serve_intact(&dir, |address| under_load(
        address, checkpoint
    )));
    let vacuum = format!("VACUUM; {checkpoint}");
    assert!(serve_intact(&dir, |address| under_load(address, &vacuum)));
    assert_is_protected(&dir);
}

/// The legacy program keeps no checksum of the rows either.
#[test]
fn the_legacy_program_writes_after_a_rollback() {
    let dir = scratch();
    serve_intact(&dir, fill);
    let legacy = scratch();
    let converted = convert(
        &dir.join(DATABASE),
        &legacy.join(DATABASE),
        &["--for-legacy"],
    );
    assert_eq!(converted.code, 0, "{converted:?}");
    let write = "REPLACE INTO state_machine_kv VALUES ('a150', 'by the legacy program')";
    read::query(&legacy.join(DATABASE), write);
    assert!(serve_intact(&legacy, |address| {
        assert_eq!(value(address, "a150").unwrap(), "by the legacy program");
        assert_eq!(value(address, KEY).unwrap(), RIGHT);
    }));
    assert_is_protected(&legacy);
}
