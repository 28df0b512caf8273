//! Asks a node for `/livez` all the time, and fails the test if the node does not answer.
//!
//! It measures no time. A test holds its fault (a frozen disk, a lock, a stopped thread) for as long
//! as it likes, so a response that depends on the fault never comes. How quick the responses are is a
//! figure of the serving benchmark.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::panic::resume_unwind;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{JoinHandle, panicking};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::unistd::Pid;

/// How often it asks.
const INTERVAL: Duration = Duration::from_millis(50);
/// After this long without a connection the node is out of reach.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the process is stopped, while a response is outstanding.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After so many checks the node counts as hung. A pause of the whole machine counts as one.
const POLLS: u32 = 1000;

/// The probe of one process. It runs until it is dropped.
pub struct Probe {
    /// Dropped to end the thread.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Probe {
    pub fn of(pid: Pid, address: SocketAddr) -> Self {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            loop {
                enter_network(pid);
                probe(pid, address);
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        Self {
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.stop = None;
        if let Err(panic) = self.thread.take().unwrap().join()
            && !panicking()
        {
            resume_unwind(panic);
        }
    }
}

/// Asks once. A process that is killed, stopped or out of reach need not answer.
fn probe(pid: Pid, address: SocketAddr) {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) else {
        return;
    };
    let request = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let asked = stream.set_read_timeout(Some(POLL_INTERVAL));
    if asked.and_then(|()| stream.write_all(request)).is_err() {
        return;
    }
    let mut response = [0; 12];
    let mut read = 0;
    for _ in 0..POLLS {
        match stream.read(&mut response[read..]) {
            Ok(0) => return,
            Ok(more) => read += more,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if is_stopped(pid) {
                    return;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return,
        }
        if read == response.len() {
            return assert_eq!(&response, b"HTTP/1.1 200");
        }
    }
    panic!("the node at {address} runs, but does not answer /livez");
}

/// Whether the process is stopped, or gone.
fn is_stopped(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    let state = stat.ok().and_then(|stat| {
        let (_, rest) = stat.rsplit_once(") ")?;
        rest.chars().next()
    });
    matches!(state, None | Some('T' | 't' | 'Z' | 'X'))
}

/// Moves this thread into the network namespace of the process, if that has its own. Faults that a
/// test injects between namespaces then do not delay the probe.
fn enter_network(pid: Pid) {
    let Ok(theirs) = File::open(format!("/proc/{pid}/ns/net")) else {
        return;
    };
    let inode = |about: io::Result<std::fs::Metadata>| about.ok().map(|about| about.ino());
    if inode(theirs.metadata()) != inode(std::fs::metadata("/proc/thread-self/ns/net")) {
        // Without it, the responses take longer.
        let _ = setns(theirs, CloneFlags::CLONE_NEWNET);
    }
}
