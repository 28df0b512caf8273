//! Asks a node for `/livez` all the time, and fails the test if an answer is late. Users are promised
//! one within 500 ms, whatever a disk, a lock or a reader of the log does.
//!
//! Delays that the node does not cause are subtracted: stalls of the machine ([`Stopwatch`]), the
//! time that the event loop or this thread waited for a processor (`/proc/PID/task/TID/schedstat`),
//! and any time in which the process is stopped.
//!
//! A test program ends with a line that reports the highest latency.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{JoinHandle, panicking};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::unistd::Pid;

use super::machine::Stopwatch;
use crate::paths::test_program_name;

/// How often it asks.
const INTERVAL: Duration = Duration::from_millis(50);
/// What users are promised.
const PROMISED: Duration = Duration::from_millis(500);
/// After this long without a connection the node is out of reach.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the process is stopped, while an answer is outstanding.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The probe of one process. It runs until it is dropped.
pub struct Probe {
    /// Dropped to end the thread.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<Latencies>>,
}

/// What a probe has seen.
#[derive(Clone, Copy, Debug, Default)]
struct Latencies {
    answers: u32,
    /// The longest response time, including delays of the machine.
    longest: Duration,
    /// The longest without that.
    by_the_node: Duration,
}

/// What all probes of this program have seen; `None` before the first is done.
static ALL: Mutex<Option<Latencies>> = Mutex::new(None);

impl Probe {
    pub fn of(pid: Pid, address: SocketAddr) -> Self {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            let (mut latencies, mut event_loop) = (Latencies::default(), Vec::new());
            loop {
                enter_network(pid);
                if event_loop.is_empty() {
                    event_loop = event_loop_of(pid);
                }
                let (watch, waited) = (Stopwatch::start(), waited_for_processor(&event_loop));
                // A process that is killed, stopped or unreachable need not answer.
                if is_answered(pid, address) {
                    let took = watch.elapsed();
                    let others = waited_for_processor(&event_loop).saturating_sub(waited);
                    let others = others + watch.stalls();
                    latencies.add(Latencies {
                        answers: 1,
                        longest: took,
                        by_the_node: took.saturating_sub(others),
                    });
                }
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return latencies;
                }
            }
        });
        Self {
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Latencies {
    fn add(&mut self, other: Self) {
        self.answers += other.answers;
        self.longest = self.longest.max(other.longest);
        self.by_the_node = self.by_the_node.max(other.by_the_node);
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.stop = None;
        match self.thread.take().unwrap().join() {
            Ok(latencies) => {
                report_at_exit(latencies);
                assert!(
                    latencies.by_the_node < PROMISED || panicking(),
                    "the node froze, and promises an answer within {PROMISED:?}: {latencies:?}"
                );
            }
            Err(panic) if !panicking() => resume_unwind(panic),
            Err(_) => {}
        }
    }
}

fn report_at_exit(latencies: Latencies) {
    let mut all = ALL.lock().unwrap();
    if all.is_none() {
        // SAFETY: it only registers a function, which neither panics nor needs anything that is gone
        // by then.
        unsafe { nix::libc::atexit(report) };
    }
    all.get_or_insert_default().add(latencies);
}

extern "C" fn report() {
    if let Ok(all) = ALL.try_lock()
        && let Some(latencies) = *all
    {
        let _ = writeln!(
            io::stderr(),
            "/livez in the tests \"{}\": {} answers, the longest after {} ms, {} ms without the \
             machine's own stalls; {} ms are promised",
            test_program_name(),
            latencies.answers,
            latencies.longest.as_millis(),
            latencies.by_the_node.as_millis(),
            PROMISED.as_millis(),
        );
    }
}

/// Asks once. False where there is no answer, or the process stood still meanwhile.
fn is_answered(pid: Pid, address: SocketAddr) -> bool {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, TIMEOUT) else {
        return false;
    };
    let request = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let asked = stream.set_read_timeout(Some(POLL_INTERVAL));
    if asked.and_then(|()| stream.write_all(request)).is_err() {
        return false;
    }
    let mut answer = [0; 12];
    let mut read = 0;
    while read < answer.len() {
        match stream.read(&mut answer[read..]) {
            Ok(0) => return false,
            Ok(more) => read += more,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if is_stopped(pid) {
                    return false;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return false,
        }
    }
    assert_eq!(&answer, b"HTTP/1.1 200");
    true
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
        // Without it, the answers take longer.
        let _ = setns(theirs, CloneFlags::CLONE_NEWNET);
    }
}

/// The `schedstat` files of the process's event loop threads.
fn event_loop_of(pid: Pid) -> Vec<PathBuf> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    threads
        .map(|thread| thread.path())
        .filter(|thread| {
            std::fs::read_to_string(thread.join("comm"))
                .is_ok_and(|name| name.trim_end() == "event-loop")
        })
        .map(|thread| thread.join("schedstat"))
        .collect()
}

/// How long these threads and this one have been ready to run and did not.
fn waited_for_processor(event_loop: &[PathBuf]) -> Duration {
    let waited = |path: &Path| -> Option<u64> {
        let text = std::fs::read_to_string(path).ok()?;
        text.split(' ').nth(1)?.parse().ok()
    };
    let own = waited("/proc/thread-self/schedstat".as_ref()).unwrap_or(0);
    let others = event_loop.iter().filter_map(|thread| waited(thread));
    Duration::from_nanos(others.sum::<u64>() + own)
}
