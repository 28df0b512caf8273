//! Runs a program under strace, and reads the system calls that it made.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use common::node::Launch;

const CALLS: &str = "trace=openat,write,writev,pwrite64,pwritev,pwritev2,sendto,sendmsg,\
    ftruncate,fallocate,copy_file_range,fsync,fdatasync,rename,renameat,renameat2,link,linkat,\
    unlink,unlinkat,mkdirat,connect";
pub(super) const WRITE: &[&str] = &[
    "write",
    "writev",
    "pwrite64",
    "pwritev",
    "pwritev2",
    "sendto",
    "sendmsg",
    "ftruncate",
    "fallocate",
    "copy_file_range",
];
pub(super) const SYNC: &[&str] = &["fsync", "fdatasync"];
/// Bytes of each write that strace shows: enough to find a value in a page of the log.
const SHOWN_BYTES: &str = "8192";

/// A system call, with the lines of the trace at which it began and ended.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) thread: String,
    pub(super) name: String,
    /// As strace shows them.
    pub(super) arguments: String,
    pub(super) succeeded: bool,
    pub(super) began: usize,
    pub(super) ended: usize,
}

fn options(trace: &Path) -> [&str; 8] {
    let trace = trace.to_str().unwrap();
    ["-f", "-y", "-s", SHOWN_BYTES, "-e", CALLS, "-o", trace]
}

/// Runs the node under strace.
pub(super) fn traced(launch: Launch, trace: &Path) -> Launch {
    // With `-D`, strace is a grandchild, so the node stays the test's child and gets its signals.
    launch.wrapped_in(&[&["strace", "-D"][..], &options(trace)].concat())
}

/// The calls of a command that runs in `dir`, and must succeed.
pub(super) fn calls_of(dir: &Path, program: &str, arguments: &str) -> Vec<Call> {
    let trace = dir.join("trace-of-command");
    let mut command = Command::new("strace");
    command.args(options(&trace)).arg(program);
    command.args(arguments.split(' ')).current_dir(dir);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    calls(&trace)
}

/// The calls in order of their beginnings.
pub(super) fn calls(trace: &Path) -> Vec<Call> {
    let text = std::fs::read(trace).unwrap();
    let text = String::from_utf8_lossy(&text);
    let mut calls: Vec<Call> = Vec::new();
    let mut unfinished = BTreeMap::new();
    for (line, text) in text.lines().enumerate() {
        let (thread, text) = text.split_once(' ').unwrap();
        let text = text.trim_start();
        let succeeded = !text.contains(" = -1 E");
        if text.starts_with("<... ") {
            if let Some(call) = unfinished.remove(thread) {
                let call: &mut Call = &mut calls[call];
                (call.ended, call.succeeded) = (line, succeeded);
            }
        } else if let Some((name, arguments)) = text.split_once('(') {
            if text.ends_with("<unfinished ...>") {
                unfinished.insert(thread.to_owned(), calls.len());
            }
            calls.push(Call {
                thread: thread.to_owned(),
                name: name.to_owned(),
                arguments: arguments.to_owned(),
                succeeded,
                began: line,
                ended: line,
            });
        }
    }
    calls
}

impl Call {
    /// Whether the call succeeded and has one of these names.
    pub(super) fn is(&self, names: &[&str]) -> bool {
        self.succeeded && names.contains(&self.name.as_str())
    }

    /// The file that the call writes to or syncs.
    pub(super) fn file(&self) -> &Path {
        let (_, path) = self.arguments.split_once('<').unwrap_or_default();
        Path::new(path.split('>').next().unwrap())
    }

    /// The call's path arguments, each joined to the directory argument before it.
    pub(super) fn names(&self) -> Vec<PathBuf> {
        let (mut names, mut dir) = (Vec::new(), "");
        for argument in self.arguments.split(", ") {
            if let Some((_, path)) = argument.split_once('<') {
                dir = path.split('>').next().unwrap();
            } else if let Some(name) = argument.strip_prefix('"') {
                names.push(Path::new(dir).join(name.split('"').next().unwrap()));
            }
        }
        names
    }
}

/// Whether all of `file` was made durable between two lines of the trace.
pub(super) fn is_synced(calls: &[Call], file: &Path, from: usize, to: usize) -> bool {
    let syncs = calls.iter().filter(|call| call.is(SYNC));
    let mut syncs = syncs.filter(|call| call.began > from && call.ended < to);
    syncs.any(|call| call.file() == file)
}

/// The end of the last call before `line` that changed the content of `file`.
pub(super) fn last_write(calls: &[Call], file: &Path, line: usize) -> Option<usize> {
    let before = calls.iter().take_while(|call| call.began < line);
    let writes = before.filter(|call| call.is(WRITE) && call.file() == file);
    writes.map(|call| call.ended).max()
}

/// The line of the trace at which the node sent `READY=1`.
pub(super) fn ready(calls: &[Call]) -> usize {
    let sends_ready = |call: &&Call| call.arguments.contains("READY=1");
    calls.iter().find(sends_ready).unwrap().began
}
