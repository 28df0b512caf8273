//! A SQLite file without page checksums gets them without a command.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use common::client::{eventually, flush, put, value};
use common::corruption::{KEY, RIGHT, flip_bit};
use common::disk::Disk;
use common::node::get;
use common::recorded::Installation;
use common::{convert, listing};
use rusqlite::Connection;

use super::{integrity, repair};

const DATABASE: &str = "state-machine.db";

fn has_checksums(address: SocketAddr) -> bool {
    integrity(address)["page_checksums"] == true
}

/// The files that are named after the database, apart from itself. The node must be stopped.
fn beside_database(dir: &Path) -> Vec<String> {
    let names = listing(dir).into_iter();
    names
        .filter(|it| it.starts_with(DATABASE) && it != DATABASE)
        .collect()
}

fn assert_has_one_backup(dir: &Path) {
    let names = beside_database(dir);
    assert!(
        matches!(&names[..], [it] if it.contains(".backup-")),
        "{names:?}"
    );
}

fn assert_serves(address: SocketAddr, rows: &BTreeMap<String, String>) {
    assert_eq!(get(address, "/admin/digest").json()["keys"], rows.len());
    let (key, expected) = rows.first_key_value().unwrap();
    assert_eq!(value(address, key).as_ref(), Some(expected));
}

#[test]
fn the_first_start_of_a_legacy_node_adds_them_and_keeps_a_backup_for_a_repair() {
    let installation = Installation::unpack("sqlite");
    let data = installation.data(1);
    let mut node = installation.node(1).start();
    assert!(node.wait_for_notification("Adding page checksums"));
    let address = node.ready();
    assert!(has_checksums(address));
    assert_eq!(integrity(address)["log_meets_backup"], true);
    assert_serves(address, &installation.expected());
    put(address, KEY, RIGHT);
    node.stop().with(0);
    assert_has_one_backup(&data);
    let for_legacy = common::fixture::scratch();
    let converted = convert(
        &data.join(DATABASE),
        &for_legacy.join(DATABASE),
        &["--for-legacy"],
    );
    assert_eq!(converted.code, 0, "{converted:?}");

    flip_bit(&data.join(DATABASE));
    let mut node = installation.node(1).start();
    let response = get(node.ready(), &format!("/api/kv/{KEY}"));
    assert_eq!(response.error_code(), "data_corrupt");
    node.stop().with(0);
    let repaired = repair(&data, &[]);
    assert!(
        repaired.out.contains("state-machine.db.backup-"),
        "{repaired:?}"
    );
    let mut node = installation.node(1).start();
    assert_eq!(value(node.ready(), KEY).as_deref(), Some(RIGHT));
}

#[test]
fn a_reader_keeps_its_file_until_a_later_start() {
    let installation = Installation::unpack("sqlite");
    let reader = Connection::open(installation.data(1).join(DATABASE)).unwrap();
    let read = |reader: &Connection| {
        let sql = "SELECT value FROM state_machine_kv WHERE key = ?1";
        reader
            .query_row(sql, [KEY], |row| row.get::<_, String>(0))
            .ok()
    };
    assert_eq!(read(&reader), None);
    let mut node = installation.node(1).start();
    let address = node.ready();
    put(address, KEY, RIGHT);
    flush(address);
    assert_eq!(read(&reader).as_deref(), Some(RIGHT));
    assert!(!has_checksums(address));
    let log = node.stop().with(0).log;
    assert!(
        log.contains(&format!("process {} (", std::process::id())),
        "{log}"
    );

    drop(reader);
    assert!(has_checksums(installation.node(1).start().ready()));
}

#[test(slow)]
fn a_node_without_room_serves_and_adds_them_later() {
    if !common::disk::is_root("a full disk") {
        return;
    }
    let installation = Installation::unpack("sqlite");
    let disk = Disk::tmpfs(256 << 20);
    let data = disk.path().join("data");
    installation.shell(&format!("mv data/node-1 {}", data.display()));
    disk.leave_free(30 << 20);
    let launch = installation
        .node(1)
        .arguments(["--data-dir".as_ref(), data.as_os_str()]);
    let mut node = launch.start();
    let address = node.ready();
    assert!(!has_checksums(address));
    put(address, KEY, RIGHT);
    disk.free_up();
    eventually("page checksums", || has_checksums(address));
    node.stop().with(0);
    assert_has_one_backup(&data);
}

#[test(slow)]
#[cfg(debug_assertions)] // release builds have no crash points
fn a_kill_at_any_operation_leaves_all_keys_and_one_backup() {
    let installation = Installation::unpack("sqlite");
    let trace = installation.dir.join("trace");
    let launch = installation.node(1).env("ASPEN_TEST_CRASH_TRACE", &trace);
    let mut node = launch.start();
    node.ready();
    let trace = std::fs::read_to_string(trace).unwrap();
    let first = trace
        .lines()
        .position(|it| it.contains("exchange"))
        .unwrap();
    for point in first + 1..=trace.lines().count() {
        let installation = Installation::unpack("sqlite");
        let launch = installation
            .node(1)
            .env("ASPEN_TEST_CRASH_AT", point.to_string());
        assert!(!launch.start().wait_for_notification("READY=1"), "{point}");
        let mut node = installation.node(1).start();
        let address = node.ready();
        assert!(has_checksums(address), "{point}");
        assert_eq!(integrity(address)["log_meets_backup"], true, "{point}");
        assert_serves(address, &installation.expected());
        node.stop().with(0);
        assert_has_one_backup(&installation.data(1));
    }
}
