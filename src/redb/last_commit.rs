//! Tells whether a crash has torn the last commit of a redb file, from the pages that it wrote.
//!
//! redb syncs a commit before it begins the next, and changes no page of it in place. So a page that
//! both commits refer to with the same checksum is on the disk, with all pages below it. The two
//! are walked side by side, a level at a time, and only where they differ.

use std::collections::HashSet;

use super::header::{Commit, Layout};
use super::page::{PendingPage, ReadAt, ValueKind};
use super::tree::{Scope, TreeError, Walk};

/// Bounds memory. After a commit that refers to more pages, it is quicker to read the file in order.
const MAX_REFERENCES: usize = 100_000;

/// What the pages of the last commit show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCommit {
    /// redb's recovery will not go back to the commit before because of a crash.
    Whole,
    /// A page that it wrote fails its checksum.
    Torn,
    /// It wrote so many pages that only a check of all pages can tell.
    TooLarge,
}

/// Reads the pages in which `current` differs from `earlier`.
pub(crate) fn examine(
    current: &Commit,
    earlier: &Commit,
    layout: Layout,
    read: ReadAt<'_>,
) -> Result<LastCommit, TreeError> {
    let walk = |commit| Walk::at_roots(commit, layout, Scope::Everything, None);
    let (mut new, mut old) = (walk(current)?, walk(earlier)?);
    let (mut in_new, mut in_old, mut page) = (HashSet::new(), HashSet::new(), Vec::new());
    let reference = |page: &PendingPage| (page.at, page.checksum);
    while !new.pending.is_empty() {
        in_new.extend(new.pending.iter().map(reference));
        in_old.extend(old.pending.iter().map(reference));
        // No page of the new commit lies below a snapshot that it has replaced.
        old.pending
            .retain(|it| !matches!(it.tree.value_kind, ValueKind::Snapshots));
        for (walk, in_other, is_old) in [(&mut new, &in_old, false), (&mut old, &in_new, true)] {
            for next in std::mem::take(&mut walk.pending) {
                if in_other.contains(&reference(&next)) {
                    continue;
                }
                if !next.read_and_verify(&mut page, read)? {
                    if is_old {
                        // A later transaction has reused a page of `earlier`: there is no way back.
                        return Ok(LastCommit::Whole);
                    }
                    return Ok(LastCommit::Torn);
                }
                walk.follow(&page, &next)?;
                if walk.pending.len() + in_other.len() > MAX_REFERENCES {
                    return Ok(LastCommit::TooLarge);
                }
            }
        }
    }
    Ok(LastCommit::Whole)
}
