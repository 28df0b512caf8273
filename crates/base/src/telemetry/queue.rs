//! The queue of log lines for one output, and the thread that writes them.
//!
//! The code that logs puts a line into memory and continues. Only the output's thread waits: for a
//! reader that does not read, a blocked journal, or a disk that hangs. Each output has its own
//! queue, so that one output cannot delay the lines of another.
//!
//! A full queue drops its oldest line, because the newest lines say why a process ends. An output
//! may also refuse a line, for example when the journal has gone. Lost lines are counted. The count
//! is logged when the output accepts lines again and the queue is empty.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::{counters, events};
use crate::os::threads::{self, NoThread};

/// The maximum bytes queued for one output: about 20,000 lines.
const MAX_BYTES: usize = 4 << 20;

/// The queue of one output; clones share the queue. Its thread lives as long as the process.
#[derive(Clone)]
pub(super) struct Queue(Arc<SharedOutputQueue>);

struct SharedOutputQueue {
    /// The name of the output in messages.
    output: &'static str,
    state: Mutex<OutputQueueState>,
    /// Signals that the queue has an item.
    not_empty: Condvar,
    /// Signals that the queue is empty and the thread is idle.
    idle: Condvar,
}

#[derive(Default)]
struct OutputQueueState {
    waiting: VecDeque<Item>,
    /// The total size of all queued lines.
    bytes: usize,
    /// Lines that were lost since the last warning about lost lines.
    lost: u64,
    /// The output has refused the last line that it got.
    last_write_failed: bool,
    /// The thread works on an item that it has taken from `waiting`.
    is_busy: bool,
    /// A [`flush`](Queue::flush) has timed out on the line that is being written.
    is_stuck: bool,
}

struct Item {
    /// The item's size in memory; `None` for an item that is never dropped.
    bytes: Option<usize>,
    work: OutputJob,
}

/// Work for the thread: see [`Queue::push`], [`Queue::push_work`] and [`Queue::run`].
enum OutputJob {
    Write(Vec<u8>),
    WriteWith(Box<dyn FnOnce() -> bool + Send>),
    Run(Box<dyn FnOnce() + Send>),
}

impl Queue {
    /// Starts the thread `name`, which passes each line to `write`. `write` returns whether the
    /// output accepted the line. `output` is the name of the output in messages.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    pub(super) fn start(
        output: &'static str,
        name: &'static str,
        mut write: impl FnMut(&[u8]) -> bool + Send + 'static,
    ) -> Result<Self, NoThread> {
        let inner = Arc::new(SharedOutputQueue {
            output,
            state: Mutex::default(),
            not_empty: Condvar::new(),
            idle: Condvar::new(),
        });
        let queue = Arc::clone(&inner);
        threads::start(name, move || {
            loop {
                match queue.next() {
                    OutputJob::Write(line) => queue.record_result(write(&line)),
                    OutputJob::WriteWith(work) => queue.record_result(work()),
                    OutputJob::Run(work) => work(),
                }
            }
        })?;
        Ok(Self(inner))
    }

    /// Queues a line. The thread writes the line after all earlier items.
    pub(super) fn push(&self, line: Vec<u8>) {
        self.add(Some(line.len()), OutputJob::Write(line));
    }

    /// Queues `work`, which writes a line of `bytes` bytes. The thread calls `work` after all
    /// earlier items. `work` returns whether the output has accepted the line.
    pub(super) fn push_work(&self, bytes: usize, work: impl FnOnce() -> bool + Send + 'static) {
        self.add(Some(bytes), OutputJob::WriteWith(Box::new(work)));
    }

    /// Queues a task. The thread runs the task after all earlier items. A task is never dropped.
    pub(super) fn run(&self, task: impl FnOnce() + Send + 'static) {
        self.add(None, OutputJob::Run(Box::new(task)));
    }

    fn add(&self, bytes: Option<usize>, work: OutputJob) {
        let mut state = self.0.state.lock();
        state.bytes += bytes.unwrap_or(0);
        state.waiting.push_back(Item { bytes, work });
        while state.bytes > MAX_BYTES && state.drop_oldest_line() {
            counters::LOG_LINES_LOST.inc();
        }
        drop(state);
        self.0.not_empty.notify_one();
    }

    /// Like [`flush`](Self::flush), but returns at once if an earlier flush has timed out and the
    /// output still accepts nothing.
    pub(super) fn flush_unless_stuck(&self, end: Instant) {
        if !self.0.state.lock().is_stuck {
            self.flush(end);
        }
    }

    /// Returns once the output has accepted or refused all queued lines, or at `end`.
    pub(super) fn flush(&self, end: Instant) {
        let mut state = self.0.state.lock();
        while state.is_busy || !state.waiting.is_empty() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                state.is_stuck = true;
                return;
            }
            self.0.idle.wait_for(&mut state, left);
        }
    }
}

/// What `tracing-subscriber` writes to: each call is one line.
impl io::Write for Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OutputQueueState {
    /// Returns false if the queue holds no line.
    fn drop_oldest_line(&mut self) -> bool {
        let oldest = self.waiting.iter().position(|item| item.bytes.is_some());
        let Some(lost) = oldest.and_then(|position| self.waiting.remove(position)) else {
            return false;
        };
        self.bytes -= lost.bytes.unwrap_or(0);
        self.lost += 1;
        true
    }
}

impl SharedOutputQueue {
    /// Waits for the next work item and returns it.
    fn next(&self) -> OutputJob {
        let mut state = self.state.lock();
        state.is_stuck = false;
        loop {
            if let Some(item) = state.waiting.pop_front() {
                state.bytes -= item.bytes.unwrap_or(0);
                state.is_busy = true;
                return item.work;
            }
            // If the output refuses lines, a warning about lost lines would be lost too, and cause
            // another warning.
            if state.lost > 0 && !state.last_write_failed {
                let lost = std::mem::take(&mut state.lost);
                // Release the lock, because the warning adds a line to this queue. `is_busy` stays
                // set, so that a flush waits for that line too.
                drop(state);
                self.log_lost_lines(lost);
                state = self.state.lock();
                continue;
            }
            state.is_busy = false;
            self.idle.notify_all();
            self.not_empty.wait(&mut state);
        }
    }

    /// Notes whether the output has accepted a line.
    fn record_result(&self, accepted: bool) {
        let mut state = self.state.lock();
        state.last_write_failed = !accepted;
        if !accepted {
            state.lost += 1;
            counters::LOG_LINES_LOST.inc();
        }
    }

    fn log_lost_lines(&self, lost: u64) {
        tracing::warn!(
            target: "aspen::telemetry",
            MESSAGE_ID = events::LOG_LINES_LOST,
            ASPEN_COUNT = lost,
            "{lost} log lines were lost because {} did not accept them in time; it accepts lines again",
            self.output
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    fn in_a_minute() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[test]
    fn logging_does_not_wait_for_a_blocked_output() {
        let (go_on, stuck) = channel::<()>();
        let (written, lines) = channel();
        let queue = Queue::start("the test", "test", move |line| {
            // `recv` fails when the test drops the sender.
            let _ = stuck.recv();
            written.send(line.to_vec()).is_ok()
        })
        .unwrap();
        let before = counters::LOG_LINES_LOST.get();
        let line = |n: u32| format!("{n:01024}").into_bytes();
        let most = u32::try_from(MAX_BYTES).unwrap() / 1024;
        for n in 0..most + 10 {
            queue.push(line(n));
        }
        queue.flush(Instant::now() + Duration::from_millis(10));
        drop(go_on);
        queue.flush(in_a_minute());
        let lines: Vec<_> = lines.try_iter().collect();
        // The oldest are gone, and the last has arrived.
        assert_eq!(lines.last(), Some(&line(most + 9)));
        assert!(lines.len() <= most as usize + 1, "{}", lines.len());
        assert!(counters::LOG_LINES_LOST.get() - before >= 9);
    }

    #[test]
    fn a_task_is_done_between_the_lines_around_it_and_never_lost() {
        let (done, order) = channel();
        let written = done.clone();
        let queue = Queue::start("the test", "test", move |line| {
            written.send(line.len()).is_ok()
        })
        .unwrap();
        let (go_on, stuck) = channel::<()>();
        queue.run(move || {
            let _ = stuck.recv();
        });
        queue.push(vec![0; 1]);
        queue.run(move || done.send(0).unwrap());
        queue.push(vec![0; 2]);
        queue.push(vec![0; MAX_BYTES]);
        drop(go_on);
        queue.flush(in_a_minute());
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [0, MAX_BYTES]);
    }

    #[test]
    fn lines_that_an_output_refuses_are_counted_and_reported_once_it_accepts_one() {
        let (written, lines) = channel();
        let queue = Queue::start("the test", "test", move |line| {
            let accepts = line != b"refused";
            accepts && written.send(line.to_vec()).is_ok()
        })
        .unwrap();
        let before = counters::LOG_LINES_LOST.get();
        let lost = || queue.0.state.lock().lost;
        for count in 1..=3 {
            queue.push(b"refused".to_vec());
            queue.flush(in_a_minute());
            assert_eq!(lost(), count);
        }
        assert!(counters::LOG_LINES_LOST.get() - before >= 3);
        queue.push(b"accepted".to_vec());
        queue.flush(in_a_minute());
        // The number of lost lines was logged, to whatever log the tests have.
        assert_eq!(lost(), 0);
        assert_eq!(lines.try_iter().collect::<Vec<_>>(), [b"accepted"]);
    }
}
