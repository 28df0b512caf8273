//! Writes are acknowledged before the database has them. No end of the node loses one, and no program
//! takes the database of such a node for the whole data.

use std::net::SocketAddr;
use std::path::Path;

use common::client::{eventually, flush, put, send_request, value};
use common::fixture::{Scratch, scratch};
use common::hold::{COMMIT_FLUSH, FLUSH, FLUSHED, Hold};
use common::node::{Node, get, node_on};
use common::{Run, convert, ctl, read};
use nix::sys::signal::Signal;

const DATABASE: &str = "state-machine.db";

fn stored_keys(dir: &Path) -> Vec<String> {
    let sql = "SELECT key FROM state_machine_kv ORDER BY key";
    read::query(&dir.join(DATABASE), sql).concat()
}

/// A node whose flush of the key `first` waits at `step`. After that, it has acknowledged a put of `second`
/// and a delete of `old`.
fn held_at(step: &str, dir: &Path) -> (Node, SocketAddr, Hold) {
    let hold = Hold::at("");
    let (name, file) = hold.variable();
    let mut node = node_on(dir).env(name, file).start();
    let address = node.ready();
    put(address, "old", "0");
    flush(address);
    hold.move_to(step);
    put(address, "first", "1");
    hold.run_to(step);
    put(address, "second", "2");
    let deleted = send_request(address, "DELETE", "/api/kv/old", None);
    assert!((200..300).contains(&deleted.status), "{deleted:?}");
    (node, address, hold)
}

fn assert_serves_all(address: SocketAddr) {
    let values = ["first", "second", "old"].map(|key| value(address, key));
    assert_eq!(values, [Some("1".into()), Some("2".into()), None]);
    let listing = get(address, "/api/kv").body;
    let is_listed = ["first", "second", "old"].map(|key| listing.contains(key));
    assert_eq!(is_listed, [true, true, false], "{listing}");
}

fn kill(node: Node) {
    node.signal(Signal::SIGKILL);
    node.end().killed();
}

#[test]
fn a_kill_at_any_point_of_a_flush_loses_no_write() {
    for (step, stored) in [
        (FLUSH, &["old"][..]),
        (COMMIT_FLUSH, &["old"]),
        (FLUSHED, &["first", "old"]),
    ] {
        let dir = scratch();
        let (node, address, _hold) = held_at(step, &dir);
        assert_serves_all(address);
        assert_eq!(stored_keys(&dir), stored, "{step}");
        kill(node);

        let mut node = node_on(&dir).start();
        let address = node.ready();
        assert_serves_all(address);
        common::corruption::assert_no_alarm(address);
        let log = node.stop().with(0).log;
        assert!(!log.contains("Checking all rows"), "{step}: {log}");
        assert_eq!(stored_keys(&dir), ["first", "second"], "{step}");
    }
}

#[test]
fn the_database_follows_without_a_further_request() {
    let dir = scratch();
    let (node, _, hold) = held_at(FLUSH, &dir);
    hold.release();
    eventually("a flush", || stored_keys(&dir) == ["first", "second"]);
    node.stop().with(0);
}

/// Runs each program that copies the database of a stopped node.
fn copy_in_every_way(dir: &Path) -> (Scratch, [Run; 3]) {
    let (source, to) = (dir.join(DATABASE), scratch());
    let [from, restored] = [&source, &to.join("restored")].map(|it| it.display().to_string());
    let restore = ["restore", "--node-id=1", "--from", &from, "--data-dir"];
    let runs = [
        convert(&source, &to.join("copy.redb"), &[]),
        ctl(&[&restore[..], &[&restored]].concat()),
        convert(&source, &to.join("state-machine.redb"), &["--for-legacy"]),
    ];
    (to, runs)
}

#[test]
fn the_database_of_a_killed_node_is_not_copied_while_it_lacks_writes() {
    let dir = scratch();
    kill(held_at(FLUSH, &dir).0);
    for run in copy_in_every_way(&dir).1 {
        assert_eq!(run.code, 65, "{run:?}");
        assert!(run.err.to_lowercase().contains("start "), "{run:?}");
    }
    let verified = ctl(&["verify", dir.join(DATABASE).to_str().unwrap()]);
    assert!(verified.err.contains("lacks the latest"), "{verified:?}");

    node_on(&dir).start().ready_then_stop().with(0);
    let (to, runs) = copy_in_every_way(&dir);
    assert!(runs.iter().all(|run| run.code == 0), "{runs:?}");
    assert_eq!(stored_keys(&to.join("restored")), ["first", "second"]);
}

#[test]
fn the_database_of_a_killed_node_is_copied_if_it_has_all_writes_or_they_are_given_up() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "key", "value");
    flush(address);
    kill(node);
    let (_, [converted, restored, _]) = copy_in_every_way(&dir);
    assert_eq!([converted.code, restored.code], [0, 0], "{restored:?}");

    kill(held_at(FLUSH, &dir).0);
    let (_, [refused, ..]) = copy_in_every_way(&dir);
    let (_, advice) = refused.err.trim().rsplit_once("rm ").unwrap();
    std::fs::remove_file(advice).unwrap();
    let (to, [converted, restored, _]) = copy_in_every_way(&dir);
    assert_eq!([converted.code, restored.code], [0, 0], "{restored:?}");
    assert_eq!(stored_keys(&to.join("restored")), ["key", "old"]);
}
