//! A file is corrupt, edited or unwritable. The dry run, the start and `aspenctl verify` agree, and the
//! command that they print loses nothing.

use std::path::{Path, PathBuf};
use std::process::Command;

use common::client::{eventually, put, value};
use common::cluster::Cluster;
use common::disk::is_root;
use common::paths::ctl_program;
use common::recorded::Installation;
use common::{finished, read};
use nix::sys::signal::Signal;

use super::{assert_serves, edit, refusal};
use crate::node::start::permissions::{as_user, give_to_user};

const ZERO_HEADER: &str = "dd if=/dev/zero bs=100 count=1 conv=notrunc of";

/// The message of `aspenctl verify` for a corrupt file.
fn verify(file: &Path) -> String {
    let ran = finished(
        &Command::new(ctl_program())
            .arg("verify")
            .arg(file)
            .output()
            .unwrap(),
    );
    assert_eq!(ran.code, 65, "{ran:?}");
    ran.err
}

/// The advice that follows the finding.
fn recovery(message: &str) -> &str {
    assert!(!message.contains("restore it from a backup"), "{message}");
    message.split_once("(journalctl -k). ").expect(message).1
}

/// The command at the end of a message.
fn command(message: &str) -> String {
    let start = message.rfind(": mkdir ").or(message.rfind(": aspenctl "));
    common::operator::confirmed(&message[start.expect(message) + 2..])
}

/// Starts the recorded node, writes, and stops it. Returns its rows.
fn run_once(installation: &Installation) -> super::Rows {
    let mut node = installation.node(1).start();
    put(node.ready(), "own", "written by Aspen");
    node.stop().with(0);
    let mut rows = installation.expected();
    rows.insert("own".into(), "written by Aspen".into());
    rows
}

#[test(slow)]
fn a_single_node_gets_every_write_back_by_the_printed_command() {
    for (name, has_run, file) in [
        ("young", false, "state-machine.redb"),
        ("young", false, "raft-log.redb"),
        ("young", true, "state-machine.db"),
        ("young", true, "raft-log.redb"),
        ("log-being-written", false, "raft-log.db"),
    ] {
        let installation = Installation::unpack(name);
        let mut expected = installation.expected();
        if has_run {
            expected = run_once(&installation);
        }
        installation.shell(&format!("{ZERO_HEADER}=data/node-1/{file}"));
        let message = refusal(&installation, 1, || installation.node(1), 65);
        let of_verify = verify(&installation.data(1).join(file));
        assert_eq!(recovery(&message), recovery(&of_verify));
        installation.shell(&command(&message));
        assert_serves(|| installation.node(1), expected);
    }
}

#[test(slow)]
fn a_flipped_bit_in_the_log_of_a_single_node_has_the_same_way_out_everywhere() {
    let installation = Installation::unpack("young");
    let mut node = installation.node(1).start();
    put(
        node.ready(),
        common::corruption::KEY,
        common::corruption::RIGHT,
    );
    node.stop().with(0);
    let log = installation.data(1).join("raft-log.redb");
    common::corruption::flip_bit(&log);
    let message = refusal(&installation, 1, || installation.node(1), 65);
    assert_eq!(recovery(&message), recovery(&verify(&log)));
    installation.shell(&command(&message));
    let mut expected = installation.expected();
    expected.insert(
        common::corruption::KEY.into(),
        common::corruption::RIGHT.into(),
    );
    assert_serves(|| installation.node(1), expected);
}

#[test(slow)]
fn a_member_is_pointed_to_its_log_or_to_the_others() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "key", "kept");
    assert_eq!(value(cluster.address(3), "key").as_deref(), Some("kept"));
    cluster.stop(3);
    let shell = |script: &str| {
        assert!(
            Command::new("sh")
                .args(["-ec", script])
                .status()
                .unwrap()
                .success()
        )
    };

    let state = cluster.data(3).join("state-machine.db");
    shell(&format!("{ZERO_HEADER}={}", state.display()));
    let dry_run = cluster.launch(3, &cluster.members()).dry_run();
    assert_eq!(dry_run.code, 65, "{dry_run:?}");
    assert_eq!(recovery(&dry_run.err), recovery(&verify(&state)));
    shell(&command(&dry_run.err).replacen("aspenctl", ctl_program(), 1));
    assert_eq!(value(cluster.start(3), "key").as_deref(), Some("kept"));

    cluster.stop(3);
    let log = cluster.data(3).join("raft-log.redb");
    shell(&format!("{ZERO_HEADER}={}", log.display()));
    assert!(recovery(&verify(&log)).contains(common::manual::replacing_a_member()));
}

#[test(slow)]
fn an_edit_of_the_last_written_row_is_corruption_for_the_dry_run_as_for_the_start() {
    let installation = Installation::unpack("young");
    run_once(&installation);
    let database = installation.data(1).join("state-machine.db");
    read::query(
        &database,
        "UPDATE state_machine_kv SET value = 'edited' WHERE key = 'own'",
    );
    let dry_run = installation.node(1).dry_run();
    assert!(
        dry_run.code == 0 && dry_run.out.contains("degraded"),
        "{dry_run:?}"
    );
    let ended = installation.node(1).start().ready_then_stop();
    assert!(
        ended.log.contains("do not match their checksum"),
        "{ended:?}"
    );
}

#[test(slow)]
fn whatever_the_node_must_write_it_finds_unwritable_before_it_is_ready() {
    if !is_root("files of another user") {
        return;
    }
    for (name, has_run, path) in [
        ("sqlite", false, "state-machine.db"),
        ("sqlite", false, "state-machine.db-wal"),
        ("sqlite", false, "state-machine.db-shm"),
        ("young", true, "raft-log.redb"),
        ("young", true, "raft-log.journal"),
        ("young", true, "state-machine.db-wal"),
        ("young", true, "."),
    ] {
        let installation = Installation::unpack(name);
        if has_run {
            let mut node = installation.node(1).start();
            let address = node.ready();
            // The log makes its write-ahead log in the background, and uses it from then on.
            eventually("a write reaches the write-ahead log", || {
                put(address, "own", "written by Aspen");
                let wal = std::fs::read(installation.data(1).join("raft-log.journal"));
                let wal = wal.unwrap_or_default();
                wal.windows(16).any(|part| part == b"written by Aspen")
            });
            node.signal(Signal::SIGKILL);
            node.end().killed();
        }
        give_to_user(&installation.dir);
        let launch = || as_user(installation.node(1)).cwd(&installation.dir);
        installation.shell(&format!(
            "cd data/node-1; chown 0 {path}; chmod a+rX,go-w {path}"
        ));
        let message = refusal(&installation, 1, launch, 77);
        assert!(message.contains(path), "{message}");
        if let Some((_, command)) = message.split_once("As root: ") {
            installation.shell(command);
            launch().start().ready_then_stop();
        }
    }
}

/// Zeroes each page of the state machine that has a row with this value. The legacy snapshot has it in quotes.
fn corrupt(dir: &Path, value: &str) -> PathBuf {
    let mut file = dir.join("state-machine.redb");
    if !file.exists() {
        file.set_extension("db");
        let database = rusqlite::Connection::open(&file).unwrap();
        database
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
            .unwrap();
    }
    let mut bytes = std::fs::read(&file).unwrap();
    for page in bytes.chunks_mut(4096) {
        let mut parts = page.windows(value.len() + 1);
        if parts.any(|part| part[0] != b'"' && part.ends_with(value.as_bytes())) {
            page.fill(0);
        }
    }
    std::fs::write(&file, bytes).unwrap();
    file
}

#[test(slow)]
fn a_legacy_node_with_a_purged_log_serves_its_readable_keys_after_the_printed_command() {
    for name in ["restarted", "sqlite"] {
        let installation = Installation::unpack(name);
        let expected = installation.expected();
        let message = verify(&corrupt(&installation.data(1), &expected["app/137/größe"]));
        assert!(
            message.contains("do not start the legacy program"),
            "{message}"
        );
        installation.shell(&command(&message));
        let mut node = installation.node(1).start();
        let kept = super::rows(node.ready());
        node.stop().with(0);
        assert!(
            (expected.len() / 2..expected.len()).contains(&kept.len()),
            "{name}"
        );
        assert!(
            kept.iter().all(|(key, value)| expected[key] == *value),
            "{name}"
        );
        assert_serves(|| installation.node(1), kept);
    }
}

#[test(slow)]
fn no_member_of_a_legacy_cluster_is_salvaged() {
    let installation = Installation::unpack("cluster");
    for id in 1..=3 {
        let log = installation.data(id).join("raft-log.redb");
        edit::put_record(
            &log,
            "raft_meta",
            "last_purged_log_id",
            &edit::numbers(&[1, 1, 100]),
        );
        let message = verify(&corrupt(&installation.data(id), "app/137/"));
        assert!(message.contains("aspenctl members remove"), "{message}");
        installation.shell(&format!(
            "! aspenctl repair --data-dir data/node-{id} --salvage --yes"
        ));
    }
}
