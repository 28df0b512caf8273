//! Looks in and around a data directory for signs that its data was there, or is elsewhere. The
//! search is bounded, and passes over whatever it cannot read.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::datafile::reader::Source;
use crate::rows::kind::FileKind;
use crate::sqlite;
use aspen_base::fs::durable::{self, has_node_data};
use aspen_base::fs::names::{self, DataDir};

/// Bounds the search: at most this many entries of a directory are examined, and at most this many
/// subdirectories of the second level.
const MAX_NAMES: usize = 200;
/// A file that has one of these in its name comes from a node, or is a packed backup.
const NAME_PARTS: [&str; 7] = [
    "state-machine",
    "raft-log",
    "memory-snapshot",
    names::HISTORY,
    names::LEGACY_METADATA,
    ".db.",
    "backup.tar",
];

/// Where `aspen-backup.service` puts its backups. Each instance has a directory of its own in there.
pub const NIGHTLY_BACKUPS: &str = "/var/backups/aspen";
/// The prefix of the directories in which `aspenctl repair` keeps corrupt files.
pub const SET_ASIDE_CORRUPT: &str = "set-aside-damaged";

/// Files and directories which show that a node without a state machine has had data.
#[derive(Debug)]
pub struct PriorData {
    /// Files in the data directory: backups, the history, data files under other names.
    files: Vec<PathBuf>,
    /// Other directories that hold data, the most likely one first.
    dirs: Vec<PathBuf>,
}

/// A file that holds a state machine with data.
pub(crate) struct StateFile {
    pub(crate) path: PathBuf,
    pub(crate) kind: FileKind,
    /// The index of its last applied entry.
    pub(crate) applied: Option<u64>,
    pub(crate) cluster: Option<String>,
    pub(crate) has_other_members: bool,
    /// Whether it is a backup of a running node, which only a restore accepts.
    pub(crate) is_backup: bool,
    /// The file's position in the search order. The lower it is, the more likely the file is this node's.
    pub(crate) rank: usize,
}

impl PriorData {
    /// Searches `dir`, two levels below it, the directory above it, and `candidate_data_dirs`. `dir` must be
    /// absolute.
    pub(crate) fn around(dir: &DataDir, node_id: u64, candidate_data_dirs: &[PathBuf]) -> Self {
        let own = dir.path();
        let mut files = entries(own);
        let in_use = [dir.sqlite(), dir.redb(), dir.raft_log()];
        files.retain(|path| !in_use.contains(path) && is_node_file(path));

        let subdirs = |dir: &Path| {
            entries(dir)
                .into_iter()
                .filter(|path| durable::is_dir(path))
        };
        let mut dirs: Vec<_> = subdirs(own).collect();
        let deeper: Vec<_> = dirs
            .iter()
            .flat_map(|dir| subdirs(dir))
            .take(MAX_NAMES)
            .collect();
        dirs.extend(deeper);
        // The default directory, `data/node-ID`, is two levels below the working directory.
        let levels = if durable::parent(own).ends_with("data") {
            2
        } else {
            1
        };
        let above = own.ancestors().skip(1).take(levels);
        dirs.extend(above.filter(|dir| !is_shared(dir)).map(Path::to_owned));
        dirs.extend(
            candidate_data_dirs
                .iter()
                .filter_map(|dir| std::path::absolute(dir).ok()),
        );
        dirs.retain(|dir| has_node_data(dir) || is_legacy_node(dir));
        dirs.retain(|dir| !durable::is_same_dir(dir, own));
        let mut seen = BTreeSet::new();
        dirs.retain(|dir| seen.insert(dir.clone()));
        dirs.sort_by_key(|dir| !dir.ends_with(format!("node-{node_id}")));
        Self { files, dirs }
    }

    /// Directories with data beside `dir` whose names begin with the same word, such as `node-1`
    /// beside `node-2`, or `aspen.old` beside `aspen`. They are no reason to refuse a start: most
    /// belong to other nodes, or were set aside on purpose.
    pub(crate) fn sibling_dirs(dir: &Path) -> Vec<PathBuf> {
        let word = |path: &Path| -> String {
            let name = lowercase_name(path);
            name.chars().take_while(|c| c.is_alphabetic()).collect()
        };
        if word(dir).is_empty() {
            return Vec::new();
        }
        let mut found = entries(durable::parent(dir));
        found.retain(|other| other != dir && word(other) == word(dir) && has_node_data(other));
        found
    }

    /// Whether a legacy node has run in one of the other directories.
    pub(crate) fn has_legacy_node(&self) -> bool {
        self.dirs.iter().any(|dir| is_legacy_node(dir))
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        [&self.dirs[..], &self.files].concat()
    }

    /// The state machines among the files and directories that were found, the one with the highest
    /// applied index first. This opens each file.
    pub(crate) fn state_files(&self) -> Vec<StateFile> {
        let is_intact = |dir: &&PathBuf| !lowercase_name(dir).starts_with(SET_ASIDE_CORRUPT);
        let dirs = self.dirs.iter().filter(is_intact).map(DataDir::new);
        let paths = dirs.flat_map(|dir| [dir.sqlite(), dir.redb()]);
        let paths = paths.chain(self.files.iter().cloned()).enumerate();
        let mut found: Vec<_> = paths
            .filter_map(|(rank, path)| state_file(path, rank))
            .collect();
        found.sort_by_key(|file| (Reverse(file.applied), file.is_backup));
        found
    }
}

/// The nightly backups of all nodes on this machine. This opens each file.
pub(crate) fn nightly_backups() -> impl Iterator<Item = StateFile> {
    let top = entries(Path::new(NIGHTLY_BACKUPS));
    let below = Vec::from_iter(top.iter().flat_map(|dir| entries(dir)));
    let complete = top
        .into_iter()
        .chain(below)
        .filter(|path| !lowercase_name(path).contains(names::TEMPORARY));
    complete.filter_map(|path| state_file(path, 0))
}

impl StateFile {
    /// Describes this file for a message, and says that going back to it loses the later writes.
    pub(crate) fn with_loss(&self) -> String {
        let applied = self.applied.map(|index| format!(" (entry {index})"));
        let name = self.path.file_name().unwrap_or_default();
        format!(
            "{}{}, without what was written after it",
            name.display(),
            applied.unwrap_or_default()
        )
    }
}

/// Whether a legacy node has run in `dir`.
pub(crate) fn is_legacy_node(dir: &Path) -> bool {
    durable::exists(&DataDir::new(dir).legacy_metadata())
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut names = durable::list(dir).unwrap_or_default();
    names.sort_unstable();
    let first = names.into_iter().take(MAX_NAMES);
    first.map(|name| dir.join(name)).collect()
}

fn lowercase_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().to_lowercase()
}

/// Whether `path` is a file of a node: by its name, or else by its content.
fn is_node_file(path: &Path) -> bool {
    let name = lowercase_name(path).replace('_', "-");
    let is_named = NAME_PARTS.iter().any(|part| name.contains(part));
    !name.contains(names::TEMPORARY)
        && !durable::is_dir(path)
        && (is_named || state_file(path.to_owned(), 0).is_some())
}

/// Whether all users keep files in `dir`, as in `/tmp`. A file there says nothing about this node.
fn is_shared(dir: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    durable::metadata(dir).is_ok_and(|metadata| metadata.mode() & STICKY != 0)
}

pub(crate) fn state_file(path: PathBuf, rank: usize) -> Option<StateFile> {
    // Merely opening a device can have side effects.
    durable::require_file(&path).ok()?;
    let source = Source::open(&path, Arc::default()).ok()?;
    let metadata = source.metadata().ok()?;
    let applied = metadata.last_applied.map(|id| id.index);
    if applied.is_none() && source.rows().ok()? == 0 {
        return None;
    }
    let kind = source.identity().kind;
    let is_backup = kind == FileKind::Sqlite && sqlite::backup::is_marked(source.file()).ok()?;
    Some(StateFile {
        path,
        kind,
        applied,
        cluster: metadata.cluster_id().map(str::to_owned),
        has_other_members: metadata
            .membership
            .as_ref()
            .is_some_and(|stored| stored.membership.nodes.len() > 1),
        is_backup,
        rank,
    })
}
