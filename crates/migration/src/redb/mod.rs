//! Opens, verifies, reads and builds redb files: state machines and Raft logs, in the legacy file
//! format 2 and in the current format 3.
//!
//! A redb file is a set of copy-on-write B-trees. Its header has two commit slots. Each slot holds the
//! checksums of its root pages, and each branch page holds the checksums of its children. The redb
//! library does not verify these page checksums on a normal read, writes to a file when it opens it,
//! and can panic on a corrupt page. So most of this module parses the file format itself. The library
//! is used to write files, to open the files that a node serves from, and for its own integrity check.
//!
//! The format:
//! - [`tables`], [`expiry`]: the names and contents of Aspen's tables, and access to the table of TTLs.
//! - [`header`], [`page`]: parse the file's header and a single page.
//!
//! Verification:
//! - [`check`]: the integrity check of a whole file, which combines the next three modules.
//! - [`tree`]: walks all B-trees and verifies their page checksums and their shape.
//! - [`leaves`]: reads the leaves of one table in file order, which is much faster than key order.
//! - [`last_commit`]: detects a torn commit, one that a crash has left only partly on the disk.
//!
//! Reading:
//! - [`cursor`]: lookups and scans that verify each page as they read it, and the salvage of a table.
//! - [`read`]: decodes the cursor's bytes as pairs, log entries and metadata.
//! - [`pinned`]: uses the cursor on a database that this process has open for writing.
//! - [`orphans`]: finds leaves whose parent page is lost.
//! - [`overlay`]: wraps a source's read-only descriptor, and keeps the library's writes in memory.
//! - [`error`]: why a file cannot be read.
//!
//! Writing:
//! - [`open`]: opens a node's own file with the library, guarded against malformed content.
//! - [`locked_file`]: the file below the library, which also locks the legacy program out.
//! - [`build`]: builds new files and verifies them.
//!
//! Invariants: of these modules, only `open` and `build` let the library write to a file. A row that
//! Aspen's own parser returns has matched its page checksum, with two exceptions: `leaves` gives its
//! verdict only after the last leaf, and no checksum is left for the rows that `orphans` finds.

pub mod build;
pub mod check;
pub(crate) mod cursor;
pub(crate) mod error;
pub mod expiry;
pub mod header;
pub(crate) mod last_commit;
pub(crate) mod leaves;
pub mod locked_file;
pub mod open;
pub(crate) mod orphans;
pub mod overlay;
pub(crate) mod page;
pub mod pinned;
pub(crate) mod read;
pub mod tables;
pub mod tree;

/// Fuzzing entry point: scans, looks up and salvages every table of the redb file whose bytes are
/// `file`.
///
/// # Panics
/// When a scan of text keys is out of order.
#[cfg(feature = "fuzzing")]
pub fn fuzz_cursor(file: Vec<u8>) -> Option<()> {
    use std::io::Read as _;
    use std::ops::ControlFlow::Continue;

    use cursor::Direction;

    let header = header::Header::parse(*file.first_chunk()?, file.len() as u64).ok()?;
    let read: cursor::ReadPage = std::sync::Arc::new(move |at, page| {
        let rest = usize::try_from(at).ok().and_then(|at| file.get(at..));
        rest.unwrap_or_default().read_exact(page)
    });
    let tables = cursor::tables(&read, header.layout(), &header.commit().ok()?).ok()?;
    for table in tables.values() {
        let mut keys = Vec::new();
        let _ = table.scan::<()>(Direction::From(b"key-000900"), &mut |key, _| {
            keys.push(key.to_vec());
            Continue(())
        });
        assert!(keys.is_sorted() || !table.has_types(["&str"; 2]));
        keys.iter().step_by(50).for_each(|key| drop(table.get(key)));
        let _ = table.scan::<()>(Direction::Backwards, &mut |_, _| Continue(()));
        table.salvage(&mut |_, _| Continue(()));
    }
    Some(())
}
