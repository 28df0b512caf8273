//! Reads what is left of a table that has corrupt pages, and reports the key ranges that were lost.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{BytesSink, CheckedPage, CheckedTable};
use crate::redb::orphans::{self, Gap};
use crate::redb::page::{self, Tree, read_checksum, read_u64};

/// What a salvage could not reach through the table's tree.
#[derive(Default)]
pub(crate) struct Loss {
    /// The key ranges of the corrupt or unreachable pages.
    pub(crate) gaps: Vec<Gap>,
    /// The keys that [`orphans`] has recovered from within the gaps. Their values may be outdated.
    pub(crate) orphans: Vec<Vec<u8>>,
}

impl CheckedTable {
    /// Passes rows to `sink` until it breaks: first the rows of all intact leaves that the tree leads
    /// to, then the rows of orphaned leaves, whose parent is lost.
    pub(crate) fn salvage(&self, sink: BytesSink<'_, ()>) -> Loss {
        let Some((root, tree)) = &self.root else {
            return Loss::default();
        };
        let reference = read_u64(root, 0).zip(read_checksum(root, 8));
        let mut walk = Walk {
            table: self,
            tree: *tree,
            sink,
            last_key: None,
            leaf_depth: None,
            lost: Vec::new(),
        };
        let walked = walk.visit(reference.unwrap_or_default(), 1, true);
        let orphans = if walked.is_continue() {
            walk.save_orphans()
        } else {
            Vec::new()
        };
        let gaps = walk.lost.into_iter().map(|lost| lost.gap).collect();
        Loss { gaps, orphans }
    }

    /// The key range of the first corrupt pages that a scan from the key `first` meets; `None` if it
    /// meets none.
    pub(crate) fn first_gap(&self, first: &[u8]) -> Option<Gap> {
        let mut search = GapSearch::default();
        let _ = search.visit(self, self.read_root().ok().flatten(), first);
        search.has_met_corruption.then_some(search.gap)
    }
}

/// The state of the search in [`CheckedTable::first_gap`].
#[derive(Default)]
struct GapSearch {
    gap: Gap,
    has_met_corruption: bool,
    /// The offsets of the branches visited so far. In a malformed file, branches can share their
    /// children, which would make the search endless.
    branches: BTreeSet<u64>,
}

impl GapSearch {
    /// Searches `page` and the pages below it, and breaks at the first intact leaf after a corrupt
    /// page. `page` is `None` if it is corrupt.
    fn visit(
        &mut self,
        table: &CheckedTable,
        page: Option<CheckedPage>,
        first: &[u8],
    ) -> ControlFlow<()> {
        let Some(page) = page else {
            self.has_met_corruption = true;
            return ControlFlow::Continue(());
        };
        let key = |n| page.key(n).ok().map(<[u8]>::to_vec);
        if page.is_branch() {
            if !self.branches.insert(page.at) {
                return ControlFlow::Break(());
            }
            for n in page.first_from(first).unwrap_or(0)..page.slots() {
                if n > 0 && !self.has_met_corruption {
                    self.gap.after = key(n - 1);
                }
                self.visit(table, table.read_child(&page, n).ok(), first)?;
            }
        } else if self.has_met_corruption {
            self.gap.before = key(0);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}

/// A walk through all pages of a table, in the order of their keys.
struct Walk<'a, 'b> {
    table: &'a CheckedTable,
    tree: Tree,
    sink: BytesSink<'b, ()>,
    /// The last key that was passed to `sink`.
    last_key: Option<Vec<u8>>,
    /// The depth of the leaves, which is the same for all. `None` until a leaf has been read.
    leaf_depth: Option<u8>,
    lost: Vec<LostPages>,
}

/// A run of pages, adjacent in key order, that are corrupt or unreachable.
struct LostPages {
    gap: Gap,
    /// The depth of the corrupt page of this run that is nearest to the root.
    depth: u8,
}

impl Walk<'_, '_> {
    /// Saves the rows of a page and of all pages below it. `reference` is the page's number and its
    /// expected checksum.
    fn visit(
        &mut self,
        reference: (u64, u128),
        depth: u8,
        has_intact_parent: bool,
    ) -> ControlFlow<()> {
        if let Ok(page) = self.table.read(reference, self.tree, depth) {
            if page.is_branch() {
                return self.visit_children(&page, true);
            }
            return self.save_rows(&page);
        }
        if !has_intact_parent {
            self.note_loss(depth - 1);
            return ControlFlow::Continue(());
        }
        // A corrupt branch may still hold intact references. Each child that matches the checksum
        // stored for it can be trusted.
        let corrupt = self.table.read_unchecked(reference.0, self.tree, depth);
        if let Some(branch) = corrupt.ok().filter(CheckedPage::is_branch) {
            return self.visit_children(&branch, false);
        }
        self.note_loss(depth);
        ControlFlow::Continue(())
    }

    fn visit_children(&mut self, branch: &CheckedPage, is_intact: bool) -> ControlFlow<()> {
        for n in 0..branch.slots() {
            let child = page::child(&branch.bytes, n).unwrap_or_default();
            self.visit(child, branch.depth + 1, is_intact)?;
        }
        ControlFlow::Continue(())
    }

    fn save_rows(&mut self, leaf: &CheckedPage) -> ControlFlow<()> {
        self.leaf_depth = Some(leaf.depth);
        for n in 0..leaf.slots() {
            let (Ok(key), Ok(value)) = (leaf.key(n), leaf.value(n)) else {
                self.note_loss(leaf.depth);
                continue;
            };
            if let Some(lost) = self.current_loss() {
                lost.gap.before = Some(key.to_vec());
            }
            key.clone_into(self.last_key.get_or_insert_default());
            (self.sink)(key, value)?;
        }
        ControlFlow::Continue(())
    }

    /// The run of lost pages that no saved key has ended yet, if there is one.
    fn current_loss(&mut self) -> Option<&mut LostPages> {
        self.lost.last_mut().filter(|it| it.gap.before.is_none())
    }

    fn note_loss(&mut self, depth: u8) {
        if let Some(lost) = self.current_loss() {
            lost.depth = lost.depth.min(depth);
            return;
        }
        let gap = Gap {
            after: self.last_key.clone(),
            before: None,
        };
        self.lost.push(LostPages { gap, depth });
    }

    /// Passes the rows of orphaned leaves to the sink, and returns their keys. Searches only the gaps
    /// below corrupt branches: where the leaf itself is corrupt, the search could find only outdated
    /// versions of it.
    fn save_orphans(&mut self) -> Vec<Vec<u8>> {
        let is_of_branch = |lost: &&LostPages| self.leaf_depth.is_none_or(|it| lost.depth < it);
        let below_branches = self.lost.iter().filter(is_of_branch);
        let gaps = Vec::from_iter(below_branches.map(|lost| &lost.gap));
        let file = orphans::Pages {
            read: &*self.table.read_page,
            file_bytes: self.table.layout.file_bytes,
        };
        let mut keys = Vec::new();
        if !gaps.is_empty() {
            file.save_undisputed_rows(&gaps, &mut |key, value| {
                keys.push(key.to_vec());
                (self.sink)(key, value)
            });
        }
        keys
    }
}
