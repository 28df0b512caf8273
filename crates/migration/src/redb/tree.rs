//! A walk over the B-trees of a redb file, without redb: it verifies every
//! checksum, and that the pages form trees that redb can follow.
//!
//! A valid checksum shows that a page is as it was written, not that it makes sense. redb follows a
//! tree by recursion. Release 2.6.4 does so without a limit: a tree of valid pages that is 60,000
//! levels deep overflows its stack. A tree of 60 levels, in which each branch refers to the same
//! child twice, keeps redb busy for ever. So an untrusted file is walked here first.
//!
//! Invariants: no recursion; no page is visited twice, so that the time is
//! bounded by the length of the file; no path has more than [`MAX_DEPTH`] pages;
//! a page whose checksum fails is not followed; memory holds one page (of a legacy snapshot, only
//! a piece), a bit for every page of the file and the children that are still to be visited.
//!
//! Branch pages make up about 1 % of a file, and they give the positions of all leaves. So the
//! leaves of one table can be left for later, to be read in the order of the file ([`Leaves`]).
//!
//! As in redb, "the user's tables" are those of the application, as opposed to redb's own tables.
//! Source of the layout of a table's definition: `tree_store/table_tree_base.rs` of redb 2.6.4 and
//! 5.0.1.

use std::io;

use super::header::{Commit, Header, Layout, ROOT_BYTES, page_order};
use super::leaves::Leaves;
use super::page::{
    BRANCH, PAGE_BYTES, PageSet, PendingPage, ReadAt, Tree, ValueKind, child, count, key,
    read_checksum, read_offset, read_u64, value,
};
use super::tables::SNAPSHOTS;

/// Maximum number of pages between a root and a leaf, both included. redb 5.0.1 has the same limit.
/// A branch has two children at least, so no tree that redb makes comes near it.
pub(crate) const MAX_DEPTH: u8 = 128;

/// The longest page in a file that Aspen made. A longer page would hold a row of more than 1 GiB.
/// SQLite cannot store such a row, so no node accepts it.
pub(crate) const LONGEST_PAGE_BYTES: u64 = 1 << 30;

/// Maximum number of tables in a file that Aspen made. Aspen uses eight table names in all.
const MAX_TABLES: usize = 16;
/// The table in which redb keeps savepoints. Each savepoint refers to further trees.
const SAVEPOINTS: &[u8] = b"persistent_savepoints";

/// The longest file that is walked, 16 TiB: a bit for each page of it is 512 MiB.
const MAX_FILE_BYTES: u64 = 16 << 40;

/// The first byte of an ordinary table's definition.
const TABLE: u8 = 3;
/// The first byte of a multimap table's definition.
const MULTIMAP_TABLE: u8 = 4;
/// The first byte of a multimap's values, if these have a tree of their own.
const SUBTREE: u8 = 3;

/// Why redb must not follow the trees of a file.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    /// The file cannot be read.
    #[error("cannot read its pages")]
    Read(#[from] io::Error),
    /// A path is longer than [`MAX_DEPTH`].
    #[error("a tree in it is too deep: more than {MAX_DEPTH} levels, at byte {0}")]
    TooDeep(u64),
    /// A page has two parents.
    #[error("its pages form no tree: two pages refer to the page at byte {0}")]
    TwoParents(u64),
    /// A page number lies outside the file, or outside its regions.
    #[error("a page refers to page {0:#x}, which is not in the file")]
    OutsideFile(u64),
    /// A page has a valid checksum but invalid content.
    #[error("the page at byte {at} is malformed, though its checksum is valid: it {what}")]
    Malformed {
        /// Where it begins.
        at: u64,
        /// What is wrong with it.
        what: &'static str,
    },
    /// A page does not match the checksum in its parent.
    #[error("the page at byte {0} does not match its checksum")]
    Checksum(u64),
    /// The page size is not 4096 bytes, or the file is longer than 16 TiB.
    #[error(
        "it has pages of {page_bytes} bytes and is {length} bytes long; Aspen reads redb files \
         with pages of 4096 bytes, up to 16 TiB"
    )]
    Layout {
        /// The page size.
        page_bytes: u64,
        /// The length of the file.
        length: u64,
    },
    /// A page is longer than [`LONGEST_PAGE_BYTES`].
    #[error("the page at byte {0} is longer than any row that a node accepts")]
    TooLong(u64),
    /// The file has more tables, or other kinds of tables, than Aspen makes.
    #[error(
        "it has savepoints, multimap tables, or more than {MAX_TABLES} tables; no release of Aspen makes such a file"
    )]
    Foreign,
    /// The header describes regions that no redb makes.
    #[error("its header divides it into regions that no release of redb makes")]
    Regions,
}

/// How much of a commit is walked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All of it.
    Everything,
    /// What redb reads to open a file and to list its tables, and the root page of each table. Use it for
    /// a file that only Aspen writes.
    /// It also limits the number of trees: if the pages are malformed, redb 5.0.1 may read the
    /// whole file once for each tree before it notices.
    OwnTables,
}

/// Walks the trees of `commit` through `read`, and fails where redb could not
/// follow them. Returns the offset of the first page that does not match its
/// checksum, if there is one. Such a page may be corrupt, or may never have been
/// written; the pages below it are not walked. With [`Scope::OwnTables`], a page outside the file
/// counts as such a page, and its offset is given as the length of the file.
///
/// # Errors
/// When the file cannot be read, its layout is not supported, or its valid pages form no tree. With
/// [`Scope::OwnTables`], also when the file has a table or a page that Aspen does not make.
pub fn walk(
    commit: &Commit,
    layout: Layout,
    scope: Scope,
    read: ReadAt<'_>,
) -> Result<Option<u64>, TreeError> {
    walk_trees(commit, layout, scope, None, read, &|_, _| {})
}

/// Walks `scope` of `commit`, which must be the current commit of `header` ([`Header::commit`]).
/// Also walks the other commits that redb may follow when it opens the file.
///
/// # Errors
/// As [`walk`]. Also when a page of `commit` does not match its checksum, unless redb would then go
/// back to an earlier commit.
pub(crate) fn walk_all(
    header: &Header,
    commit: &Commit,
    scope: Scope,
    read: ReadAt<'_>,
) -> Result<(), TreeError> {
    let mut walk = |commit: &Commit| walk(commit, header.layout(), scope, &mut *read);
    if let Some(newer) = header.rolled_back_commit() {
        // A failed checksum in this commit is no error: it is why redb rolled the commit back.
        walk(&newer)?;
    }
    let Some(page) = walk(commit)? else {
        return Ok(());
    };
    match header.fallback() {
        None => Err(TreeError::Checksum(page)),
        // redb itself finds out whether the earlier commit is intact.
        Some(earlier) => walk(&earlier).map(drop),
    }
}

/// The numbers of the pages that `page` refers to, in key order; none if it is not a branch.
pub(crate) fn children(page: &[u8]) -> impl Iterator<Item = u64> {
    let children = match page.first() {
        Some(&BRANCH) => count(page) + 1,
        _ => 0,
    };
    (0..children).filter_map(|n| Some(child(page, n)?.0))
}

/// Bytes of the longest page that `page` refers to; 0 if it is not a branch.
#[must_use]
pub(crate) fn longest_child(page: &[u8]) -> u64 {
    let lengths = children(page).map(|number| PAGE_BYTES << page_order(number));
    lengths.max().unwrap_or(0)
}

/// Walks everything except the leaves of the user's table `name`, and returns where
/// these are. They are not verified until [`Leaves::read`] has read them all. `prefetch` receives
/// the offset and the length of branches that will be read soon.
///
/// # Errors
/// As [`walk`], and when a page does not match its checksum.
pub(crate) fn walk_to_leaves(
    commit: &Commit,
    layout: Layout,
    name: &str,
    read: ReadAt<'_>,
    prefetch: &dyn Fn(u64, u64),
) -> Result<Leaves, TreeError> {
    let mut leaves = Leaves::new(layout.file_bytes, name);
    let (scope, deferred) = (Scope::Everything, Some(&mut leaves));
    match walk_trees(commit, layout, scope, deferred, read, prefetch)? {
        None => Ok(leaves),
        Some(page) => Err(TreeError::Checksum(page)),
    }
}

pub(super) fn require_layout(layout: Layout) -> Result<(), TreeError> {
    let length = layout.file_bytes;
    if layout.page_bytes != PAGE_BYTES || length > MAX_FILE_BYTES {
        let page_bytes = layout.page_bytes;
        return Err(TreeError::Layout { page_bytes, length });
    }
    if !layout.has_standard_regions() {
        return Err(TreeError::Regions);
    }
    Ok(())
}

fn walk_trees(
    commit: &Commit,
    layout: Layout,
    scope: Scope,
    deferred: Option<&mut Leaves>,
    read: ReadAt<'_>,
    prefetch: &dyn Fn(u64, u64),
) -> Result<Option<u64>, TreeError> {
    let mut walk = Walk::at_roots(commit, layout, scope, deferred)?;
    let mut page = Vec::new();
    while let Some(next) = walk.pending.pop() {
        if walk.defer_if_leaf(&next) {
            continue;
        }
        if next.read_and_verify(&mut page, read)? {
            let pending_before = walk.pending.len();
            walk.follow(&page, &next)?;
            // Prefetch the children only if they are branches: the leaves are read later.
            if walk.deferred.as_ref().and_then(|leaves| leaves.depth()) > Some(next.depth + 1) {
                let branches = walk.pending[pending_before..].iter().rev();
                branches.for_each(|branch| prefetch(branch.at, branch.length.min(PAGE_BYTES)));
            }
        } else {
            walk.corrupt = walk.corrupt.or(Some(next.at));
        }
    }
    Ok(walk.corrupt)
}

/// The state of a walk over the trees of one commit.
pub(super) struct Walk<'a> {
    layout: Layout,
    /// The pages that have been queued so far. A second reference to one of them is an error.
    seen: PageSet,
    /// The stack of pages that are still to be visited.
    pub(super) pending: Vec<PendingPage>,
    /// Collects the leaves of the one table whose leaves are read later, in file order.
    deferred: Option<&'a mut Leaves>,
    /// Whether the file must be one that Aspen made: [`Scope::OwnTables`].
    must_be_own: bool,
    /// How many of the user's tables the walk has found. Counted only if `must_be_own`.
    tables: usize,
    /// The offset of the first page that does not match its checksum.
    corrupt: Option<u64>,
}

impl<'a> Walk<'a> {
    pub(super) fn at_roots(
        commit: &Commit,
        layout: Layout,
        scope: Scope,
        deferred: Option<&'a mut Leaves>,
    ) -> Result<Self, TreeError> {
        require_layout(layout)?;
        let mut walk = Self {
            layout,
            seen: PageSet::new(layout.file_bytes),
            pending: Vec::new(),
            deferred,
            must_be_own: scope == Scope::OwnTables,
            tables: 0,
            corrupt: None,
        };
        let tables = |follow, is_user_table| Tree {
            key: None,
            value: None,
            value_kind: ValueKind::Tables {
                follow,
                is_user_table,
            },
        };
        let freed = Tree {
            key: Some(16),
            value: None,
            value_kind: ValueKind::Rows,
        };
        let everything = scope == Scope::Everything;
        // In the order of `Commit::roots`: the user's tables, redb's own, freed pages (format 2).
        let trees = [tables(everything, true), tables(true, false), freed];
        for (root, tree) in commit.roots.iter().zip(trees) {
            if let Some(root) = root {
                walk.push_root(root, tree)?;
            }
        }
        Ok(walk)
    }

    /// Records the page and returns true if it is a leaf to read later. A page as deep as the first
    /// leaf is assumed to be a leaf; [`Leaves::read`] detects a page that is not a leaf.
    fn defer_if_leaf(&mut self, next: &PendingPage) -> bool {
        match (&mut self.deferred, next.tree.value_kind) {
            (Some(leaves), ValueKind::DeferredRows) if leaves.depth() == Some(next.depth) => {
                leaves.add(next);
                true
            }
            _ => false,
        }
    }

    /// Queues the root page of a tree. `root` holds the page number, the checksum, and a row count that
    /// is not needed here.
    fn push_root(&mut self, root: &[u8; ROOT_BYTES], tree: Tree) -> Result<(), TreeError> {
        let number = read_u64(root, 0).unwrap_or_default();
        self.push(number, read_checksum(root, 8).unwrap_or_default(), 1, tree)
    }

    fn push(
        &mut self,
        number: u64,
        checksum: u128,
        depth: u8,
        tree: Tree,
    ) -> Result<(), TreeError> {
        let Some((at, length)) = self.layout.locate(number) else {
            if self.must_be_own {
                // After a power cut, a commit may be on the disk although the file's new length is
                // not. So treat the missing page like a failed checksum: redb may go back one
                // commit.
                self.corrupt = self.corrupt.or(Some(self.layout.file_bytes));
                return Ok(());
            }
            return Err(TreeError::OutsideFile(number));
        };
        if self.must_be_own && length > LONGEST_PAGE_BYTES {
            return Err(TreeError::TooLong(at));
        }
        if depth > MAX_DEPTH {
            return Err(TreeError::TooDeep(at));
        }
        if !self.seen.insert(at / PAGE_BYTES) {
            return Err(TreeError::TwoParents(at));
        }
        self.pending.push(PendingPage {
            at,
            length,
            checksum,
            depth,
            tree,
        });
        Ok(())
    }

    /// Queues the pages that `page` refers to. The caller has verified the checksum of `page`. Like
    /// redb, this function parses the whole page, though the checksum may cover only a part of it.
    pub(super) fn follow(&mut self, page: &[u8], from: &PendingPage) -> Result<(), TreeError> {
        let malformed = |what| TreeError::Malformed { at: from.at, what };
        if matches!(from.tree.value_kind, ValueKind::SkippedRows) {
            return Ok(());
        }
        if page.first() == Some(&BRANCH) {
            // Pushed from the last to the first, so that `pop` visits them in their order.
            for n in (0..=count(page)).rev() {
                let (number, checksum) =
                    child(page, n).ok_or_else(|| malformed("ends before its children"))?;
                self.push(number, checksum, from.depth + 1, from.tree)?;
            }
            return Ok(());
        }
        match (from.tree.value_kind, &mut self.deferred) {
            (ValueKind::DeferredRows, Some(leaves)) => leaves.add(from),
            (ValueKind::Tables { .. } | ValueKind::Multimap { .. }, _) => {
                self.follow_values(page, from)?
            }
            _ => {}
        }
        Ok(())
    }

    /// Queues the trees that the values of a leaf refer to.
    fn follow_values(&mut self, page: &[u8], from: &PendingPage) -> Result<(), TreeError> {
        let malformed = |what| TreeError::Malformed { at: from.at, what };
        for n in 0..count(page) {
            let value = value(page, from.tree, n);
            let value = value.ok_or_else(|| malformed("has a value that lies outside the page"))?;
            let subtree = match from.tree.value_kind {
                ValueKind::Tables {
                    follow,
                    is_user_table,
                } => {
                    let table = tree_of_table(value);
                    let table = table.ok_or_else(|| malformed("defines an invalid table"))?;
                    let name = key(page, from.tree, n);
                    if self.must_be_own {
                        self.require_own(is_user_table, name, table.map(|(_, tree)| tree))?;
                    }
                    let is_deferred = is_user_table && self.is_deferred_table(name);
                    let is_snapshots = name == Some(SNAPSHOTS.as_bytes());
                    let table = table.filter(|_| follow || self.must_be_own);
                    table.map(|(root, tree)| {
                        let value_kind = match tree.value_kind {
                            _ if !follow => ValueKind::SkippedRows,
                            ValueKind::Rows if is_deferred => ValueKind::DeferredRows,
                            ValueKind::Rows if is_snapshots => ValueKind::Snapshots,
                            value_kind => value_kind,
                        };
                        (root, Tree { value_kind, ..tree })
                    })
                }
                ValueKind::Multimap { value: width } => tree_of_values(value, width),
                _ => None,
            };
            if let Some((root, tree)) = subtree {
                self.push_root(root, tree)?;
            }
        }
        Ok(())
    }

    /// Fails if Aspen makes no file with such a table. `is_user_table` is false for redb's own
    /// tables. `tree` is `None` for an empty table.
    fn require_own(
        &mut self,
        is_user_table: bool,
        name: Option<&[u8]>,
        tree: Option<Tree>,
    ) -> Result<(), TreeError> {
        self.tables += usize::from(is_user_table);
        let is_foreign = match tree {
            Some(tree) if is_user_table => matches!(tree.value_kind, ValueKind::Multimap { .. }),
            Some(_) => name == Some(SAVEPOINTS),
            None => false,
        };
        if is_foreign || self.tables > MAX_TABLES {
            Err(TreeError::Foreign)
        } else {
            Ok(())
        }
    }

    fn is_deferred_table(&self, table: Option<&[u8]>) -> bool {
        let wanted = self.deferred.as_ref().map(|leaves| leaves.table());
        wanted.is_some() && wanted == table
    }
}

/// The tree of a table: `None` if the definition is invalid, `Some(None)` if the table is empty.
#[allow(clippy::option_option)]
pub(super) fn tree_of_table(definition: &[u8]) -> Option<Option<(&[u8; ROOT_BYTES], Tree)>> {
    // The fields: kind of table, number of rows, whether there is a root, the root, and the widths of
    // keys and values.
    let (kind, rest) = definition.split_first()?;
    let (has_root, rest) = rest.get(8..)?.split_first()?;
    let (root, rest) = rest.split_first_chunk::<ROOT_BYTES>()?;
    let width = |at: usize| {
        let (fixed, width) = rest.get(at..at + 5)?.split_first()?;
        let width = u32::from_le_bytes(width.try_into().ok()?);
        Some((*fixed != 0).then_some(width as usize))
    };
    let (key, value) = (width(0)?, width(5)?);
    let tree = match *kind {
        TABLE => Tree {
            key,
            value,
            value_kind: ValueKind::Rows,
        },
        MULTIMAP_TABLE => Tree {
            key,
            value: None,
            value_kind: ValueKind::Multimap { value },
        },
        _ => return None,
    };
    Some((*has_root != 0).then_some((root, tree)))
}

/// redb's names for the key type and the value type of a table; `None` unless `definition` describes an
/// ordinary table.
pub(super) fn types_of_table(definition: &[u8]) -> Option<[String; 2]> {
    // After the widths: two alignments, the length of the first type, and both types. Each type is
    // a byte for its origin, and its name.
    let types = definition.strip_prefix(&[TABLE])?.get(27 + ROOT_BYTES..)?;
    let (key, value) = types.get(4..)?.split_at_checked(read_offset(types, 0)?)?;
    Some([key.get(1..)?, value.get(1..)?].map(|name| String::from_utf8_lossy(name).into_owned()))
}

/// The tree of a multimap's values, unless they are inline.
fn tree_of_values(values: &[u8], width: Option<usize>) -> Option<(&[u8; ROOT_BYTES], Tree)> {
    let (&kind, rest) = values.split_first()?;
    let root = rest.first_chunk::<ROOT_BYTES>().filter(|_| kind == SUBTREE);
    let tree = Tree {
        key: width,
        value: Some(0),
        value_kind: ValueKind::Rows,
    };
    root.map(|root| (root, tree))
}
