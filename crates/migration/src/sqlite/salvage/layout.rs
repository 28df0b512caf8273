//! Finds the pages of each table of a corrupt SQLite file.
//!
//! A *stray* page is a page that no root leads to, and that is not known to be free. The types of its
//! columns show which table it belongs to. A free page keeps its former rows and its valid page checksum,
//! so only an intact free list proves that a stray page is in use.

use std::collections::{BTreeMap, BTreeSet};

use crate::sqlite::pages::{FreePages, PageFile, PageNumber};
use crate::sqlite::trees::{Column, TreePages, TreeRow};
use crate::sqlite::{KV, META};

pub(super) const KV_INDEX: &str = "sqlite_autoindex_state_machine_kv_1";
/// Every release makes these trees first, so their roots are known even without the schema.
const USUAL_ROOTS: [(&str, PageNumber); 3] = [(KV, 2), (KV_INDEX, 3), (META, 4)];

/// Which pages of a file belong to which tree, which are free, and which are stray.
pub(super) struct FileLayout<'a> {
    pub(super) file: &'a PageFile<'a>,
    /// The trees, by the name of their table or index. The trees of [`USUAL_ROOTS`] are always present.
    pub(super) trees: BTreeMap<String, TreePages>,
    pub(super) free: FreePages,
    pub(super) strays: BTreeSet<PageNumber>,
    /// Whether the schema table is intact. Otherwise a table may exist although `trees` lacks it.
    is_schema_whole: bool,
}

impl<'a> FileLayout<'a> {
    pub(super) fn read(file: &'a PageFile<'a>) -> Self {
        let mut roots = BTreeMap::from(USUAL_ROOTS.map(|(name, root)| (name.to_owned(), root)));
        let schema = file.pages_of_tree(1);
        let mut is_schema_whole = schema.is_intact();
        for row in schema
            .pages
            .iter()
            .flat_map(|page| file.rows_of_page(*page))
        {
            let Some([_, Column::Text(name), _, Column::Integer(root), _]) =
                row.as_ref().map(|row| row.columns.as_slice())
            else {
                is_schema_whole = false;
                continue;
            };
            // Roots from a suspect schema are not used: a wrong root could make a free page seem to be in
            // use.
            if schema.suspect.is_empty() {
                roots.insert(name.clone(), (*root).try_into().unwrap_or(0));
            }
        }
        let trees = roots
            .into_iter()
            .map(|(name, root)| (name, file.pages_of_tree(root)));
        let trees = BTreeMap::from_iter(trees);
        let free = file.free_pages();
        let is_stray = |page: &PageNumber| {
            !free.pages.contains(page) && !trees.values().any(|tree| tree.pages.contains(page))
        };
        let strays = (2..=file.last_page).filter(is_stray).collect();
        Self {
            file,
            trees,
            free,
            strays,
            is_schema_whole,
        }
    }

    /// Whether intact pages show that `page`, which is stray or belongs to `tree`, is in use.
    pub(super) fn is_in_use(&self, tree: &TreePages, page: PageNumber) -> bool {
        if self.free.is_intact {
            return !self.free.pages.contains(&page);
        }
        tree.pages.contains(&page) && !tree.suspect.contains(&page)
    }

    /// Hands `sink` the rows of the table `name`. If the table may have lost a branch, `sink` also gets the
    /// rows of all stray pages. A row whose page may be free is suspect. Returns whether the table is known
    /// to be complete.
    pub(super) fn scan(&self, name: &str, sink: &mut dyn FnMut(TreeRow)) -> bool {
        let unnamed = TreePages {
            has_gap: !self.is_schema_whole,
            has_lost_branch: !self.is_schema_whole,
            ..TreePages::default()
        };
        let tree = self.trees.get(name).unwrap_or(&unnamed);
        let mut is_whole = tree.is_intact();
        let strays = self.strays.iter().filter(|_| tree.has_lost_branch);
        for page in tree.pages.iter().chain(strays) {
            for row in self.file.rows_of_page(*page) {
                is_whole &= row.is_some();
                if let Some(mut row) = row {
                    row.is_suspect |= !self.is_in_use(tree, *page);
                    sink(row);
                }
            }
        }
        is_whole
    }
}
