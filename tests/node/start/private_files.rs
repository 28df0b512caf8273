//! A start closes the files with data or secrets to other users, whoever made them.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use common::client::{eventually, put};
use common::disk::is_root;
use common::fixture::{self, scratch};
use common::listing;
use common::node::node_on;
use nix::sys::signal::Signal;

use super::permissions::{as_user, give_to_user};

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn open_to_all(path: &Path) {
    set_permissions(path, Permissions::from_mode(0o644)).unwrap();
}

fn write_for_all(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    open_to_all(path);
}

#[test]
fn a_database_that_everybody_could_read_and_its_old_copies_become_private() {
    let dir = fixture::one("golden", "ordinary-sqlite-unclean").unpack();
    node_on(&dir).start().ready_then_stop();
    for name in listing(&dir) {
        open_to_all(&dir.join(name));
    }
    std::fs::create_dir(dir.join("old")).unwrap();
    let copies = ["state-machine.db.backup-1", "old/state-machine.redb"];
    for name in copies.iter().chain(&["notes.txt"]) {
        write_for_all(&dir.join(name), "text");
    }
    let mut node = node_on(&dir).start();
    node.ready();
    let own = [
        "state-machine.db",
        "state-machine.db-wal",
        "state-machine.db-shm",
        "raft-log.redb",
    ];
    for name in own.iter().chain(&copies) {
        assert_eq!(mode(&dir.join(name)), 0o600, "{name}");
    }
    assert_eq!(mode(&dir.join("notes.txt")), 0o644);
}

#[test]
fn a_copy_that_root_has_left_open_is_hidden_by_closing_the_directory() {
    if !is_root("a file of another user") {
        return;
    }
    let root = scratch();
    let dir = root.join("data");
    std::fs::create_dir(&dir).unwrap();
    give_to_user(&root);
    let mut node = as_user(node_on(&dir)).start();
    put(node.ready(), "key", "secret");
    node.stop().with(0);
    assert_eq!(mode(&dir), 0o755);
    write_for_all(&dir.join("state-machine.redb.backup-1"), "secret");
    as_user(node_on(&dir)).start().ready_then_stop();
    assert_eq!(mode(&dir), 0o750);
}

#[test]
fn a_start_and_a_reload_close_the_files_that_hold_secrets() {
    let dir = scratch();
    let [config, token, log] = ["config.toml", "token", "node.log"].map(|name| dir.join(name));
    let settings = format!("log.file = {log:?}\nhttp.token_file = {token:?}\n");
    write_for_all(&config, &settings);
    write_for_all(&token, "a-token-that-is-long-enough-to-pass");
    write_for_all(&log, "");
    let mut node = node_on(&dir.join("data")).config(&config).start();
    node.ready();
    assert_eq!(
        [&config, &token, &log].map(|it| mode(it)),
        [0o644, 0o640, 0o640]
    );

    let admin = "http.admin_token = \"another-token-that-is-long-enough\"\n";
    write_for_all(&config, &(settings + admin));
    node.signal(Signal::SIGHUP);
    eventually("the configuration is closed", || mode(&config) == 0o640);
}

#[test]
fn a_start_by_root_that_is_refused_leaves_the_token_file_of_the_service_readable() {
    if !is_root("a node of another user") {
        return;
    }
    let root = scratch();
    let (dir, token) = (root.join("data"), root.join("token"));
    std::fs::create_dir(&dir).unwrap();
    give_to_user(&root);
    write_for_all(&token, "a-token-that-is-long-enough-to-pass");
    let launch = || node_on(&dir).env("ASPEN_HTTP__TOKEN_FILE", &token);
    let mut service = as_user(launch()).start();
    service.ready();
    assert_ne!(launch().start().end().code(), Some(0));
    assert_eq!(mode(&token), 0o644);
}
