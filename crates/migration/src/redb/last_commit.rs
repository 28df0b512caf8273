//! Detects whether a crash has torn the last commit of a redb file, by reading only the pages that this
//! commit wrote.
//!
//! redb syncs a commit before it begins the next, and never overwrites a page of the previous commit.
//! So a page that both commits refer to with the same checksum is on the disk, and so are all pages
//! below it. The trees of the two commits are walked side by side, one level at a time, and only where
//! they differ.

use std::collections::HashSet;

use super::header::{Commit, Layout};
use super::page::{PendingPage, ReadAt, ValueKind};
use super::tree::{Scope, TreeError, Walk};

/// The most page references that the comparison keeps, which bounds its memory. If a commit refers to
/// more pages, it is quicker to read the whole file in order.
const MAX_REFERENCES: usize = 100_000;

/// What the pages of the last commit show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastCommit {
    /// The commit is not torn, or the commit before it is already overwritten. Either way, redb's
    /// recovery will not fall back to the earlier commit.
    Whole,
    /// A page that the commit wrote fails its checksum.
    Torn,
    /// The commit wrote so many pages that only a check of the whole file can tell.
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
        // Skip the earlier commit's legacy snapshot, which can be huge. If the new commit has replaced
        // the snapshot, it shares no page below it.
        old.pending
            .retain(|it| !matches!(it.tree.value_kind, ValueKind::Snapshots));
        for (walk, in_other, is_old) in [(&mut new, &in_old, false), (&mut old, &in_new, true)] {
            for next in std::mem::take(&mut walk.pending) {
                if in_other.contains(&reference(&next)) {
                    continue;
                }
                if !next.read_and_verify(&mut page, read)? {
                    if is_old {
                        // A later transaction has reused a page of `earlier`, so redb cannot fall back
                        // to that commit.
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
