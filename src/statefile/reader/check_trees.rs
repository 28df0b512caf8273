//! Checks the trees of a redb file before redb follows them.

use std::fs::File;
use std::path::Path;

use super::SourceError;
use super::redb::EngineError;
use crate::format::redb::header::Header;
use crate::format::redb::tree::{self, Scope, TreeError};
use crate::statefile::read_only_overlay::Overlay;

/// Checks the trees that `scope` selects, in the current commit and in the other commits that redb
/// may use when it opens the file. Reads through `overlay`, which lies over `file` and counts the
/// bytes read.
///
/// # Errors
/// When the file cannot be read, has a tree that redb could not follow, or is of a kind that Aspen
/// does not make. Also when a page of the current commit fails its checksum, unless redb would then
/// go back to an earlier commit.
pub(super) fn walk(
    path: &Path,
    file: &File,
    overlay: &Overlay,
    scope: Scope,
) -> Result<(), SourceError> {
    let damaged = |source: TreeError| match source {
        TreeError::Read(source) => SourceError::read(path)(source),
        TreeError::Foreign => SourceError::WrongContent {
            path: path.to_owned(),
            wanted: "database",
            why: source.to_string(),
        },
        source => SourceError::Damaged {
            path: path.to_owned(),
            source: EngineError::Tree(source),
        },
    };
    let header_error = SourceError::header(path);
    let header = Header::read(file).map_err(header_error)?;
    let commit = header.commit().map_err(header_error)?;
    let mut read = |at, page: &mut [u8]| overlay.read_page(at, page);
    tree::walk_all(&header, &commit, scope, &mut read).map_err(damaged)
}
