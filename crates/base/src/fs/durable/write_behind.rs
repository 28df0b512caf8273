//! Writes a growing file to the disk piece by piece, and drops it from memory.
//!
//! Where memory is short, the written data would otherwise displace data that is still needed, and
//! the writer would have to wait for the disk all at once. A thread does this work, so that the
//! writer waits only if it is more than two pieces ahead of the disk.
//!
//! This is only an optimization, so errors are ignored. The code that writes the file later syncs
//! it or writes it back through another descriptor, and gets the errors there.

use std::fs::File;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::copy::{COPY_CHUNK, drop_cached_range, start_writeback, write_back_and_wait};
use crate::os::threads;

/// Writes the finished parts of one growing file to the disk, until this value is dropped.
#[derive(Debug)]
pub struct WriteBehind {
    /// `None` if the thread could not be started. The kernel then writes the file when it sees fit.
    thread: Option<(SyncSender<u64>, JoinHandle<()>)>,
    /// The end of the last piece that was sent to the thread.
    reached: u64,
}

impl WriteBehind {
    /// Starts the thread for `file`, which is still empty. The first `cached_bytes` of the file may
    /// stay in the page cache.
    #[must_use]
    pub fn new(file: File, cached_bytes: u64) -> Self {
        let (sender, ends) = sync_channel(1);
        let thread = threads::start("write-behind", move || {
            write_pieces(&file, cached_bytes, &ends)
        });
        Self {
            thread: thread.ok().map(|thread| (sender, thread)),
            reached: 0,
        }
    }

    /// Reports that the data before byte `end` is final, so that it may be written to the disk.
    pub fn reach(&mut self, end: u64) {
        if let Some((ends, _)) = &self.thread
            && end >= self.reached + COPY_CHUNK
        {
            self.reached = end;
            let _ = ends.send(end);
        }
    }
}

impl Drop for WriteBehind {
    /// Waits until the thread has closed the file. Closing any descriptor of a file releases all
    /// POSIX locks of this process on that file. A later close could release locks that were taken
    /// in the meantime.
    fn drop(&mut self) {
        if let Some((ends, thread)) = self.thread.take() {
            drop(ends);
            let _ = thread.join();
        }
    }
}

/// Starts the writeback of each piece, then waits until the previous piece is written, and drops
/// that piece from the page cache.
fn write_pieces(file: &File, cached_bytes: u64, ends: &Receiver<u64>) {
    let (mut dropped_end, mut started_end) = (cached_bytes, 0);
    for end in ends {
        start_writeback(file, started_end, end - started_end);
        if dropped_end < started_end {
            let _ = write_back_and_wait(file, dropped_end, started_end - dropped_end);
            drop_cached_range(file, dropped_end, started_end - dropped_end);
            dropped_end = started_end;
        }
        started_end = end;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn a_growing_file_is_written_piece_by_piece_and_keeps_every_byte() {
        let (file, piece) = (tempfile::tempfile().unwrap(), vec![7; 9 << 20]);
        let mut behind = WriteBehind::new(file.try_clone().unwrap(), 0);
        for n in 0..3 {
            let start = n * piece.len() as u64;
            file.write_all_at(&piece, start).unwrap();
            let end = start + piece.len() as u64;
            behind.reach(end);
            // Too little for another piece.
            behind.reach(end + 1);
            assert_eq!(behind.reached, end);
        }
        drop(behind);
        let mut found = vec![0; 3 * piece.len()];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found.iter().all(|byte| *byte == 7));
    }
}
