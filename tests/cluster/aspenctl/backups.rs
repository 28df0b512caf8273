//! What a backup takes the place of, and what becomes of it beside others.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use crate::common::client::{ask, put};
use crate::common::cluster::Cluster;
use crate::common::fixture::scratch;
use crate::common::listing;

use super::{PROGRAM, ctl, fed, offline, printed, start_ready, text};

/// A node that answers all the time, whatever is copied.
fn alone() -> Cluster {
    Cluster::all(&["sqlite"]).probed()
}

/// The state machine of such a node holds no id of a cluster, and none was taken for the same as none.
#[test]
fn a_node_that_is_alone_removes_its_own_backups_and_none_of_another_such_node() {
    let dir = scratch();
    let backup = ["backup", dir.to_str().unwrap(), "--keep", "1"];
    let [one, other] = [(); 2].map(|()| alone());
    printed(&ctl(&one, &[1], &backup, ""), 0);
    let first = listing(&dir).remove(0);
    printed(&ctl(&other, &[1], &backup, ""), 0);
    assert_eq!(listing(&dir).len(), 2);
    let told = printed(&ctl(&one, &[1], &backup, ""), 0);
    assert_eq!(told.matches("removed ").count(), 1, "{told}");
    assert!(told.contains(&first), "{told}");
}

/// One name from a wrong clock, and each night's backup was removed the night after.
#[test]
fn a_backup_is_as_new_as_what_it_holds_whatever_its_name_says() {
    let cluster = alone();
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

/// After a week of nightly backups of such a node, nothing was left but its old data.
#[test]
fn a_backup_of_a_node_that_is_cut_off_is_kept_and_takes_the_place_of_no_other() {
    let (dir, away) = (scratch(), scratch());
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[0] = "secret = \"what-all-nodes-of-this-cluster-know\"\n".to_owned();
    let mut cluster = start_ready(cluster);
    put(cluster.address(1), "key", "value");
    cluster.stop(3);
    put(cluster.address(1), "later", "value");
    cluster.settings[0] = "secret = \"what-none-of-the-others-has-ever-heard\"\n".to_owned();
    let cut_off = cluster.start(3);
    let hook = format!("cp {{path}} {}", away.display());
    let path = dir.to_str().unwrap();
    let backup = ["backup", path, "--keep", "1", "--hook", &hook];
    let told = printed(&ctl(&cluster, &[3, 1], &backup, ""), 0);
    assert!(told.contains(": 2 keys, verified"), "{told}");

    let doubtful = ctl(&cluster, &[3], &backup, "");
    assert_eq!(printed(&doubtful, 75), "");
    let told = text(&doubtful);
    let why = format!("may lack the cluster's latest writes, since http://{cut_off} ");
    assert!(told.contains(&why), "{told}");
    assert_eq!(listing(&dir).len(), 2);
    assert_eq!(listing(&away), listing(&dir));
    let is_noted = |id| {
        let metrics = ask(cluster.address(id), "GET", "/metrics", None).body;
        metrics.contains("\naspen_last_backup_timestamp_seconds ")
    };
    assert_eq!([1, 3].map(is_noted), [true, false]);
}

/// The command ended there, though the others could have made one.
#[test]
fn a_backup_that_its_node_breaks_off_is_made_by_the_next_one() {
    let cluster = alone();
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
    let mut command = Command::new(PROGRAM);
    for address in [address, cluster.address(1)] {
        command.arg(format!("--endpoint=http://{address}"));
    }
    printed(&fed(command.arg("backup").arg(&file), ""), 0);
    printed(&offline(&["verify", file.to_str().unwrap()]), 0);
}

/// Whoever read such a backup had that played into it, or was told that it is damaged.
#[test]
fn what_another_database_left_beside_a_backup_is_named_with_the_command_that_removes_it() {
    let cluster = alone();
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
            let left = path(&format!("backup.db{suffix}"));
            std::fs::write(&left, "of another database").unwrap();
            let refused = run();
            assert_eq!(printed(&refused, 65), "");
            let told = text(&refused);
            assert!(told.contains(&left), "{told}");
            let (_, command) = told.rsplit_once(": ").unwrap();
            printed(&fed(Command::new("sh").args(["-c", command]), ""), 0);
            assert!(!Path::new(&left).exists(), "{told}");
        }
    };
    refuses(&backup);
    printed(&backup(), 0);
    refuses(&verify);
    refuses(&restore);
    printed(&restore(), 0);
}

/// Two nightly timers began in the same second, and one was told to stop the node.
#[cfg(debug_assertions)] // release builds have no crash points
#[test]
fn two_at_once_make_a_backup_each_in_a_directory_and_only_one_makes_a_file() {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use std::process::Stdio;
    let cluster = alone();
    let dir = scratch();
    let file = dir.join("backup.db");
    for (path, code) in [(&*dir, 0), (file.as_path(), 75)] {
        let backup = ["backup", path.to_str().unwrap()];
        let mut first = Command::new(PROGRAM);
        first.arg(format!("--endpoint=http://{}", cluster.address(1)));
        // It has all of the file then, and not its name.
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
        let told = text(&second);
        let wait = format!("another aspenctl is writing {}", path.display());
        assert_eq!(told.contains(&wait), code == 75, "{told}");
    }
    let left = listing(&dir);
    assert_eq!(left.len(), 3, "{left:?}");
    assert!(left.iter().all(|name| name.ends_with(".db")), "{left:?}");
}

/// The signal of the limit would have killed it, and left what it had begun.
#[test]
fn a_backup_that_outgrows_the_largest_file_that_may_be_written_is_an_error() {
    let cluster = alone();
    let dir = scratch();
    let limited = format!(
        "ulimit -f 16; exec {PROGRAM} --endpoint=http://{} backup {}",
        cluster.address(1),
        dir.join("backup.db").display()
    );
    let output = fed(Command::new("bash").args(["-c", &limited]), "");
    printed(&output, 74);
    assert!(text(&output).contains("backup.db"), "{}", text(&output));
    assert!(listing(&dir).is_empty());
}
