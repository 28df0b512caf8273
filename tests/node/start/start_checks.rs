//! A node starts only on data that is its own and intact. Before it serves, it checks its identity,
//! and that log and state machine belong together.

use std::fs::{copy, remove_file, rename};
use std::os::unix::fs::{FileExt as _, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use common::client::{Client, last_applied, put, until, value};
use common::disk::is_root;
use common::fixture::{self, Scratch, scratch};
use common::killed::killed_in_transaction;
use common::node::{Ended, Launch, bare_node_of, get, node_on, reserved_address};
use common::paths::node_program;
use common::seed::one_of;
use common::{contents, listing, read};
use serde_json::Value;

const LOG: &str = "raft-log.redb";
/// The persistent backends, and their files.
const BACKENDS: [(&str, &str); 2] = [
    ("sqlite", "state-machine.db"),
    ("redb", "state-machine.redb"),
];

fn launch_on(dir: &Path, backend: &str) -> Launch {
    node_on(dir).env("ASPEN_STORAGE_BACKEND", backend)
}

/// Starts a node, sets `keys`, and stops it. Returns the last applied index.
fn write_keys(dir: &Path, backend: &str, keys: &[&str]) -> u64 {
    let mut node = launch_on(dir, backend).start();
    let address = node.ready();
    for key in keys {
        put(address, key, "a value");
    }
    let last = last_applied(address);
    node.stop().with(0);
    last
}

/// A data directory in which a node has written `keys`.
fn used_dir(backend: &str, keys: &[&str]) -> Scratch {
    let dir = scratch();
    write_keys(&dir, backend, keys);
    dir
}

/// A start that must fail with `code`, naming all of `named`, and change nothing.
fn assert_refused(dir: &Path, launch: Launch, code: i32, named: &[&str]) -> Ended {
    let before = contents(dir);
    let mut node = launch.start();
    assert!(!node.wait_for_notification("READY=1"), "it started");
    let ended = node.end().with(code);
    let last = ended.notifications.last().unwrap();
    for text in [&ended.log, last] {
        for name in named {
            assert!(text.contains(name), "no {name:?}: {ended:?}");
        }
    }
    assert_eq!(listing(dir), before.into_keys().collect::<Vec<_>>());
    ended
}

/// The indexes that a message names, in their order.
fn indexes(text: &str) -> Vec<u64> {
    let after = text.split("index=").skip(1);
    let digits = after.map(|text| text.split(|c: char| !c.is_ascii_digit()).next().unwrap());
    digits.map(|digits| digits.parse().unwrap()).collect()
}

/// Asserts that a start finds log and state machine inconsistent. Returns the indexes that it
/// names.
fn assert_inconsistent(dir: &Path, backend: &str, named: &[&str]) -> Vec<u64> {
    let named = [&["State machine corruption detected"], named].concat();
    let ended = assert_refused(dir, launch_on(dir, backend), 65, &named);
    indexes(ended.notifications.last().unwrap())
}

#[test]
fn a_directory_belongs_to_the_node_that_first_used_it() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let dir = used_dir(backend, &["a"]);
        let other = launch_on(&dir, backend).arguments(["--node-id", "2"]);
        let named = ["node.id is 2", "belongs to node 1 of cluster"];
        assert_refused(&dir, other, 78, &named);
        // The refused start did not take over the directory.
        assert!(write_keys(&dir, backend, &["b"]) > 2);
    }
}

#[test]
fn a_single_node_serves_without_its_peer_address_and_says_so() {
    let (dir, etc) = (scratch(), scratch());
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let config = etc.join("config.toml");
    std::fs::write(&config, format!("[cluster]\npeer_listen = \"{address}\"\n")).unwrap();
    let mut node = launch_on(&dir, "sqlite").config(&config).start();
    node.ready();
    let log = node.stop().with(0).log;
    let is_warning = |line: &str| line.contains(&address) && line.contains("tries again");
    assert!(log.lines().any(is_warning), "{log}");
}

/// The other nodes refuse the data that they created alone, and name the same remedy.
#[test]
fn a_node_that_was_started_before_its_cluster_was_configured_says_so() {
    let (dir, etc) = (used_dir("sqlite", &["a"]), scratch());
    let members = [1, 2]
        .map(|id| format!("{id} = {{ peer = \"127.0.0.1:{id}\", http = \"127.0.0.1:8{id}\" }}\n"));
    let config = etc.join("config.toml");
    let text = format!(
        "[cluster]\npeer_listen = \"{}\"\n[cluster.initial_members]\n{}",
        reserved_address(),
        members.concat()
    );
    std::fs::write(&config, text).unwrap();
    let mut node = launch_on(&dir, "sqlite").config(&config).start();
    node.ready();
    let log = node.stop().with(0).log;
    assert!(log.contains("is a cluster of its own"), "{log}");
    let moved = format!("move the files in {} away", dir.display());
    assert!(log.contains(&moved), "{log}");
    let other = launch_on(&dir, "sqlite").arguments(["--node-id", "2"]);
    assert_refused(&dir, other, 78, &["node.id is 2", &moved]);
}

#[test(slow)]
fn legacy_data_is_refused_if_its_members_do_not_include_the_node() {
    let fixture = fixture::one("golden", "alone-redb-2.6-clean");
    let dir = fixture.unpack();
    let launch = launch_on(&dir, "sqlite").arguments(["--node-id", "7"]);
    let mut node = launch.start();
    assert!(!node.wait_for_notification("READY=1"), "it started");
    let ended = node.end().with(78);
    let message = ended.notifications.last().unwrap();
    assert!(
        message.contains("node.id is 7") && message.contains("the nodes 1"),
        "{message}"
    );
    // With the right id the node starts.
    launch_on(&dir, "sqlite").start().ready_then_stop();
}

#[test(slow)]
fn a_log_that_ends_before_the_state_machine_is_refused_with_both_positions() {
    for (backend, _) in one_of(BACKENDS) {
        let dir = scratch();
        let shorter = write_keys(&dir, backend, &["a", "b"]);
        let saved = dir.join("saved");
        copy(dir.join(LOG), &saved).unwrap();
        let longer = write_keys(&dir, backend, &["c", "d"]);
        assert!(longer > shorter);
        let whole = dir.join("whole");
        rename(dir.join(LOG), &whole).unwrap();
        rename(saved, dir.join(LOG)).unwrap();
        assert_eq!(assert_inconsistent(&dir, backend, &[]), [longer, shorter]);
        // With its own log it goes on, and nothing is missing.
        rename(whole, dir.join(LOG)).unwrap();
        let mut node = launch_on(&dir, backend).start();
        let address = node.ready();
        for key in ["a", "b", "c", "d"] {
            assert_eq!(value(address, key).as_deref(), Some("a value"));
        }
        node.stop().with(0);
    }
}

#[test(slow)]
fn a_gap_between_the_state_machine_and_the_first_log_entry_is_refused_with_both_positions() {
    for (backend, file) in one_of(BACKENDS) {
        let dir = scratch();
        let early = write_keys(&dir, backend, &["a"]);
        let saved = dir.join("saved");
        copy(dir.join(file), &saved).unwrap();
        let purged = write_until_purged(&dir, backend, early);
        rename(&saved, dir.join(file)).unwrap();
        let remedy = match backend {
            "redb" => "aspen-migrate --source",
            _ => "put the newer one back",
        };
        let found = assert_inconsistent(&dir, backend, &[remedy, "aspenctl restore --from"]);
        assert_eq!(found[0], early);
        assert!(found[1] >= purged, "{found:?}");
    }
}

/// Writes until the log is purged beyond `index`. Returns the last purged index.
fn write_until_purged(dir: &Path, backend: &str, index: u64) -> u64 {
    let launch = launch_on(dir, backend).env("ASPEN_RAFT__LOG_KEEP", "1MiB");
    let mut node = launch.start();
    let address = node.ready();
    let large = "x".repeat(100_000);
    for n in 0..20 {
        put(address, &format!("large-{n}"), &large);
    }
    let purged = |status: &Value| status["last_purged"].as_u64();
    let status = until(
        || get(address, "/status"),
        |response| purged(&response.json()) > Some(index),
    );
    node.stop().with(0);
    purged(&status.json()).unwrap()
}

#[test(slow)]
fn a_log_with_another_history_is_refused() {
    // Entry 1234 has term 5 in the fixture, and term 1 in a new log.
    let fixture = fixture::one("golden", "alone-redb-2.6-clean");
    let other = scratch();
    let mut node = launch_on(&other, "sqlite").start();
    let mut client = Client::new(node.ready());
    let body = serde_json::json!({ "value": "v" });
    for _ in 0..1300 {
        let response = client.request("PUT", "/api/kv/a", Some(&body)).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
    node.stop().with(0);
    for (backend, _) in one_of(BACKENDS) {
        let dir = fixture.unpack();
        // `/health` leaves out the empty entry of that start.
        let last = write_keys(&dir, backend, &[]) + 1;
        copy(other.join(LOG), dir.join(LOG)).unwrap();
        let named = ["the two come from different nodes or times"];
        assert_eq!(assert_inconsistent(&dir, backend, &named), [last, last]);
    }
}

#[test]
fn the_log_of_another_node_is_refused_with_both_ids() {
    let dir = used_dir("sqlite", &["a", "b"]);
    let other = scratch();
    launch_on(&other, "sqlite")
        .arguments(["--node-id", "2"])
        .start()
        .ready_then_stop();
    copy(other.join(LOG), dir.join(LOG)).unwrap();
    let named = ["node.id is 1", "belongs to node 2"];
    assert_refused(&dir, launch_on(&dir, "sqlite"), 78, &named);
}

/// Regression: both nodes had the same last index, and the same recent entries that a start
/// compares. So the foreign state machine was accepted.
#[test(slow)]
fn the_state_machine_of_another_single_node_is_refused() {
    for (backend, file) in one_of(BACKENDS) {
        let keys = |first| [&[first][..], &["same"; 70]].concat();
        let (dir, other) = (used_dir(backend, &keys("a")), used_dir(backend, &keys("c")));
        copy(other.join(file), dir.join(file)).unwrap();
        let named = [
            "the state machine belongs to cluster",
            "aspenctl restore --from",
        ];
        assert_refused(&dir, launch_on(&dir, backend), 65, &named);
    }
}

#[test(slow)]
fn a_missing_log_is_reported_and_begins_after_the_last_applied_entry() {
    for (backend, _) in one_of(BACKENDS) {
        let dir = scratch();
        let before = write_keys(&dir, backend, &["a", "b", "c"]);
        remove_file(dir.join(LOG)).unwrap();
        let mut node = launch_on(&dir, backend).start();
        let address = node.ready();
        assert_eq!(value(address, "b").as_deref(), Some("a value"));
        assert!(put(address, "d", "another") > before);
        let ended = node.stop().with(0);
        let warned = format!("There is no Raft log {}", dir.join(LOG).display());
        assert!(ended.log.contains(&warned), "{ended:?}");
        assert!(ended.log.contains(&format!("index={before}")), "{ended:?}");
        // From then on it is a log like any other.
        let ended = launch_on(&dir, backend).start().ready_then_stop();
        assert!(!ended.log.contains("There is no Raft log"), "{ended:?}");
        assert!(write_keys(&dir, backend, &["e"]) > before + 1);
    }
}

/// An operator copies only the state machine of a legacy node. The new log must begin in the term
/// of the last applied entry. In term 1, the next entry would sort before that entry.
#[test(slow)]
fn a_new_log_for_legacy_data_begins_in_the_term_of_the_last_applied_entry() {
    let (legacy, term) = (1234, 5);
    for (backend, _) in one_of(BACKENDS) {
        let dir = fixture::one("golden", "alone-redb-2.6-clean").unpack();
        remove_file(dir.join(LOG)).unwrap();
        let mut node = launch_on(&dir, backend).start();
        let address = node.ready();
        assert!(put(address, "d", "another") > legacy);
        let status = get(address, "/status").json();
        assert!(status["term"].as_u64().unwrap() > term, "{status}");
        node.stop().with(0);
        let last = write_keys(&dir, backend, &["e"]);
        assert!(last > legacy + 1);
        // However many empty entries the starts write.
        for _ in 0..2 {
            assert_eq!(write_keys(&dir, backend, &[]), last);
        }
    }
}

/// Applies `change` to the log file, and asserts that the node refuses it and changes nothing.
fn assert_log_refused(change: impl Fn(&Path)) {
    let dir = used_dir("sqlite", &["a", "b", "c"]);
    let log = dir.join(LOG);
    change(&log);
    let before = contents(&dir);
    let named = log.display().to_string();
    assert_refused(&dir, launch_on(&dir, "sqlite"), 65, &[&named]);
    assert_eq!(contents(&dir), before);
}

#[test(slow)]
fn a_file_that_is_no_log_is_refused_and_left_as_it_is() {
    assert_log_refused(|log| std::fs::write(log, "").unwrap());
    assert_log_refused(|log| std::fs::write(log, "no log at all\n").unwrap());
    assert_log_refused(|log| std::fs::write(log, vec![0; 1 << 20]).unwrap());
    assert_log_refused(|log| {
        let database = log.with_file_name("state-machine.db");
        copy(database, log).unwrap();
    });
}

#[test(slow)]
fn a_redb_file_that_is_no_log_is_refused() {
    let dir = used_dir("sqlite", &["a"]);
    let other = used_dir("redb", &["a"]);
    copy(other.join("state-machine.redb"), dir.join(LOG)).unwrap();
    let named = dir.join(LOG).display().to_string();
    assert_refused(&dir, launch_on(&dir, "sqlite"), 65, &[&named]);
    // The node may have opened the file, but has not corrupted it.
    rename(dir.join(LOG), other.join("state-machine.redb")).unwrap();
    launch_on(&other, "redb").start().ready_then_stop();
}

#[test(slow)]
fn a_corrupt_log_is_refused_and_left_as_it_is() {
    // Cut off, and its pages overwritten.
    assert_log_refused(|log| {
        let file = std::fs::File::options().write(true).open(log).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    });
    assert_log_refused(|log| {
        let file = std::fs::File::options().write(true).open(log).unwrap();
        let length = file.metadata().unwrap().len();
        // All but the header, which says where everything is.
        for offset in (4096..length).step_by(512) {
            file.write_all_at(&[0xA5; 64], offset).unwrap();
        }
    });
}

#[test]
fn a_second_node_on_the_directory_of_a_running_node_exits_with_75_and_names_the_process() {
    let dir = scratch();
    let mut node = launch_on(&dir, "sqlite").start();
    let address = node.ready();
    put(address, "a", "before");
    for _ in 0..3 {
        let ended = launch_on(&dir, "sqlite").start().end().with(75);
        let pid = node.pid().to_string();
        assert!(ended.log.contains(&pid), "{ended:?}");
    }
    put(address, "a", "after");
    assert_eq!(value(address, "a").as_deref(), Some("after"));
    node.stop().with(0);
}

/// A refused start leaves the files that it opened in a usable state.
#[test(slow)]
fn a_start_that_is_refused_can_be_repeated() {
    let dir = used_dir("sqlite", &["a", "b"]);
    let saved: PathBuf = dir.join("saved");
    rename(dir.join(LOG), &saved).unwrap();
    let other = used_dir("sqlite", &[]);
    copy(other.join(LOG), dir.join(LOG)).unwrap();
    let first = assert_inconsistent(&dir, "sqlite", &[]);
    assert_eq!(assert_inconsistent(&dir, "sqlite", &[]), first);
    rename(saved, dir.join(LOG)).unwrap();
    assert!(write_keys(&dir, "sqlite", &["c"]) > first[0]);
}

#[test]
fn the_transaction_of_a_killed_program_is_rolled_back_before_the_node_serves() {
    let dir = used_dir("sqlite", &["a", "b"]);
    let database = dir.join("state-machine.db");
    killed_in_transaction(&database);
    let mut node = launch_on(&dir, "sqlite").start();
    let address = node.ready();
    assert_eq!(value(address, "a").as_deref(), Some("a value"));
    assert_eq!(value(address, "half%201"), None);
    node.stop().with(0);
}

/// A trigger would change what was acknowledged; an index only costs time. Either
/// is named with the command that removes it.
#[test(slow)]
fn a_state_machine_with_an_added_index_or_trigger_is_refused_until_they_are_dropped() {
    let dir = used_dir("sqlite", &["a"]);
    let database = dir.join("state-machine.db");
    let connection = rusqlite::Connection::open(&database).unwrap();
    let added = "CREATE INDEX by_value ON state_machine_kv(value); ANALYZE;\
         CREATE TRIGGER t AFTER INSERT ON state_machine_kv \
         BEGIN UPDATE state_machine_kv SET value = 'other'; END;";
    connection.execute_batch(added).unwrap();
    drop(connection);
    let remove = r#"'DROP INDEX "by_value"; DROP TRIGGER "t"'"#;
    let command = format!("remove it: sqlite3 {} {remove}", database.display());
    assert_refused(&dir, launch_on(&dir, "sqlite"), 65, &[&command]);
    for statement in remove.trim_matches('\'').split("; ") {
        read::query(&database, statement);
    }
    assert!(write_keys(&dir, "sqlite", &["b"]) > 2);
}

/// The documented exit codes say who can fix the problem. They hold for each file that a start
/// reads.
#[test(slow)]
fn a_start_exits_with_77_for_an_unreadable_file_and_with_65_for_a_truncated_file() {
    /// A user id that this machine does not know.
    const USER: u32 = 54321;
    let id = USER.to_string();
    for (backend, database) in one_of(BACKENDS) {
        for name in [database, LOG] {
            let dir = used_dir(backend, &["a", "b"]);
            let path = dir.join(name);
            let named = path.display().to_string();
            let mode = |mode| std::fs::set_permissions(&path, PermissionsExt::from_mode(mode));
            let mut launch = launch_on(&dir, backend);
            if nix::unistd::geteuid().is_root() {
                // Run as another user, because permissions do not restrict root.
                let all = listing(&dir).into_iter().map(|name| dir.join(name));
                for path in all.chain([dir.to_path_buf()]) {
                    chown(path, Some(USER), Some(USER)).unwrap();
                }
                launch = launch.wrapped_in(&[
                    "setpriv",
                    "--reuid",
                    &id,
                    "--regid",
                    &id,
                    "--clear-groups",
                ]);
            }
            mode(0).unwrap();
            let ended = launch.start().end().with(77);
            assert!(ended.log.contains(&named), "{ended:?}");
            mode(0o600).unwrap();
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.set_len(file.metadata().unwrap().len() / 2).unwrap();
            assert_refused(&dir, launch_on(&dir, backend), 65, &[&named]);
        }
    }
}

#[test]
fn a_directory_whose_owner_the_container_does_not_know_is_refused_and_left_empty() {
    if !is_root("user namespaces") {
        return;
    }
    let dir = scratch();
    chown(&*dir, Some(5_000), Some(5_000)).unwrap();
    std::fs::set_permissions(&*dir, PermissionsExt::from_mode(0o777)).unwrap();
    let container = ["unshare", "--user", "--map-root-user"];
    // The container's root cannot pass through another user's home directory, where the clone may be.
    let programs = Path::new(node_program()).parent().unwrap();
    let launch = bare_node_of(Path::new("./aspen-node"))
        .cwd(programs)
        .arguments(["--data-dir".as_ref(), dir.as_os_str()])
        .arguments(["--http-addr", "127.0.0.1:0"])
        .wrapped_in(&container);
    assert_refused(&dir, launch, 77, &["user namespace"]);
}
