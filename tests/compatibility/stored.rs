//! This release opens the files of earlier releases: data directories after a stop or a kill, a
//! cluster that was stopped for the upgrade, and backups. A node that was not upgraded is refused.
//!
//! `fixtures/README.md` says what the files are and how they were made.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;

use common::client::{Client, eventually, put, send_request, until};
use common::cluster::Cluster;
use common::fixture::{self, Fixture, RELEASES};
use common::node::node_on;
use common::{ctl_ok, some};
use serde_json::Value;

/// Whether `found` has all fields of `expected`, with the same values.
fn has_all(found: &Value, expected: &Value) -> bool {
    match expected.as_object() {
        Some(fields) => {
            let mut fields = fields.iter();
            fields.all(|(name, value)| has_all(&found[name], value))
        }
        None => found == expected,
    }
}

/// Asserts that the node has exactly the rows of `fixture`, and that it remembers every write with
/// an idempotency key: a retry is not applied again.
fn assert_has_fixture_data(address: SocketAddr, fixture: &Fixture) {
    let endpoint = format!("--endpoint=http://{address}");
    let exported = ctl_ok(&[&endpoint, "export", "-"]);
    let rows = exported.lines().map(|line| {
        let row: Value = serde_json::from_str(line).unwrap();
        let text = |name: &str| row[name].as_str().unwrap().as_bytes().to_vec();
        (text("key"), text("value"))
    });
    fixture.state().assert_rows(&rows.collect());

    let mut client = Client::new(address);
    assert!(!fixture.manifest.answered.is_empty());
    for write in &fixture.manifest.answered {
        let name = format!("Idempotency-Key: \"{}\"\r\n", write.name);
        let (method, target, body) = (&write.method, &write.target, write.body.as_ref());
        let again = until(
            || client.request_with(method, target, &name, body).unwrap(),
            |response| ![503, 504].contains(&response.status),
        );
        assert_eq!(again.status, write.status, "{}: {again:?}", write.name);
        assert_eq!(again.header("idempotent-replayed"), Some("true"));
        assert!(has_all(&again.json(), &write.answer), "{again:?}");
    }
    let digest = send_request(address, "GET", "/admin/digest", None).json();
    assert_eq!(
        digest["checksum"].as_str(),
        fixture.state().checksum.as_deref()
    );
}

#[test]
fn a_node_serves_and_migrates_the_data_of_an_earlier_release() {
    let mut nodes = fixture::of_releases();
    nodes.retain(|fixture| fixture.name.starts_with("alone") || fixture.name == "migrated");
    let name = |fixture: &Fixture| fixture.archive.display().to_string();
    some(4, &nodes, name, |fixture| {
        let dir = fixture.unpack();
        let backend = ["redb", "memory"]
            .into_iter()
            .find(|name| fixture.name.contains(name));
        for backend in [backend.unwrap_or("sqlite"), "sqlite"] {
            let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend);
            // The configuration of that release, where there is one.
            let config = dir.with_extension("toml");
            let mut node = match config.exists() {
                true => launch.config(&config).start(),
                false => launch.start(),
            };
            assert_has_fixture_data(node.ready(), fixture);
            node.stop().with(0);
        }
    });
}

#[test(slow)]
fn a_cluster_starts_on_the_data_of_an_earlier_release_and_a_lagging_member_catches_up() {
    let backends = ["sqlite", "redb", "sqlite"];
    let names = [
        "three-1-sqlite-clean",
        "three-2-redb-killed",
        "three-3-sqlite-clean",
    ];
    for release in RELEASES {
        let mut cluster = Cluster::from_fixtures(&backends, release, &names);
        for id in 1..=3 {
            cluster.start(id);
        }
        let fixture = fixture::one(release, names[0]);
        for id in 1..=3 {
            assert_has_fixture_data(cluster.address(id), &fixture);
        }
        put(cluster.address(2), "after", "the upgrade");
    }
}

/// Only this log line shows that a node was not upgraded. The old node itself just finds no leader.
#[test]
fn a_peer_of_release_0_1_0_is_refused_and_logged() {
    let message = include_str!("../fixtures/messages/protocol-1.txt").trim();
    let digits = message.strip_prefix("Hello ").unwrap();
    let digits = digits.as_bytes().chunks(2).map(std::str::from_utf8);
    let hello: Vec<_> = digits
        .map(|byte| u8::from_str_radix(byte.unwrap(), 16).unwrap())
        .collect();
    let length = u16::try_from(hello.len()).unwrap().to_le_bytes();
    let framed = [&length[..], &hello].concat();

    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[0] = "secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n".to_owned();
    // Start only one node: it logs one line a minute for all refused peers together.
    cluster.start(1);
    eventually("word of the old node", || {
        let mut stream = TcpStream::connect(cluster.peer_address(1)).unwrap();
        // The node may close the connection before everything is sent.
        let _ = stream.write_all(&framed);
        let _ = stream.shutdown(Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
        cluster.logged(1, "it does not speak TLS 1.3 as nodes do") > 0
    });
}

#[test(slow)]
fn a_backup_from_an_earlier_release_can_be_verified_and_restored() {
    for release in RELEASES {
        let fixture = fixture::one(release, "backup");
        let dir = fixture.unpack();
        let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
        let (backup, new) = (path("backup.db"), path("new"));
        ctl_ok(&["verify", &backup]);
        let (from, to) = (format!("--from={backup}"), format!("--data-dir={new}"));
        ctl_ok(&["restore", &from, &to, "--node-id=4"]);
        let mut node = node_on(Path::new(&new))
            .arguments(["--node-id", "4"])
            .start();
        assert_has_fixture_data(node.ready(), &fixture);
        node.stop().with(0);
    }
}
