//! Writes to a file on a thread of its own, in order, so that the caller can go on with its work.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::os::unix::fs::FileExt as _;
use std::panic::resume_unwind;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use aspen_base::os::threads;

/// How many writes may wait. Most are single pages that follow a large piece.
const MAX_WAITING: usize = 8;

/// The writes to one file that may not have reached the kernel yet.
pub(super) struct QueuedWrites {
    /// SQLite's descriptor. It is never closed here: that would drop SQLite's locks.
    file: ManuallyDrop<File>,
    /// `None` while no write waits.
    writer: Option<Writer>,
}

struct Write {
    at: u64,
    bytes: Vec<u8>,
}

struct Writer {
    queue: SyncSender<Write>,
    /// The thread exits at the first write that fails, and returns that error.
    thread: JoinHandle<io::Result<()>>,
}

impl QueuedWrites {
    /// # Safety
    /// `file` stays open until the result is dropped.
    pub(super) unsafe fn new(file: RawFd) -> Self {
        Self {
            // SAFETY: as above.
            file: ManuallyDrop::new(unsafe { File::from_raw_fd(file) }),
            writer: None,
        }
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Queues a write. A returned error may belong to an earlier write.
    pub(super) fn push(&mut self, at: u64, bytes: Vec<u8>) -> io::Result<()> {
        if self.writer.is_none() {
            self.writer = self.start_writer();
        }
        let Some(writer) = &self.writer else {
            return self.file.write_all_at(&bytes, at);
        };
        if writer.queue.send(Write { at, bytes }).is_err() {
            return self.wait();
        }
        Ok(())
    }

    /// Waits until the kernel has all writes.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        let Some(Writer { queue, thread }) = self.writer.take() else {
            return Ok(());
        };
        drop(queue);
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Starts the writing thread; `None` if the system cannot start a thread.
    fn start_writer(&self) -> Option<Writer> {
        // SAFETY: the thread is joined before `self` is gone, and does not close the file.
        let file = ManuallyDrop::new(unsafe { File::from_raw_fd(self.file.as_raw_fd()) });
        let (queue, writes) = sync_channel(MAX_WAITING);
        let write_all = move || {
            for Write { at, bytes } in writes {
                file.write_all_at(&bytes, at)?;
            }
            Ok(())
        };
        let thread = threads::start("write", write_all).ok()?;
        Some(Writer { queue, thread })
    }
}

impl Drop for QueuedWrites {
    fn drop(&mut self) {
        let _ = self.wait();
    }
}
