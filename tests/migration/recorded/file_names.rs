//! Files that the legacy program left under other names, or in other places.

use common::client::{put, value};
use common::node::bare_node;
use common::recorded::Installation;
use common::{listing, read};

use super::{MODES, assert_serves, edit, lines_to_copy, refusal, rows};

/// Copies a file of the recording `from` into `installation`.
fn borrow(installation: &Installation, from: &str, name: &str) {
    let (from, to) = (Installation::unpack(from), installation.data(1));
    installation.shell(&format!(
        "cp {}/{name} {}",
        from.data(1).display(),
        to.display()
    ));
}

/// The command of a one-line refusal that follows `words`.
fn command_after<'a>(message: &'a str, words: &str) -> &'a str {
    message.split_once(words).expect(message).1
}

#[test(slow)]
fn sqlite_under_the_name_of_redb_is_renamed_with_the_writes_in_its_write_ahead_log() {
    for (mode, is_beside_empty) in [("offline", false), ("live", true)] {
        let installation = Installation::unpack("sqlite");
        edit::sqlite_into_redb_name(&installation);
        installation.shell("cd data/node-1; mv raft-log.db raft-log.redb");
        if is_beside_empty {
            borrow(&installation, "after-the-guide", "*.db*");
        }
        let on_redb = || installation.node(1).env("ASPEN_STORAGE_BACKEND", "redb");
        assert!(refusal(&installation, 1, on_redb, 78).contains("holds SQLite"));
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        assert_serves(launch, installation.expected());
        let names = listing(&installation.data(1));
        assert!(
            !names.iter().any(|it| it.starts_with("state-machine.redb")),
            "{names:?}"
        );
    }
}

#[test(slow)]
fn of_two_databases_the_operator_chooses_one() {
    let installation = Installation::unpack("sqlite");
    edit::sqlite_into_redb_name(&installation);
    borrow(&installation, "cluster-sqlite", "state-machine.db*");
    let message = refusal(&installation, 1, || installation.node(1), 65);
    installation.shell(command_after(&message, "To go on with the first: "));
    assert_serves(|| installation.node(1), installation.expected());
}

/// The legacy node ran on redb, and later on SQLite.
#[test(slow)]
fn of_two_logs_the_one_of_the_chosen_state_machine_is_taken() {
    for (choice, recording) in [
        ("To go on with SQLite: ", "sqlite"),
        ("To migrate redb again: ", "young"),
    ] {
        for mode in MODES {
            let installation = Installation::unpack("sqlite");
            borrow(&installation, "young", "*.redb");
            let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
            installation.shell(command_after(
                &refusal(&installation, 1, launch, 65),
                choice,
            ));
            assert_serves(launch, Installation::unpack(recording).expected());
        }
    }
}

#[test(slow)]
fn a_committed_entry_that_only_the_log_of_the_sqlite_backend_has_is_applied() {
    let installation = Installation::unpack("sqlite");
    let log = installation.data(1).join("raft-log.db");
    edit::put_entry(&log, 5352, &edit::set([1, 1, 5352], "logged", "1"));
    // This log has the same positions, and ends before that entry.
    std::fs::copy(
        Installation::unpack("sqlite").data(1).join("raft-log.db"),
        log.with_extension("redb"),
    )
    .unwrap();
    let mut expected = installation.expected();
    expected.insert("logged".into(), "1".into());
    assert_serves(|| installation.node(1), expected);
    assert!(log.with_extension("redb.set-aside").exists());
}

#[test(slow)]
fn a_log_of_aspen_is_never_replaced_by_a_legacy_one() {
    let installation = Installation::unpack("sqlite");
    let mut node = installation.node(1).start();
    put(node.ready(), "later", "kept");
    node.stop().with(0);
    borrow(&installation, "sqlite", "raft-log.db");
    let legacy = installation.data(1).join("raft-log.db");
    let before = read::sha256(&legacy);
    let mut node = installation.node(1).start();
    assert_eq!(value(node.ready(), "later").as_deref(), Some("kept"));
    assert_eq!(read::sha256(&legacy), before);
}

#[test(slow)]
fn files_in_other_places_are_never_taken_for_an_empty_store() {
    for (name, state, log, [of_state, of_log]) in [
        (
            "young",
            "state-machine.redb",
            "raft-log.redb",
            ["ASPEN_REDB_SM_PATH", "ASPEN_REDB_LOG_PATH"],
        ),
        (
            "sqlite",
            "state-machine.db",
            "raft-log.db",
            ["ASPEN_SQLITE_SM_PATH", "ASPEN_SQLITE_LOG_PATH"],
        ),
    ] {
        for moved in [&[state, log][..], &[state], &[log]] {
            let installation = Installation::unpack(name);
            installation.shell("mkdir big");
            for file in moved {
                installation.shell(&format!("mv data/node-1/{file}* big"));
            }
            refusal(&installation, 1, || installation.node(1), 65);
            let launch = || {
                let node = installation.node(1).env(of_state, format!("big/{state}"));
                node.env(of_log, format!("big/{log}"))
            };
            let message = refusal(&installation, 1, launch, 78);
            installation.shell(&lines_to_copy(&message).join("\n"));
            let mut node = launch().start();
            assert_eq!(rows(node.ready()), installation.expected(), "{moved:?}");
        }
    }
}

#[test(slow)]
fn a_log_that_is_lost_can_be_given_up() {
    let installation = Installation::unpack("restarted");
    installation.shell("rm data/node-1/raft-log.redb");
    let message = refusal(&installation, 1, || installation.node(1), 65);
    installation.shell(command_after(&message, "go on without it: "));
    assert_serves(|| installation.node(1), installation.expected());
}

#[test(slow)]
fn a_legacy_node_in_memory_starts_in_memory_and_on_disk_only_on_purpose() {
    for backend in ["inmemory", "sqlite"] {
        let installation = Installation::unpack("young");
        installation.shell("cd data/node-1; rm state-machine.redb raft-log.redb");
        let launch = || installation.node(1).env("ASPEN_STORAGE_BACKEND", backend);
        if backend == "sqlite" {
            assert!(refusal(&installation, 1, launch, 65).contains("in memory"));
            installation.shell("touch data/node-1/start-empty");
        }
        launch().start().ready_then_stop();
    }
}

#[test(slow)]
fn data_at_the_legacy_default_is_found_when_systemd_names_another_directory() {
    const MEMBERS: &str =
        r#"{ 1 = { peer = "a:1", http = "a:2" }, 2 = { peer = "b:1", http = "b:2" } }"#;
    for variables in [
        &[][..],
        &[("ASPEN_NODE_ID", "2")],
        &[
            ("ASPEN_NODE_ID", "2"),
            ("ASPEN_CLUSTER__INITIAL_MEMBERS", MEMBERS),
        ],
    ] {
        let installation = Installation::unpack("cluster-sqlite");
        installation.shell("mkdir -p state/aspen; rm -r data/node-1 data/node-3");
        let launch = || {
            let node = bare_node()
                .cwd(&installation.dir)
                .env("ASPEN_HTTP_ADDR", "127.0.0.1:0");
            let node = node.env("STATE_DIRECTORY", installation.dir.join("state/aspen"));
            let node = node.env("ASPEN_CLUSTER__PEER_LISTEN", "127.0.0.1:0");
            variables
                .iter()
                .fold(node, |node, (name, value)| node.env(name, value))
        };
        let message = refusal(&installation, 2, launch, 65);
        installation.shell(command_after(&message, "while no node uses it: "));
        assert_eq!(listing(&installation.data(2)), ["state-machine.db-shm"]);
    }
}
