//! A node records its cluster outside its data directory, and serves no other data in its place.

use std::fs::{create_dir, remove_dir_all, rename, write};
use std::path::{Path, PathBuf};
use std::process::Command;

use common::client::{put, value};
use common::disk::{BindMount, Disk, is_root};
use common::fixture::{Scratch, quick_scratch};
use common::node::{Launch, bare_node, get, node_on};
use common::{ctl_ok, listing};
use nix::sys::signal::Signal;

use super::missing_data::{refusal, shell};

/// A configuration file, and beside it the data directory, which stands for a mount point.
struct Machine {
    root: Scratch,
    data: PathBuf,
}

impl Machine {
    fn new() -> Self {
        let root = quick_scratch();
        write(root.join("config.toml"), "").unwrap();
        let data = root.join("data");
        Self { root, data }
    }

    fn launch(&self) -> Launch {
        node_on(&self.data).config(&self.root.join("config.toml"))
    }

    /// Moves the data directory to `away`, and the directory `back` into its place.
    fn swap(&self, away: &str, back: Option<&str>) {
        rename(&self.data, self.root.join(away)).unwrap();
        match back {
            Some(back) => rename(self.root.join(back), &self.data).unwrap(),
            None => create_dir(&self.data).unwrap(),
        }
    }

    fn start_empty(&self) {
        write(self.data.join("start-empty"), "").unwrap();
    }

    fn records(&self) -> Vec<String> {
        let mut names = Vec::from_iter(listing(&self.root));
        names.retain(|name| name.starts_with("cluster-id-") && !name.contains('.'));
        names
    }
}

/// Writes the key, and kills the node at once.
fn store(launch: Launch, text: &str) {
    let mut node = launch.start();
    put(node.ready(), "key", text);
    node.signal(Signal::SIGKILL);
    node.end().killed();
}

fn stored(launch: Launch) -> Option<String> {
    let mut node = launch.start();
    let found = value(node.ready(), "key");
    node.stop().with(0);
    found
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

/// Runs the command with which `message` ends.
fn follow(message: &str) {
    shell(Path::new("/"), message.rsplit_once("run: ").unwrap().1);
}

#[test]
fn a_node_that_has_taken_a_write_does_not_start_without_its_disk() {
    for backend in ["sqlite", "redb", "memory"] {
        let machine = Machine::new();
        let launch = || machine.launch().env("ASPEN_STORAGE_BACKEND", backend);
        store(launch(), "kept");
        machine.swap("disk", None);
        assert_eq!(launch().dry_run().code, 65);
        for _ in 0..2 {
            assert!(refusal(launch()).contains("is mounted"));
        }
        machine.swap("mount-point", Some("disk"));
        assert_eq!(stored(launch()).unwrap(), "kept");
    }
}

#[test]
fn without_a_configuration_file_the_record_is_kept_wherever_the_node_may_write() {
    for variable in [
        "HOME",
        "XDG_STATE_HOME",
        "STATE_DIRECTORY",
        "LOGS_DIRECTORY",
    ] {
        let machine = Machine::new();
        let place = quick_scratch();
        let launch = || {
            let launch = node_on(&machine.data).env("ASPEN_CONFIG", "/dev/null");
            launch
                .env("CONFIGURATION_DIRECTORY", "/proc")
                .env(variable, &*place)
        };
        store(launch(), "kept");
        machine.swap("disk", None);
        assert!(refusal(launch()).contains("is mounted"), "{variable}");
    }
}

#[test]
fn a_trial_in_the_default_directory_leaves_no_record_and_begins_again_when_that_is_deleted() {
    let clone = quick_scratch();
    let home = quick_scratch();
    let launch = || {
        let launch = bare_node()
            .arguments(["--http-addr", "127.0.0.1:0"])
            .cwd(&clone);
        launch.env("HOME", &*home).env("ASPEN_CONFIG", "/dev/null")
    };
    store(launch(), "discarded");
    remove_dir_all(clone.join("data")).unwrap();
    assert_eq!(stored(launch()), None);
    assert!(listing(&home).is_empty());
}

#[test]
fn another_store_under_the_mount_point_is_refused_until_the_operator_chooses_it() {
    let machine = Machine::new();
    store(node_on(&machine.data), "stray");
    machine.swap("mount-point", None);
    store(machine.launch(), "kept");
    machine.swap("disk", Some("mount-point"));
    let message = refusal(machine.launch());
    assert!(message.contains("last ran cluster"), "{message}");
    follow(&message);
    assert_eq!(stored(machine.launch()).unwrap(), "stray");
}

#[test]
fn a_store_that_was_begun_on_the_mount_point_is_refused_once_the_disk_has_been_back() {
    let machine = Machine::new();
    store(machine.launch(), "kept");
    machine.swap("disk", None);
    machine.start_empty();
    assert_eq!(stored(machine.launch()), None);
    machine.swap("mount-point", Some("disk"));
    assert_eq!(stored(machine.launch()).unwrap(), "kept");
    machine.swap("disk", Some("mount-point"));
    refusal(machine.launch());
}

#[test(slow)]
fn the_copy_that_a_move_to_another_disk_has_left_under_the_mount_point_is_refused() {
    if !is_root("a mounted disk") {
        return;
    }
    let machine = Machine::new();
    let disk = Disk::tmpfs(256 << 20);
    store(machine.launch(), "old");
    copy(&machine.data, disk.path());
    let mounted = disk.bind("data", &machine.data);
    store(machine.launch(), "new");
    drop(mounted);
    // With this code, systemd tries again.
    let refused = machine.launch().start().end().with(75).log;
    assert!(refused.contains("not mounted"), "{refused}");
    let _mounted = disk.bind("data", &machine.data);
    assert_eq!(stored(machine.launch()).unwrap(), "new");
}

#[test(slow)]
fn the_copy_under_a_missing_bind_mount_of_the_same_disk_is_refused() {
    if !is_root("a bind mount") {
        return;
    }
    let machine = Machine::new();
    let moved = machine.root.join("moved");
    store(machine.launch(), "old");
    copy(&machine.data, &moved);
    let mounted = BindMount::new(&moved, &machine.data);
    store(machine.launch(), "new");
    drop(mounted);
    let refused = machine.launch().start().end().with(75).log;
    assert!(refused.contains("not mounted"), "{refused}");
    // The data itself may take the mount's place, and a sandbox's own mount may come and go.
    machine.swap("outdated", Some("moved"));
    let sandbox = BindMount::new(&machine.data, &machine.data);
    assert_eq!(stored(machine.launch()).unwrap(), "new");
    drop(sandbox);
    machine.swap("moved", Some("outdated"));
    assert_eq!(stored(machine.launch()).unwrap(), "old");
}

#[test(slow)]
fn a_restore_and_a_new_cluster_change_the_record() {
    let machine = Machine::new();
    let backup = machine.root.join("backup.db").display().to_string();
    let mut node = machine.launch().start();
    let address = node.ready();
    put(address, "key", "kept");
    ctl_ok(&[&format!("--endpoint=http://{address}"), "backup", &backup]);
    node.stop().with(0);
    machine.swap("lost", None);
    let data = format!("--data-dir={}", machine.data.display());
    for command in [
        &["restore", "--from", &backup, "--node-id=1"][..],
        &["new-cluster", "--yes"],
    ] {
        ctl_ok(&[command, &[&data]].concat());
        for _ in 0..2 {
            assert_eq!(stored(machine.launch()).unwrap(), "kept");
        }
    }
}

#[test]
fn the_record_follows_data_that_moves_and_ignores_a_node_that_shares_the_file() {
    let machine = Machine::new();
    let config = machine.root.join("config.toml");
    let launch = |dir: &str| {
        let dir = machine.root.join(dir);
        let text = format!("http.listen = '127.0.0.1:0'\nnode.data_dir = {dir:?}\n");
        write(&config, text).unwrap();
        bare_node().config(&config).cwd(&machine.root)
    };
    store(launch("first"), "kept");
    assert!(refusal(launch("second")).contains("data is in"));
    remove_dir_all(machine.root.join("second")).unwrap();
    rename(machine.root.join("first"), machine.root.join("second")).unwrap();
    assert_eq!(stored(launch("second")).unwrap(), "kept");
    assert_eq!(machine.records().len(), 1);

    store(machine.launch(), "of the other node");
    assert_eq!(stored(launch("second")).unwrap(), "kept");

    copy(&machine.root.join("second"), &machine.root.join("third"));
    store(launch("third"), "newer");
    let message = refusal(launch("second"));
    assert!(message.contains("third again"), "{message}");
    assert_eq!(stored(launch("third")).unwrap(), "newer");
    follow(&refusal(launch("second")));
    assert_eq!(stored(launch("second")).unwrap(), "kept");
}

#[test]
fn a_single_node_may_be_put_back_and_a_drill_on_a_copy_does_not_stop_it() {
    let machine = Machine::new();
    store(machine.launch(), "old");
    copy(&machine.data, &machine.root.join("snapshot"));
    copy(&machine.data, &machine.root.join("drill"));
    store(machine.launch(), "new");
    machine.swap("discarded", Some("snapshot"));
    for _ in 0..3 {
        let drill = node_on(&machine.root.join("drill"));
        store(drill.config(&machine.root.join("config.toml")), "drill");
    }
    assert_eq!(stored(machine.launch()).unwrap(), "old");
}

#[test]
fn throwaway_data_is_not_recorded_beside_the_configuration() {
    let project = common::fixture::scratch();
    let config = project.join("config.toml");
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    for dir in [Path::new("data"), &in_memory.path().join("data")] {
        let text = format!("http.listen = '127.0.0.1:0'\nnode.data_dir = {dir:?}\n");
        write(&config, text).unwrap();
        let launch = || bare_node().config(&config).cwd(&project);
        store(launch(), "discarded");
        remove_dir_all(project.join(dir)).unwrap();
        assert_eq!(stored(launch()), None);
        remove_dir_all(project.join(dir)).unwrap();
        assert_eq!(listing(&project), ["config.toml"]);
    }
}

#[test(slow)]
fn containers_that_share_a_place_and_a_path_have_a_record_each() {
    if !is_root("mount namespaces") {
        return;
    }
    let machine = Machine::new();
    create_dir(&machine.data).unwrap();
    let launch = |volume: &str| {
        let volume = machine.root.join(volume);
        std::fs::create_dir_all(&volume).unwrap();
        let script = format!("mount --bind {volume:?} {:?} && exec \"$@\"", machine.data);
        machine
            .launch()
            .wrapped_in(&["unshare", "-m", "sh", "-c", &script, "-"])
    };
    let mut first = launch("a").start();
    put(first.ready(), "key", "a");
    store(launch("b"), "b");
    refusal(launch("not-mounted"));
    first.stop().with(0);
    for volume in ["b", "a", "b"] {
        assert_eq!(stored(launch(volume)).unwrap(), volume);
    }
}

#[test]
fn a_corrupt_record_still_refuses_an_empty_start_and_is_written_again() {
    let machine = Machine::new();
    store(machine.launch(), "kept");
    let record = machine.root.join(&machine.records()[0]);
    let intact = std::fs::read(&record).unwrap();
    for corrupt in [&b""[..], &intact[..intact.len() / 2], b"\xff\0", b"[]"] {
        write(&record, corrupt).unwrap();
        machine.swap("disk", None);
        assert_eq!(machine.launch().dry_run().code, 65);
        rename(machine.root.join("disk"), &machine.data).unwrap();
    }
    assert_eq!(stored(machine.launch()).unwrap(), "kept");
    assert!(
        std::fs::read_to_string(record)
            .unwrap()
            .contains("cluster_id")
    );
}

#[test]
fn a_joined_member_that_has_lost_its_disk_does_not_call_itself_a_learner() {
    let machine = Machine::new();
    machine.launch().start().ready_then_stop();
    machine.swap("lost", None);
    let joined = machine.launch().env("ASPEN_CLUSTER__JOIN", "true");
    let mut node = joined
        .env("ASPEN_CLUSTER__PEER_LISTEN", "127.0.0.1:0")
        .start();
    let status = get(node.ready(), "/status").json();
    assert_eq!(status["membership"], "joining");
    assert_eq!(status["role"], "follower");
}
