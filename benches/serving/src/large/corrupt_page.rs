//! Corrupts one value in a SQLite file. The keys of its page are read here, without Aspen's code, so
//! that they can check what a salvage reports.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::common::Result;

const PAGE_BYTES: usize = 4096;
/// The first byte of a leaf of a table, and the length of its header.
const TABLE_LEAF: u8 = 13;
const HEADER_BYTES: usize = 8;
const KEY_PREFIX: &[u8] = b"key-";
const KEY_BYTES: usize = 11;

/// A leaf with keys and values.
pub(super) struct Page {
    pub(super) keys: Vec<String>,
    /// The offset of its first value in the file.
    value_at: u64,
}

/// Returns the first such leaf in the last eighth of the file, which is beyond 4 GiB at the full size.
pub(super) fn choose(path: &Path) -> Result<Page> {
    let file = File::open(path)?;
    let pages = file.metadata()?.len() / PAGE_BYTES as u64;
    let mut bytes = [0; PAGE_BYTES];
    for number in pages / 8 * 7..pages {
        let offset = number * PAGE_BYTES as u64;
        file.read_exact_at(&mut bytes, offset)?;
        if let Some(page) = parse(&bytes, offset) {
            return Ok(page);
        }
    }
    Err(format!("{} has no page with values near its end", path.display()).into())
}

fn parse(bytes: &[u8; PAGE_BYTES], offset: u64) -> Option<Page> {
    if bytes[0] != TABLE_LEAF {
        return None;
    }
    let number_at = |at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
    let mut keys = Vec::new();
    let mut first_value = None;
    for cell in 0..number_at(3) {
        // A cell has a few varints, then the key, and then the value.
        let start = number_at(HEADER_BYTES + 2 * cell);
        let mut windows = bytes.get(start..)?.windows(KEY_BYTES);
        let key_at = start + windows.position(|key| key.starts_with(KEY_PREFIX))?;
        keys.push(String::from_utf8(bytes[key_at..key_at + KEY_BYTES].to_vec()).ok()?);
        first_value.get_or_insert(key_at + KEY_BYTES);
    }
    keys.sort_unstable();
    Some(Page {
        keys,
        value_at: offset + first_value? as u64,
    })
}

impl Page {
    /// The value is still text afterwards, so only the checksums show the change.
    pub(super) fn flip_bit(&self, path: &Path) -> Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.value_at)?;
        Ok(file.write_all_at(&[byte[0] ^ 1], self.value_at)?)
    }
}
