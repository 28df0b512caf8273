//! Verifies the [page checksums](super::page_checksum) of a database while it is received.
//!
//! A node that writes page checksums checks the rows of its copy before it sends the copy. So if every page
//! arrives intact, the receiver need not check the rows again.

use super::page_checksum::{LOCK_PAGE, PAGE_BYTES, is_intact, is_kept};

/// Is given the bytes of a database in order, and verifies each page as soon as the page is complete.
#[derive(Default)]
pub struct ArrivingPages {
    count: u32,
    /// What has arrived of the next page.
    page: Vec<u8>,
    has_failed: bool,
}

impl ArrivingPages {
    pub fn add(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.has_failed {
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - self.page.len()));
            self.page.extend_from_slice(part);
            bytes = rest;
            if self.page.len() == PAGE_BYTES {
                self.count += 1;
                self.has_failed = match self.count {
                    1 if !is_kept(&self.page) => true,
                    LOCK_PAGE => false,
                    number => !is_intact(number, &self.page),
                };
                self.page.clear();
            }
        }
    }

    /// Whether the bytes so far are whole pages that all match their checksums. False for a file without
    /// page checksums.
    pub fn are_intact(&self) -> bool {
        self.count > 0 && self.page.is_empty() && !self.has_failed
    }
}
