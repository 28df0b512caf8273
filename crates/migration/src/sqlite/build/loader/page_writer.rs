//! Numbers the loader's pages, gives each its page checksum, and appends them to the file in large writes.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::rows::write_error::TargetError;
use crate::sqlite::pages::{PAGE_COUNT_AT, PageNumber};
use crate::sqlite::vfs::page_checksum::{self, LOCK_PAGE, PAGE_BYTES, RESERVED_BYTES};
use aspen_base::fs::durable::{PositionedFile, WriteBehind};
use aspen_base::os::system_resources::memory;
use aspen_base::os::throttle;

/// The part of a page before its checksum.
pub(super) const USABLE_BYTES: usize = PAGE_BYTES - RESERVED_BYTES;
/// The number of pages in one write: 1 MiB. The kernel needs a quarter of the time that it needs for single
/// pages. Writes end at multiples of this number, so no write spans the lock page.
const PAGES_PER_WRITE: PageNumber = 256;

/// The number of the page that follows `number`, skipping the lock page. At the format's limit of 16 TiB
/// the last number repeats, and SQLite's check then refuses the file.
pub(super) fn page_after(number: PageNumber) -> PageNumber {
    match number.saturating_add(1) {
        LOCK_PAGE => LOCK_PAGE + 1,
        next => next,
    }
}

fn offset_of(number: PageNumber) -> u64 {
    u64::from(number - 1) * PAGE_BYTES as u64
}

pub(super) struct PageWriter<'a> {
    file: PositionedFile<'a>,
    write_behind: WriteBehind,
    stop: &'a AtomicBool,
    last_page: PageNumber,
    /// The pages that are not written yet. They end with `last_page`.
    buffer: Vec<u8>,
}

impl<'a> PageWriter<'a> {
    /// Opens a database that has page checksums.
    pub(super) fn open(path: &'a Path, stop: &'a AtomicBool) -> Result<Self, TargetError> {
        let file = PositionedFile::open(path)?;
        let mut page_count = [0; size_of::<PageNumber>()];
        file.read_at(&mut page_count, PAGE_COUNT_AT as u64)?;
        Ok(Self {
            write_behind: WriteBehind::new(file.handle()?, memory::total() / 4),
            file,
            stop,
            last_page: PageNumber::from_be_bytes(page_count),
            buffer: Vec::with_capacity(PAGES_PER_WRITE as usize * PAGE_BYTES),
        })
    }

    /// The number that [`append`](Self::append) returns next.
    pub(super) fn next_number(&self) -> PageNumber {
        page_after(self.last_page)
    }

    /// Adds a page that begins with `content`, and returns its number.
    pub(super) fn append(&mut self, content: &[u8]) -> Result<PageNumber, TargetError> {
        self.last_page = self.next_number();
        let start = self.buffer.len();
        self.buffer.extend_from_slice(content);
        self.buffer.resize(start + PAGE_BYTES, 0);
        page_checksum::seal(self.last_page, &mut self.buffer[start..]);
        if self.last_page.is_multiple_of(PAGES_PER_WRITE) {
            self.flush()?;
        }
        Ok(self.last_page)
    }

    /// Replaces a page that the file had when it was opened.
    pub(super) fn overwrite(&self, number: PageNumber, content: &[u8]) -> Result<(), TargetError> {
        let mut page = content.to_vec();
        page.resize(PAGE_BYTES, 0);
        page_checksum::seal(number, &mut page);
        Ok(self.file.write_at(&page, offset_of(number))?)
    }

    /// Writes the buffered pages, and stores the new page count in the database header.
    pub(super) fn finish(mut self) -> Result<(), TargetError> {
        self.flush()?;
        let mut first_page = [0; USABLE_BYTES];
        self.file.read_at(&mut first_page, 0)?;
        let page_count = self.last_page.to_be_bytes();
        first_page[PAGE_COUNT_AT..][..page_count.len()].copy_from_slice(&page_count);
        self.overwrite(1, &first_page)
    }

    /// Writes the buffered pages. A single value can fill many writes, so the stop flag and the throttle
    /// are checked here, and not only between rows.
    fn flush(&mut self) -> Result<(), TargetError> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(TargetError::Stopped);
        }
        throttle::rest();
        let end = offset_of(self.last_page) + PAGE_BYTES as u64;
        let start = end - self.buffer.len() as u64;
        self.file.write_at(&self.buffer, start)?;
        self.buffer.clear();
        self.write_behind.reach(end);
        Ok(())
    }
}
