//! Captures what the log would show, for the tests of all crates.

#![allow(clippy::unwrap_used)]

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use super::{assemble, json_output, log_filter, text_output};

/// A writer that keeps its output in memory.
#[derive(Clone, Default)]
pub(super) struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    pub(super) fn text(&self) -> String {
        String::from_utf8(self.bytes().clone()).unwrap()
    }

    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap()
    }
}

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What text output shows of the events that `emit` emits.
pub(super) fn captured(filter: &str, colours: bool, emit: impl FnOnce()) -> String {
    let kept = Buffer::default();
    let writer = kept.clone();
    let main = text_output(move || writer.clone(), colours);
    let (subscriber, _handle) = assemble(log_filter::parse(filter).unwrap(), main, None).unwrap();
    tracing::subscriber::with_default(subscriber, emit);
    kept.text()
}

/// The same in lines, without colours and without the time and the space after it.
pub fn text_of(filter: &str, emit: impl FnOnce()) -> Vec<String> {
    untimed(&captured(filter, false, emit))
}

/// What JSON output shows of the events that `emit` emits.
pub fn json_of(emit: impl FnOnce()) -> Vec<serde_json::Value> {
    let kept = Buffer::default();
    let writer = kept.clone();
    let main = json_output(move || writer.clone());
    let (subscriber, _handle) = assemble(log_filter::parse("info").unwrap(), main, None).unwrap();
    tracing::subscriber::with_default(subscriber, emit);
    let text = kept.text();
    let objects = text.lines().map(|line| serde_json::from_str(line).unwrap());
    objects.collect()
}

pub(super) fn untimed(text: &str) -> Vec<String> {
    let after_time = |line: &str| line.split_once("Z ").unwrap().1.to_owned();
    text.lines().map(after_time).collect()
}
