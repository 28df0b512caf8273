//! The limit of a migration: reading the source's live pages, writing as many bytes as the copy has,
//! syncing them, and reading them back. It does one after the other, and computes nothing.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use aspen::internal::redb::{self, Header, Scope};
use aspen::internal::{durable, names};

use crate::common::{Result, read_through};

const PIECE_BYTES: usize = 1 << 20;
const RANGES_FILE: &str = "live-pages.json";

/// Finds the live pages beforehand, because that reads them into the page cache.
pub(crate) fn prepare(source: &Path, dir: &Path) -> Result<()> {
    let file = File::open(source)?;
    let header = Header::read(&file)?;
    let mut pages = Vec::new();
    let mut read = |at: u64, page: &mut [u8]| {
        pages.push((at, page.len()));
        file.read_exact_at(page, at)
    };
    let commit = header.commit()?;
    redb::walk(&commit, header.layout(), Scope::Everything, &mut read)?;
    pages.sort_unstable();
    pages.dedup_by(|next, range| {
        let follows = range.0 + range.1 as u64 == next.0 && range.1 < PIECE_BYTES;
        if follows {
            range.1 += next.1;
        }
        follows
    });
    let text = serde_json::to_vec(&pages)?;
    Ok(std::fs::write(dir.join(RANGES_FILE), text)?)
}

/// Returns the seconds. `dir` holds the result of a migration of `source`.
pub(crate) fn measure(source: &Path, dir: &Path) -> Result<f64> {
    let ranges: Vec<(u64, usize)> = serde_json::from_slice(&std::fs::read(dir.join(RANGES_FILE))?)?;
    let copy_bytes = dir.join(names::STATE_MACHINE_SQLITE).metadata()?.len();
    let longest = ranges.iter().map(|(_, length)| *length).max();
    let mut buffer = vec![1; longest.unwrap_or(0).max(PIECE_BYTES)];
    let started = Instant::now();

    let source = File::open(source)?;
    for (at, length) in ranges {
        source.read_exact_at(&mut buffer[..length], at)?;
    }
    let path = dir.join("limit");
    let mut copy = File::create_new(&path)?;
    for at in (0..copy_bytes).step_by(PIECE_BYTES) {
        copy.write_all(&buffer[..PIECE_BYTES])?;
        if at > 0 && at.is_multiple_of(durable::COPY_CHUNK) {
            durable::start_writeback(&copy, at - durable::COPY_CHUNK, durable::COPY_CHUNK);
        }
    }
    copy.sync_all()?;
    read_through(&path)?;
    Ok(started.elapsed().as_secs_f64())
}
