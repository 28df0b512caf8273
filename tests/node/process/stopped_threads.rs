//! One thread of a running node is stopped, as if it waited forever for a disk, a lock or a reader.
//! Only that thread's own work is blocked.
//!
//! During a start, the node exits instead: see `hung_starts.rs`.

use std::thread::spawn;
use std::time::{Duration, Instant};

use common::client::{eventually, healthy, put, send_request, value};
use common::fixture::scratch;
use common::node::{Node, get, node_on};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::json;

/// The threads with a single task. The signal thread is left out, because the test sends a signal.
const THREADS: [&str; 7] = [
    "apply",
    "checkpoint",
    "flush",
    "log",
    "raft-log",
    "raft-log-file",
    "space",
];
/// How long each thread is stopped: twice the time after which a node reports a stall.
const STOPPED: Duration = Duration::from_secs(2);

/// The id of the thread `name`.
fn thread(node: &Node, name: &str) -> Pid {
    let mut found = None;
    eventually(&format!("there is a thread {name}"), || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
        let mut threads = threads.flatten().filter(|thread| {
            let comm = std::fs::read_to_string(thread.path().join("comm"));
            comm.is_ok_and(|comm| comm.trim_end() == name)
        });
        let id = threads.next().map(|thread| thread.file_name());
        found = id.and_then(|id| id.to_str()?.parse().ok());
        found.is_some()
    });
    Pid::from_raw(found.unwrap())
}

#[test(slow)]
fn with_any_one_thread_stopped_the_node_reports_its_status_and_recovers() {
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    node.probe(address);
    put(address, "before", "value");
    for name in THREADS {
        healthy(address);
        // As SIGSTOP would, if it stopped one thread.
        let thread = thread(&node, name);
        ptrace::seize(thread, ptrace::Options::empty()).unwrap();
        ptrace::interrupt(thread).unwrap();
        waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
        let write = spawn(move || {
            let body = json!({ "value": name });
            send_request(address, "PUT", &format!("/api/kv/{name}"), Some(&body)).status
        });
        let since = Instant::now();
        while since.elapsed() < STOPPED {
            for path in [
                "/livez",
                "/health",
                "/status",
                "/metrics",
                "/api/kv/before?consistency=stale",
            ] {
                // The thread stays stopped, so a response that waits for it never comes.
                let status = get(address, path).status;
                assert!([200, 503].contains(&status), "{name}, {path}: {status}");
            }
        }
        ptrace::detach(thread, None).unwrap();
        // If the machine pauses, the write may time out.
        let status = write.join().unwrap();
        assert!([200, 503, 504].contains(&status), "{name}: {status}");
        put(address, name, "afterwards");
        assert_eq!(value(address, name).as_deref(), Some("afterwards"));
    }
    node.stop().with(0);
}
