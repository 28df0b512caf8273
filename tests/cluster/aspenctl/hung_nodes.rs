//! `aspenctl` with nodes that accept connections and answer nothing, and with slow ones.

use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Output};
use std::sync::mpsc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use common::client::{eventually, put};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::listing;
use common::paths::ctl_program;

use super::elections::{http_response, read_request};
use super::{ctl, printed, ready_cluster, run_with_input, text};

/// Runs `aspenctl`. The limit only turns a hang into a failure.
fn bounded(arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new("timeout");
    run_with_input(command.args(["60", ctl_program()]).args(arguments), input)
}

fn endpoint(cluster: &Cluster, id: u64) -> String {
    format!("--endpoint=http://{}", cluster.address(id))
}

/// A socket at which the kernel accepts connections, as it does for a stopped process.
fn silent_node() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoint=http://{}", listener.local_addr().unwrap());
    (listener, endpoint)
}

/// Regression: sending had no timeout, so a value that exceeded the socket's buffers hung for ever.
#[test(slow)]
fn a_large_value_is_written_although_the_first_endpoint_is_stopped() {
    let cluster = ready_cluster();
    let stopped = cluster.followers()[0];
    let [first, second] = [stopped, cluster.leader()].map(|id| endpoint(&cluster, id));
    cluster.pause(stopped);
    let value = "v".repeat(8 << 20);
    printed(&bounded(&[&first, &second, "put", "key", "-"], &value), 0);
    let alone = bounded(&[&first, "--timeout=1", "put", "key", "-"], &value);
    assert_eq!(printed(&alone, 69), "");
    assert!(text(&alone).contains("may still take effect"), "{alone:?}");
}

/// Regression: every page and every batch waited for the silent node again.
#[test(slow)]
fn a_command_stays_with_the_node_that_answers() {
    let cluster = Cluster::all(&["sqlite"]);
    let (silent, first) = silent_node();
    let second = endpoint(&cluster, 1);
    let line = |n: u32| format!("{{\"key\":\"{n:05}\",\"value\":\"\"}}\n");
    let lines: String = (0..20_000).map(line).collect();
    printed(&bounded(&[&first, &second, "import", "-"], &lines), 0);
    let exported = bounded(&[&first, &second, "export", "-"], "");
    assert_eq!(printed(&exported, 0), lines);
    silent.set_nonblocking(true).unwrap();
    let connections = silent.incoming().map_while(Result::ok).count();
    assert!(connections < 20, "{connections} for 40 requests");
}

/// Regression: these commands waited an hour for a node that had stopped.
#[test(slow)]
fn commands_that_may_take_long_end_if_their_node_is_silent() {
    let (_silent, endpoint) = silent_node();
    let dir = scratch();
    let backup = ["backup", dir.to_str().unwrap()];
    for command in [&backup[..], &["snapshot"], &["status"]] {
        let output = bounded(&[&[&*endpoint], command].concat(), "");
        assert_eq!(printed(&output, 69), "");
    }
    assert_eq!(listing(&dir), [""; 0]);
}

#[test(slow)]
fn a_long_operation_may_go_on_while_its_node_answers_probes() {
    let (listener, endpoint) = silent_node();
    std::thread::spawn(move || {
        let mut clients = listener.incoming().map(Result::unwrap);
        let mut operation = clients.next().unwrap();
        assert_eq!(read_request(&operation), "/admin/snapshot");
        let response = http_response("200 OK", &json!({ "term": 7 }));
        // A client that ignores the responses to its probes gives up before the third one.
        for mut probe in clients.take(3) {
            assert_eq!(read_request(&probe), "/livez");
            probe.write_all(response.as_bytes()).unwrap();
        }
        operation.write_all(response.as_bytes()).unwrap();
    });
    let report = printed(&bounded(&[&endpoint, "snapshot"], ""), 0);
    assert!(report.ends_with(" 7\n"), "{report}");
}

/// Starts a backup into `dir` that never gets its data. Returns once it has asked for them.
fn stuck_backup(dir: &Path) -> Child {
    let (listener, endpoint) = silent_node();
    let (asked, has_asked) = mpsc::channel();
    std::thread::spawn(move || {
        let mut held = Vec::new();
        for mut client in listener.incoming().map(Result::unwrap) {
            if read_request(&client) == "/admin/backup" {
                held.push(client);
                asked.send(()).unwrap();
            } else {
                let _ = client.write_all(http_response("200 OK", &json!({})).as_bytes());
            }
        }
    });
    let mut command = Command::new(ctl_program());
    let child = command.args([&*endpoint, "backup"]).arg(dir).spawn();
    has_asked.recv().unwrap();
    child.unwrap()
}

#[test(slow)]
fn an_interrupted_backup_leaves_no_file_and_the_next_one_removes_that_of_a_killed_one() {
    let dir = scratch();
    for (signal, left) in [(Signal::SIGTERM, 0), (Signal::SIGKILL, 1)] {
        let mut backup = stuck_backup(&dir);
        eventually("a temporary file", || listing(&dir).len() == 1);
        kill(Pid::from_raw(backup.id().try_into().unwrap()), signal).unwrap();
        assert_eq!(backup.wait().unwrap().signal(), Some(signal as i32));
        assert_eq!(listing(&dir).len(), left, "{signal}");
    }
    let cluster = Cluster::all(&["sqlite"]);
    put(cluster.address(1), "key", "value");
    let backup = ["backup", dir.to_str().unwrap()];
    printed(&ctl(&cluster, &[1], &backup, ""), 0);
    let left = listing(&dir);
    assert!(left.len() == 1 && left[0].ends_with(".db"), "{left:?}");
}
