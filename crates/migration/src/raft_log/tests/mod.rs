//! The log on its own, with faults below redb where a test asks for them.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod disk;
mod files;
mod long_and_corrupt;
mod model;
mod order;
mod unflushed;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::*;
use aspen_base::model::entry::{Payload, Request};

fn id(term: u64, index: u64) -> LogId {
    LogId::of(term, 1, index)
}

/// An entry whose value names its term too.
fn entry(term: u64, index: u64, size: usize) -> Entry {
    let request = Request::Set {
        key: format!("key {index}"),
        value: format!("{term}:{}", "v".repeat(size)),
    };
    Entry {
        log_id: id(term, index),
        payload: Payload::Normal(request),
    }
}

fn entries(term: u64, range: Range<u64>) -> Vec<Entry> {
    range.map(|index| entry(term, index, 100)).collect()
}

/// After this time the log counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A completion callback, and the receiver of its result.
fn completion() -> (Done, Receiver<io::Result<()>>) {
    let (sender, result) = channel();
    (Box::new(move |end| sender.send(end).unwrap()), result)
}

/// A completion callback that ignores the result.
fn ignore_result() -> Done {
    Box::new(|_| ())
}

/// Waits for a response. Where there is none, a test fails rather than hangs.
fn wait_for_result(response: &Receiver<io::Result<()>>) -> io::Result<()> {
    response.recv_timeout(TIMEOUT).unwrap()
}

/// Submits an operation, and waits until it is durable.
fn wait(ask: impl FnOnce(Done)) {
    let (done, result) = completion();
    ask(done);
    wait_for_result(&result).unwrap();
}

/// A directory and the log's path in it.
fn log_path() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft-log.redb");
    (dir, path)
}

fn open(path: &Path) -> Log {
    Log::open(path, None).unwrap()
}

fn all(log: &Log) -> Vec<Entry> {
    log.read(0..u64::MAX, u64::MAX).unwrap()
}
