//! Reads and writes at given offsets of a file that does not have its final name yet. Nothing here is
//! durable, and there are no crash points: the code that renames the file into place syncs it first.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{Result, context, open_to_write};

/// An open file whose errors name its path.
pub struct PositionedFile<'a> {
    file: File,
    path: &'a Path,
}

impl<'a> PositionedFile<'a> {
    pub fn open(path: &'a Path) -> Result<Self> {
        let file = context(open_to_write(path), "open", path)?;
        Ok(Self { file, path })
    }

    /// Duplicates the file's descriptor.
    pub fn handle(&self) -> Result<File> {
        context(self.file.try_clone(), "open", self.path)
    }

    pub fn read_at(&self, out: &mut [u8], offset: u64) -> Result<()> {
        context(self.file.read_exact_at(out, offset), "read", self.path)
    }

    pub fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        context(self.file.write_all_at(bytes, offset), "write to", self.path)
    }
}
