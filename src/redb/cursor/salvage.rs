//! Reads a table around its corrupt pages.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::{BytesSink, CheckedPage, CheckedTable};
use crate::redb::orphans::{self, Gap};
use crate::redb::page::{self, Tree, read_checksum, read_u64};

/// What the tree of a table no longer leads to.
#[derive(Default)]
pub(crate) struct Loss {
    pub(crate) gaps: Vec<Gap>,
    /// The keys that [`orphans`] has found in the gaps.
    pub(crate) orphans: Vec<Vec<u8>>,
}

impl CheckedTable {
    /// Hands rows to `sink`, until it ends the scan: first those of all leaves that the tree leads
    /// to, then those of orphans.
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

    /// The first corruption that a scan from the key `first` meets, between the keys around it.
    pub(crate) fn first_gap(&self, first: &[u8]) -> Option<Gap> {
        let mut search = GapSearch::default();
        let _ = search.visit(self, self.read_root().ok().flatten(), first);
        search.has_met_corruption.then_some(search.gap)
    }
}

#[derive(Default)]
struct GapSearch {
    gap: Gap,
    has_met_corruption: bool,
    /// The offsets of the branches so far. Branches that share their children would make the search endless.
    branches: BTreeSet<u64>,
}

impl GapSearch {
    /// `page` is `None` if it is corrupt.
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
    /// The last key that the sink has got.
    last_key: Option<Vec<u8>>,
    /// All leaves have the same depth. `None` until one is read.
    leaf_depth: Option<u8>,
    lost: Vec<LostPages>,
}

/// Neighbouring pages that the tree does not lead to.
struct LostPages {
    gap: Gap,
    /// The depth of the highest corrupt page that is to blame.
    depth: u8,
}

impl Walk<'_, '_> {
    /// `reference` is the number and the checksum of a page.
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
        // A branch that fails its checksum still leads to each child that matches the checksum
        // which it has for it.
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

    /// The pages that were lost since the last key.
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

    /// Returns their keys. Where a leaf itself is corrupt, only its former versions could
    /// be found.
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
