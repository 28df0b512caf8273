//! The tool and other processes: running nodes, a second tool, and signals.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{
    CHECKSUM, FULL, GUIDE, REDB, SAMPLED, SQLITE, legacy_node, plain_rows, rows_of, run, tool,
};
use common::{contents, convert, finished, fixture::scratch, listing};

/// Another process that has `path` locked as a whole, until dropped.
struct LockHolder(Child);

impl LockHolder {
    fn of(path: &Path, kind: &str) -> Self {
        let mut flock = Command::new("flock");
        let script = "echo held; read _";
        flock
            .args([kind, "--no-fork"])
            .arg(path)
            .args(["bash", "-c", script]);
        let mut child = flock
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = [0; 5];
        let stdout = child.stdout.as_mut().unwrap();
        stdout.read_exact(&mut line).unwrap();
        Self(child)
    }
}

impl Drop for LockHolder {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        self.0.wait().unwrap();
    }
}

#[test]
fn a_source_that_a_legacy_node_has_open_is_refused_and_unchanged() {
    let work = legacy_node();
    let before = contents(&work.join("data/node-1"));
    let node = LockHolder::of(&work.join(REDB), "--exclusive");
    for options in [[].as_slice(), &["--dry-run"]] {
        let held = run(tool(&work, REDB, SQLITE).args(options));
        assert_eq!(held.code, 75, "{}", held.err);
        assert!(
            held.err
                .contains("state-machine.redb is in use by another process")
        );
    }
    let mut after = contents(&work.join("data/node-1"));
    after.remove("aspen.lock");
    assert_eq!(after, before);
    drop(node);
    assert_eq!(run(&mut tool(&work, REDB, SQLITE)).code, 0);
}

#[test]
fn two_tools_may_read_the_same_source() {
    let work = legacy_node();
    let _reader = LockHolder::of(&work.join(REDB), "--shared");
    assert_eq!(run(&mut tool(&work, REDB, SQLITE)).code, 0);
}

#[test]
fn a_sqlite_source_that_a_node_has_open_is_refused() {
    let work = legacy_node();
    run(&mut tool(&work, REDB, SQLITE));
    let node = rusqlite::Connection::open(work.join(SQLITE)).unwrap();
    node.query_row("SELECT count(*) FROM state_machine_kv", [], |_| Ok(()))
        .unwrap();
    let held = run(&mut tool(&work, SQLITE, "back.redb"));
    assert_eq!(held.code, 75, "{}", held.err);
    assert!(
        held.err
            .contains("state-machine.db is in use by another process")
    );
    assert!(!work.join("back.redb").exists());
    drop(node);
    assert_eq!(run(&mut tool(&work, SQLITE, "back.redb")).code, 0);
}

#[test]
fn the_data_directory_lock_is_respected_whichever_path_lies_in_it() {
    let (work, elsewhere) = (legacy_node(), scratch());
    let node = work.join("data/node-1");
    std::fs::write(node.join("aspen.lock"), "pid 4711 aspen-node\n").unwrap();
    std::fs::copy(work.join(REDB), elsewhere.join("copy.redb")).unwrap();
    symlink(work.join(REDB), elsewhere.join("link.redb")).unwrap();
    let lock = LockHolder::of(&node.join("aspen.lock"), "--exclusive");
    let out = elsewhere.join("out.db");
    let pairs = [
        (work.join(REDB), work.join(SQLITE)),
        (work.join(REDB), out.clone()),
        (elsewhere.join("copy.redb"), work.join(SQLITE)),
        (elsewhere.join("copy.redb"), node.join("any-name")),
        (elsewhere.join("link.redb"), out.clone()),
    ];
    let before = (contents(&node), listing(&elsewhere));
    for (source, target) in &pairs {
        let held = convert(source, target, &[]);
        assert_eq!(held.code, 75, "{source:?} {target:?}: {}", held.err);
        assert!(held.err.contains("pid 4711 aspen-node"), "{}", held.err);
        assert!(held.err.contains("node-1 is in use by another process"));
    }
    assert_eq!((contents(&node), listing(&elsewhere)), before);
    // A conversion that touches no file of the node needs no lock.
    assert_eq!(convert(&elsewhere.join("copy.redb"), &out, &[]).code, 0);
    drop(lock);
    assert_eq!(convert(&pairs[0].0, &pairs[0].1, &[]).code, 0);
}

#[test]
fn two_tools_that_want_the_same_target_make_it_once() {
    let work = legacy_node();
    std::fs::create_dir(work.join("out")).unwrap();
    let mut tools: Vec<_> = (0..4)
        .map(|_| {
            tool(&work, REDB, "out/target.db")
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap()
        })
        .collect();
    let codes = tools
        .iter_mut()
        .map(|tool| tool.wait().unwrap().code().unwrap());
    let mut count = BTreeMap::new();
    codes.for_each(|code| *count.entry(code).or_insert(0) += 1);
    assert_eq!(count.remove(&0), Some(1), "{count:?}");
    assert!(
        count.keys().all(|code| [73, 75].contains(code)),
        "{count:?}"
    );
    assert_eq!(listing(&work.join("out")), ["target.db"]);
    assert_eq!(rows_of(&work.join("out/target.db")), plain_rows());
}

/// Runs the tool until it has printed `printed` and blocks on its full pipe. Then sends `signal`
/// and reads the remaining output.
fn run_and_interrupt(mut command: Command, printed: &str, signal: Signal) -> common::Run {
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    let smallest = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(1)).unwrap();
    let capacity = usize::try_from(smallest).unwrap();
    writer
        .write_all(&vec![b'.'; capacity - printed.len()])
        .unwrap();
    command.stdout(writer).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    drop(command);
    wait_until_full(&reader, smallest);
    kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
    wait_until_idle(child.id());
    let mut out = Vec::new();
    reader.read_to_end(&mut out).unwrap();
    let mut output = child.wait_with_output().unwrap();
    output.stdout = out.split_off(capacity - printed.len());
    finished(&output)
}

/// Waits until each thread of the process sleeps or has ended. A signal wakes the thread that handles
/// it, so that thread has handled it by then. On a busy machine, the main thread could otherwise
/// publish the copy first.
fn wait_until_idle(pid: u32) {
    let is_busy = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        status.contains("State:\tR") || status.contains("State:\tD")
    };
    let threads = || std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while threads().flatten().any(is_busy) {
        assert!(Instant::now() < deadline, "the tool keeps working");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn wait_until_full(pipe: &std::io::PipeReader, size: i32) {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut waiting = 0;
    while waiting < size {
        assert!(Instant::now() < deadline, "the tool printed less");
        std::thread::sleep(Duration::from_millis(1));
        // SAFETY: FIONREAD writes one int, to a place that lives long enough.
        let asked =
            unsafe { nix::libc::ioctl(pipe.as_raw_fd(), nix::libc::FIONREAD, &raw mut waiting) };
        assert_eq!(asked, 0);
    }
}

/// The tool publishes the copy between the last line of the verification and the summary. So the
/// test signals it after each earlier line. The full pipe keeps the tool from reaching the commit
/// point.
#[test(slow)]
fn a_signal_at_any_step_before_the_copy_is_verified_leaves_the_directory_unchanged() {
    let work = legacy_node();
    let node = work.join("data/node-1");
    File::create(node.join("aspen.lock")).unwrap();
    let before = contents(&node);
    let text = GUIDE.replace(SAMPLED, &FULL.replace("CHECKSUM", CHECKSUM));
    let (progress, _) = text.split_once("      Verification passed!").unwrap();
    let ends = progress.match_indices('\n').map(|(at, _)| at + 1);
    for (number, end) in ends.enumerate() {
        let signal = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP][number % 3];
        // The tests themselves may run under nohup.
        let mut command = Command::new("env");
        command.current_dir(&*work).arg("--default-signal=HUP");
        command.arg(tool(&work, REDB, SQLITE).get_program());
        command.args(["--source", REDB, "--target", SQLITE, "--full-verify"]);
        command.env("ASPEN_TEST_STOP_WITHIN_MS", "60000");
        let printed = &progress[..end];
        let run = run_and_interrupt(command, printed, signal);
        assert!(run.out.starts_with(printed), "{}", run.out);
        assert_eq!(run.code, 75, "after {printed:?}: {run:?}");
        assert!(run.err.starts_with("Error: the migration was stopped; "));
        assert_eq!(contents(&node), before, "after {printed:?}");
    }
    // The interrupted runs left nothing that blocks the next one, which survives SIGHUP under nohup.
    let mut command = Command::new("nohup");
    command.current_dir(&*work).stdin(Stdio::null());
    command.arg(tool(&work, REDB, SQLITE).get_program());
    command.args(["--source", REDB, "--target", SQLITE]);
    let first_line = progress.split_inclusive('\n').next().unwrap();
    let run = run_and_interrupt(command, first_line, Signal::SIGHUP);
    assert_eq!(run.code, 0, "{run:?}");
}
