//! `aspenctl backup`: which old backups it removes, and how it handles failures and other files.

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Command, Output};

use common::client::{put, send_request};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::listing;

use super::{ctl, offline, printed, run_with_input, start_ready, text};
use common::paths::ctl_program;

/// A single node, with a probe that checks that it keeps answering during a backup.
fn single_node() -> Cluster {
    Cluster::all(&["sqlite"]).probed()
}

/// Regression: a single node's state machine has no cluster id, and two missing ids counted as
/// equal.
#[test(slow)]
fn a_single_node_removes_its_own_backups_and_none_of_another_single_node() {
    let dir = scratch();
    let backup = ["backup", dir.to_str().unwrap(), "--keep", "1"];
    let [one, other] = [(); 2].map(|()| single_node());
    printed(&ctl(&one, &[1], &backup, ""), 0);
    let first = listing(&dir).remove(0);
    printed(&ctl(&other, &[1], &backup, ""), 0);
    assert_eq!(listing(&dir).len(), 2);
    let report = printed(&ctl(&one, &[1], &backup, ""), 0);
    assert_eq!(report.matches("removed ").count(), 1, "{report}");
    assert!(report.contains(&first), "{report}");
}

/// Regression: the command panicked after it had made the backup.
#[test(slow)]
fn paths_that_are_not_utf_8_are_reported_in_json() {
    let (cluster, dir) = (single_node(), scratch());
    let backups = dir.join(OsStr::from_bytes(b"backups-\xff"));
    std::fs::create_dir(&backups).unwrap();
    // The second report also names the first backup, as removed.
    for paths in [1, 2] {
        let mut command = Command::new(ctl_program());
        command.arg(format!("--endpoint=http://{}", cluster.address(1)));
        command.args(["--json", "backup", "--keep=1"]).arg(&backups);
        let report = printed(&run_with_input(&mut command, ""), 0);
        assert_eq!(report.matches('\u{fffd}').count(), paths, "{report}");
    }
}

/// Regression: a backup with a date in the future was kept in place of newer ones.
#[test(slow)]
fn backups_are_ordered_by_their_content_and_not_by_their_names() {
    let cluster = single_node();
    let dir = scratch();
    let oldest = dir.join("aspen-20991231-000000.db");
    let backup = ["backup", oldest.to_str().unwrap()];
    printed(&ctl(&cluster, &[1], &backup, ""), 0);
    let backup = ["backup", dir.to_str().unwrap(), "--keep", "2"];
    for key in ["one", "two"] {
        assert!(oldest.exists());
        put(cluster.address(1), key, "value");
        printed(&ctl(&cluster, &[1], &backup, ""), 0);
    }
    assert!(!oldest.exists());
    assert_eq!(listing(&dir).len(), 2);
}

/// Regression: after a week of nightly backups of an isolated node, only its stale data was left.
#[test(slow)]
fn a_backup_of_an_isolated_node_is_kept_and_replaces_no_other_backup() {
    let (dir, hook_dir) = (scratch(), scratch());
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[0] = "secret = \"what-all-nodes-of-this-cluster-know\"\n".to_owned();
    let mut cluster = start_ready(cluster);
    put(cluster.address(1), "key", "value");
    cluster.stop(3);
    put(cluster.address(1), "later", "value");
    cluster.settings[0] = "secret = \"what-none-of-the-others-has-ever-heard\"\n".to_owned();
    let cut_off = cluster.start(3);
    let hook = format!("cp {{path}} {}", hook_dir.display());
    let path = dir.to_str().unwrap();
    let backup = ["backup", path, "--keep", "1", "--hook", &hook];
    let report = printed(&ctl(&cluster, &[3, 1], &backup, ""), 0);
    assert!(report.contains(": 2 keys, verified"), "{report}");

    let uncertain = ctl(&cluster, &[3], &backup, "");
    assert_eq!(printed(&uncertain, 75), "");
    let report = text(&uncertain);
    let reason = format!("may lack the cluster's latest writes, since http://{cut_off} ");
    assert!(report.contains(&reason), "{report}");
    assert_eq!(listing(&dir).len(), 2);
    assert_eq!(listing(&hook_dir), listing(&dir));
    let has_backup_metric = |id| {
        let metrics = send_request(cluster.address(id), "GET", "/metrics", None).body;
        metrics.contains("\naspen_last_backup_timestamp_seconds ")
    };
    assert_eq!([1, 3].map(has_backup_metric), [true, false]);
}

/// Regression: the command failed, although another node could have made the backup.
#[test(slow)]
fn a_backup_is_fetched_from_the_next_node_if_the_first_download_is_interrupted() {
    let cluster = single_node();
    let dir = scratch();
    let file = dir.join("backup.db");
    let broken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = broken.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in broken.incoming() {
            let mut client = client.unwrap();
            let mut request = [0; 4096];
            let read = client.read(&mut request).unwrap();
            let (length, body) = match request[..read].starts_with(b"GET /admin/backup ") {
                true => (1 << 20, "the first bytes"),
                false => (2, "{}"),
            };
            let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length";
            write!(client, "{head}: {length}\r\n\r\n{body}").unwrap();
        }
    });
    let mut command = Command::new(ctl_program());
    for address in [address, cluster.address(1)] {
        command.arg(format!("--endpoint=http://{address}"));
    }
    printed(&run_with_input(command.arg("backup").arg(&file), ""), 0);
    printed(&offline(&["verify", file.to_str().unwrap()]), 0);
}

/// Regression: SQLite replayed the stray file into the backup, or reported the backup as corrupt.
#[test(slow)]
fn a_stray_companion_of_a_backup_is_named_with_the_command_that_removes_it() {
    let cluster = single_node();
    let dir = scratch();
    let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let file = path("backup.db");
    let (from, to) = (
        format!("--from={file}"),
        format!("--data-dir={}", path("new")),
    );
    let backup = || ctl(&cluster, &[1], &["backup", &file], "");
    let verify = || offline(&["verify", &file]);
    let restore = || offline(&["restore", &from, &to, "--node-id=1"]);
    let refuses = |run: &dyn Fn() -> Output| {
        for suffix in ["-wal", "-shm", "-journal"] {
            let stray = path(&format!("backup.db{suffix}"));
            std::fs::write(&stray, "of another database").unwrap();
            let refused = run();
            assert_eq!(printed(&refused, 65), "");
            let report = text(&refused);
            assert!(report.contains(&stray), "{report}");
            let (_, command) = report.rsplit_once(": ").unwrap();
            printed(
                &run_with_input(Command::new("sh").args(["-c", command]), ""),
                0,
            );
            assert!(!Path::new(&stray).exists(), "{report}");
        }
    };
    refuses(&backup);
    printed(&backup(), 0);
    refuses(&verify);
    refuses(&restore);
    printed(&restore(), 0);
}

/// Regression: two nightly timers fired in the same second, and one command said to stop the node.
#[cfg(debug_assertions)] // release builds have no crash points
#[test(slow)]
fn two_concurrent_backups_both_succeed_into_a_directory_but_not_into_one_file() {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use std::process::Stdio;
    let cluster = single_node();
    let dir = scratch();
    let file = dir.join("backup.db");
    for (path, code) in [(&*dir, 0), (file.as_path(), 75)] {
        let backup = ["backup", path.to_str().unwrap()];
        let mut first = Command::new(ctl_program());
        first.arg(format!("--endpoint=http://{}", cluster.address(1)));
        // At this crash point the file is complete, but does not have its final name.
        let first = first.args(backup).env("ASPEN_TEST_PAUSE_AT", "3");
        let first = first.stdout(Stdio::piped()).stderr(Stdio::piped());
        let first = first.spawn().unwrap();
        let stat = format!("/proc/{}/stat", first.id());
        loop {
            let stat = std::fs::read_to_string(&stat).unwrap();
            assert!(!stat.contains(") Z "), "it never stood still");
            if stat.contains(") T ") {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let second = ctl(&cluster, &[1], &backup, "");
        let pid = Pid::from_raw(first.id().try_into().unwrap());
        kill(pid, Signal::SIGCONT).unwrap();
        printed(&first.wait_with_output().unwrap(), 0);
        printed(&second, code);
        let report = text(&second);
        let wait = format!("another aspenctl is writing {}", path.display());
        assert_eq!(report.contains(&wait), code == 75, "{report}");
    }
    let left = listing(&dir);
    assert_eq!(left.len(), 3, "{left:?}");
    assert!(left.iter().all(|name| name.ends_with(".db")), "{left:?}");
}

/// Regression: SIGXFSZ would have killed the command and left a partial file.
#[test(slow)]
fn a_backup_that_exceeds_the_file_size_limit_is_an_error() {
    let cluster = single_node();
    let dir = scratch();
    let limited = format!(
        "ulimit -f 16; exec {} --endpoint=http://{} backup {}",
        ctl_program(),
        cluster.address(1),
        dir.join("backup.db").display()
    );
    let output = run_with_input(Command::new("bash").args(["-c", &limited]), "");
    printed(&output, 74);
    assert!(text(&output).contains("backup.db"), "{}", text(&output));
    assert!(listing(&dir).is_empty());
}

#[test(slow)]
fn two_backups_that_end_together_do_not_remove_each_other() {
    let (cluster, dir) = (single_node(), scratch());
    let path = dir.to_str().unwrap();
    // The hook runs between the end of a backup and the removal of others.
    let other = format!(
        "{} --endpoint=http://{} backup {path}",
        ctl_program(),
        cluster.address(1)
    );
    printed(
        &ctl(
            &cluster,
            &[1],
            &["backup", path, "--keep=1", "--hook", &other],
            "",
        ),
        0,
    );
    assert_eq!(listing(&dir).len(), 2);
    printed(&ctl(&cluster, &[1], &["backup", path, "--keep=1"], ""), 0);
    assert_eq!(listing(&dir).len(), 1);
}

#[test(slow)]
fn a_restore_chooses_by_the_last_entry_and_never_between_clusters() {
    let (cluster, dir) = (single_node(), scratch());
    let back_up = |cluster: &Cluster, name: &str| {
        printed(
            &ctl(
                cluster,
                &[1],
                &["backup", dir.join(name).to_str().unwrap()],
                "",
            ),
            0,
        );
    };
    back_up(&cluster, "lagging.db");
    let made_later = "UPDATE state_machine_meta SET value = CAST(json_set(CAST(value AS TEXT), \
        '$.made_at', '2099-01-01T00:00:00Z') AS BLOB) WHERE key = 'backup_contents'";
    common::read::query(&dir.join("lagging.db"), made_later);
    put(cluster.address(1), "key", "value");
    back_up(&cluster, "complete.db");
    let restore = || {
        offline(&[
            "restore",
            "--node-id=1",
            "--from",
            dir.to_str().unwrap(),
            "--data-dir",
            scratch().to_str().unwrap(),
        ])
    };
    assert!(printed(&restore(), 0).contains("complete.db"));

    back_up(&single_node(), "empty.db");
    let refused = restore();
    printed(&refused, 64);
    for choice in ["complete.db: 1 key,", "empty.db: 0 keys"] {
        assert!(text(&refused).contains(choice), "{}", text(&refused));
    }
}

#[test(slow)]
fn backups_on_the_disk_of_the_node_leave_it_room_for_writes() {
    if !common::disk::is_root("a small disk") {
        return;
    }
    let cluster = Cluster::on_disks(&["sqlite"], 128 << 20);
    let address = cluster.address(1);
    (0..20).for_each(|key| _ = put(address, &key.to_string(), &"v".repeat(200_000)));
    printed(&ctl(&cluster, &[1], &["checkpoint"], ""), 0);
    let dir = cluster.disk(1).path().join("backups");
    std::fs::create_dir(&dir).unwrap();
    let nightly = ["backup", dir.to_str().unwrap(), "--keep=7", "--make-room"];
    let reserve: u64 = 12 << 20;
    common::client::eventually("a measurement after the checkpoint", || {
        let metrics = send_request(address, "GET", "/metrics", None).body;
        metrics.contains(&format!("aspen_disk_reserved_bytes {reserve}"))
    });
    cluster.disk(1).leave_free(2 * reserve + (18 << 20));
    for _ in 0..6 {
        printed(&ctl(&cluster, &[1], &nightly, ""), 0);
    }
    let kept = listing(&dir);
    assert!((2..6).contains(&kept.len()), "{kept:?}");

    cluster.disk(1).free_up();
    cluster.disk(1).leave_free(reserve + (3 << 20));
    printed(&ctl(&cluster, &[1], &nightly, ""), 74);
    assert_eq!(listing(&dir), kept);
    put(address, "key", "value");
    printed(
        &ctl(&cluster, &[1], &["backup", scratch().to_str().unwrap()], ""),
        0,
    );
}

#[test(slow)]
fn old_backups_make_room_on_a_disk_of_their_own_but_the_last_intact_one_stays() {
    if !common::disk::is_root("a small disk") {
        return;
    }
    let cluster = single_node();
    let disk = common::disk::Disk::tmpfs(3584 << 10);
    (0..5).for_each(|key| _ = put(cluster.address(1), &key.to_string(), &"v".repeat(200_000)));
    let dir = disk.path().join("backups");
    std::fs::create_dir(&dir).unwrap();
    let nightly = ["backup", dir.to_str().unwrap(), "--keep=7", "--make-room"];
    for night in 0..5 {
        put(cluster.address(1), "night", &night.to_string());
        printed(&ctl(&cluster, &[1], &nightly, ""), 0);
    }
    let kept = listing(&dir);
    assert_eq!(kept.len(), 3, "{kept:?}");

    // Only the oldest one is left intact.
    let night = "SELECT value FROM state_machine_kv WHERE key = 'night'";
    for name in &kept {
        if common::read::query(&dir.join(name), night) != [["2"]] {
            let mut bytes = std::fs::read(dir.join(name)).unwrap();
            let in_value = bytes.windows(64).position(|it| it == [b'v'; 64]).unwrap();
            bytes[in_value + 32] ^= 1;
            std::fs::write(dir.join(name), bytes).unwrap();
        }
    }
    printed(&ctl(&cluster, &[1], &nightly, ""), 74);
    assert_eq!(listing(&dir), kept);
}

#[test]
fn a_backup_whose_hook_fails_counts_as_failed() {
    let (cluster, dir) = (single_node(), scratch());
    let metric = |name: &str| {
        let metrics = send_request(cluster.address(1), "GET", "/metrics", None).body;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.map_or(0, |value| value.trim().parse::<u64>().unwrap())
    };
    for (hook, is_recorded) in [("false", false), ("true", true)] {
        let output = ctl(
            &cluster,
            &[1],
            &["backup", dir.to_str().unwrap(), "--hook", hook],
            "",
        );
        assert_eq!(output.status.success(), is_recorded, "{}", text(&output));
        assert_eq!(metric("aspen_backup_failures_total "), 1);
        assert_eq!(
            metric("aspen_last_backup_timestamp_seconds ") > 0,
            is_recorded
        );
    }
}
