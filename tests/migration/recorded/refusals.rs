//! What a start refuses before it changes anything, and the node's id.

use std::fs::File;

use common::node::{bare_node, get};
use common::recorded::Installation;
use common::{convert, read};

use super::{MODES, edit, lines_to_copy, refusal};

/// Locks a file as a running legacy node does.
fn open_as_legacy(
    installation: &Installation,
    id: u64,
    name: &str,
) -> Result<File, std::fs::TryLockError> {
    let file = File::open(installation.data(id).join(name)).unwrap();
    file.try_lock().map(|()| file)
}

#[test(slow)]
fn no_program_runs_beside_a_legacy_node_and_none_starts_beside_aspen() {
    let installation = Installation::unpack("sqlite");
    let data = installation.data(1);
    for name in ["metadata.redb", "raft-log.db"] {
        let _legacy = open_as_legacy(&installation, 1, name).unwrap();
        let before = installation.hashes(1);
        let dry_run = installation.node(1).dry_run();
        assert_eq!(dry_run.code, 75, "{dry_run:?}");
        for message in [dry_run.err, installation.node(1).start().end().with(75).log] {
            assert!(message.contains("a legacy node"), "{message}");
        }
        assert_eq!(installation.hashes(1), before);
        let ran = convert(
            &data.join("state-machine.db"),
            &installation.dir.join("copy"),
            &[],
        );
        assert_eq!(ran.code, 75, "{ran:?}");
    }
    let mut node = installation.node(1).start();
    node.ready();
    open_as_legacy(&installation, 1, "metadata.redb").unwrap_err();
}

#[test]
fn a_dry_run_beside_a_legacy_node_finds_what_it_can_and_names_the_rest() {
    let alone = Installation::unpack("restarted");
    let cluster = Installation::unpack("cluster-one-restarted");
    for (installation, id, parts) in [
        (&alone, 1, ["copy its 700 keys", "has lost writes"]),
        (
            &cluster,
            3,
            ["members remove 3", "[cluster.initial_members]"],
        ),
    ] {
        let files = ["metadata.redb", "raft-log.redb", "state-machine.redb"];
        let _legacy = files.map(|name| open_as_legacy(installation, id, name).unwrap());
        let before = common::contents(&installation.data(id));
        let ran = installation.node(id).dry_run();
        assert_eq!(ran.code, 75, "{ran:?}");
        assert!(ran.err.contains("It may keep running"), "{ran:?}");
        assert!(!ran.err.contains("stop it, then try again"), "{ran:?}");
        for part in parts.into_iter().chain(["Not checked: the checksums"]) {
            assert!(
                ran.out.contains(part) || ran.err.contains(part),
                "{part}: {ran:?}"
            );
        }
        assert_eq!(common::contents(&installation.data(id)), before);
    }
}

#[test(slow)]
fn the_id_comes_from_the_data_and_another_one_is_refused() {
    for mode in MODES {
        // Without members, only `metadata.redb` has the id.
        let installation = Installation::unpack("never-formed");
        let of_node_2 = Installation::unpack("cluster");
        installation.shell(&format!(
            "cp {}/metadata.redb data/node-1",
            of_node_2.data(2).display()
        ));
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        assert!(refusal(&installation, 1, launch, 78).contains("node.id = 2"));
        for _ in 0..2 {
            let node = bare_node().env("ASPEN_DATA_DIR", installation.data(1));
            let mut node = node.env("ASPEN_HTTP_ADDR", "127.0.0.1:0").start();
            assert_eq!(get(node.ready(), "/raft-metrics").json()["node_id"], 2);
            node.stop().with(0);
        }
    }
}

#[test(slow)]
fn a_wrong_id_and_a_log_that_does_not_fit_are_refused_together_before_the_migration() {
    for mode in MODES {
        let installation = Installation::unpack("snapshotted");
        let young = Installation::unpack("young");
        installation.shell(&format!(
            "cp {}/raft-log.redb data/node-1; sed -i 's/^node_id = 1/node_id = 7/' node-1.toml",
            young.data(1).display()
        ));
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        let message = refusal(&installation, 1, launch, 65);
        for part in [
            "2 problems",
            "State machine corruption detected",
            "node.id = 1",
        ] {
            assert!(message.contains(part), "{message}");
        }
    }
}

#[test(slow)]
fn one_refusal_has_the_lines_for_an_open_port_for_the_peers_and_for_a_secret() {
    for (stored, peer, http) in [
        ("10.0.0.N:8080", "10.0.0.2:7000", "10.0.0.2:8080"),
        ("http://10.0.0.N:8081", "10.0.0.2:7000", "10.0.0.2:8081"),
        ("node-N", "node-2:7000", "node-2:8080"),
        ("10.0.0.N:22101", "10.0.0.2:22101", "10.0.0.2:8080"),
    ] {
        let installation = Installation::unpack("cluster");
        let members = [1, 2, 3].map(|id| (id, edit::text(&stored.replace('N', &id.to_string()))));
        edit::set_membership(&installation.data(1), &members);
        let launch = || {
            bare_node()
                .cwd(&installation.dir)
                .config("node-1.toml".as_ref())
        };
        installation.shell("sed -i s/127.0.0.1:22001/0.0.0.0:8080/ node-1.toml");
        let message = refusal(&installation, 1, launch, 78);
        assert!(
            message.contains(&format!("2 = {{ peer = \"{peer}\", http = \"{http}\" }}")),
            "{message}"
        );
        let lines = lines_to_copy(&message)
            .join("\n")
            .replace("/etc/aspen/", "");
        installation.shell(&format!(
            "echo '{lines}' >>node-1.toml; echo {} >cluster.secret",
            read::sha256(&installation.config(1))
        ));
        // This machine lacks the suggested addresses.
        let check = launch()
            .env("ASPEN_HTTP__LISTEN", "0.0.0.0:0")
            .env("ASPEN_CLUSTER__PEER_LISTEN", "0.0.0.0:0");
        let checked = check.arguments(["--check-config"]).start().end();
        assert_eq!(checked.code(), Some(0), "{checked:?}");
    }
}

#[test(slow)]
fn a_node_that_would_have_looked_for_peers_forms_no_cluster_alone() {
    let installation = Installation::unpack("never-formed");
    let launch = || installation.node(1).env("ASPEN_PEERS", "2@abc");
    assert!(refusal(&installation, 1, launch, 78).contains("cluster.initial_members"));
    let formed = Installation::unpack("young");
    formed
        .node(1)
        .env("ASPEN_PEERS", "2@abc")
        .start()
        .ready_then_stop();
}

#[test(slow)]
fn later_formats_are_refused_as_an_unsupported_version() {
    fn query(data: &std::path::Path, sql: &str) {
        read::query(&data.join("state-machine.db"), sql);
    }
    /// An Iroh key, and no address.
    fn iroh_members() -> Vec<(u64, Vec<u8>)> {
        vec![(1, [vec![0xa7; 32], edit::numbers(&[0])].concat())]
    }
    let changes: [fn(&std::path::Path); 5] = [
        |data| {
            let keys = [edit::numbers(&[1]), edit::text("key")].concat();
            let delete_multi = edit::request([1, 1, 4_100], 3, &keys);
            edit::put_entry(&data.join("raft-log.db"), 4_100, &delete_multi);
        },
        |data| {
            let members = &edit::membership(&iroh_members())[25..];
            let entry = [
                &edit::numbers(&[1, 1, 4_100]),
                &2_u32.to_le_bytes()[..],
                members,
            ];
            edit::put_entry(&data.join("raft-log.db"), 4_100, &entry.concat());
        },
        |data| {
            let bytes = edit::membership(&iroh_members());
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            query(
                data,
                &format!("REPLACE INTO state_machine_meta VALUES ('last_membership', x'{hex}')"),
            );
        },
        |data| query(data, "CREATE TABLE vault_metadata(name TEXT PRIMARY KEY)"),
        |data| query(data, "CREATE INDEX idx_kv_prefix ON state_machine_kv(key)"),
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let installation = Installation::unpack("sqlite");
        let data = installation.data(1);
        change(&data);
        let mut messages = Vec::from(MODES.map(|mode| {
            let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
            refusal(&installation, 1, launch, 65)
        }));
        if n >= 2 {
            messages.push(convert(&data.join("state-machine.db"), &data.join("copy"), &[]).err);
        }
        for message in messages {
            assert!(message.contains("unsupported version"), "{n}: {message}");
            assert!(
                !message.contains("is corrupt") && !message.contains("DROP"),
                "{message}"
            );
        }
    }
}
