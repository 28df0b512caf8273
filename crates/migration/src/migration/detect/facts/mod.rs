//! Reads from the disk everything that the plan of a start depends on, so that `rules` needs no I/O. The
//! facts are read without locks, and only a few records of each file are read unless they suggest
//! corruption.
//!
//! - `data_files` finds the state machine and the Raft log.
//! - `contents` reads a few records of each file, and `corrupt_records` checks the state machine's.
//! - `prior_data` and `host_evidence` look for signs of earlier data if the node has none.

pub(super) mod contents;
pub mod corrupt_records;
pub(super) mod data_files;
pub mod host_evidence;
pub mod prior_data;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use self::contents::FileContents;
use self::data_files::DataFiles;
use self::host_evidence::HostEvidence;
use self::prior_data::{PriorData, is_legacy_node};
use super::decide::table::Decision;
use super::request::{PlanCaller, StartRequest};
use super::start_problem::StartProblem;
use crate::datafile::reader::{identify, legacy_node_ids};
use crate::sqlite::read::hot_journal;
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::config::cluster_record::position::RecordedPosition;
use aspen_base::config::legacy::NamedFile;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};

/// Everything that was read from the disk for one plan.
pub(super) struct StartFacts {
    pub(super) directory: DirectoryFacts,
    /// `None` if this is a dry run, and SQLite must roll back a transaction before the state machine can
    /// be read. Only a start may do that.
    pub(super) data: Option<Result<DataFacts, StartProblem>>,
}

/// What the files in and around the data directory show, apart from the content of the state machine and
/// the Raft log.
#[derive(Default)]
pub(super) struct DirectoryFacts {
    /// Files that legacy settings have put outside their usual places.
    pub(super) files_elsewhere: Vec<NamedFile>,
    /// Whether a legacy node has run here.
    pub(super) is_legacy: bool,
    /// The node IDs under which the legacy node ran, the latest one first.
    pub(super) legacy_ids: Vec<u64>,
    /// Whether the operator has created the file `start-empty`, which permits a start without data.
    pub(super) has_start_empty: bool,
    /// `None` unless the directory has the marker of an unfinished live migration.
    pub(super) live_migration: Option<UnfinishedLiveMigration>,
    /// `None` if there is a state machine, or a part of one.
    pub(super) without_state: Option<MissingStateFacts>,
    /// Read only for a node without data, and otherwise empty: the start of a node that has data must not
    /// depend on the disk that holds its backups.
    pub(super) host: HostEvidence,
    /// The node's record of its cluster, which is kept outside the data directory.
    pub(super) record: Option<ClusterRecord>,
    /// See [`ClusterRecord::missing_mount`].
    pub(super) missing_mount: Option<PathBuf>,
    /// See [`ClusterRecord::binding_positions`].
    pub(super) positions: Vec<RecordedPosition>,
}

/// The files beside the marker of a live migration.
pub(super) struct UnfinishedLiveMigration {
    pub(super) state: Option<PathBuf>,
    pub(super) has_log: bool,
    pub(super) has_legacy_log: bool,
}

/// What was found in and around a data directory that has no state machine.
pub(super) struct MissingStateFacts {
    /// The data directory with an absolute path, since messages must be true in any working directory.
    pub(super) dir: DataDir,
    /// Whether the write-ahead log of the Raft log exists.
    pub(super) has_log_wal: bool,
    pub(super) prior_data: PriorData,
    /// See [`PriorData::sibling_dirs`].
    pub(super) sibling_dirs: Vec<PathBuf>,
}

/// The facts about the node's state machine and Raft log.
pub(super) struct DataFacts {
    pub(super) files: DataFiles,
    pub(super) contents: Result<FileContents, StartProblem>,
    /// The paths that the node must write to, but this user may not: see [`unwritable`].
    pub(super) unwritable: Vec<PathBuf>,
}

impl StartFacts {
    pub(super) fn read(request: &StartRequest<'_>) -> Self {
        let dir = request.dir;
        let mut directory = match &request.node {
            Some(node) => DirectoryFacts::read(dir, request.backend, node),
            None => DirectoryFacts::default(),
        };
        let is_hot = |path: PathBuf| {
            hot_journal(&path).is_ok_and(|it| it.is_some()) && durable::exists(&path)
        };
        if request.caller != PlanCaller::Start && [dir.sqlite(), dir.redb()].into_iter().any(is_hot)
        {
            return Self {
                directory,
                data: None,
            };
        }
        let data = DataFiles::find(dir, request.backend).map(|files| DataFacts {
            contents: FileContents::read(&files, request),
            unwritable: unwritable(dir, &files),
            files,
        });
        if let (Some(node), Ok(data)) = (&request.node, &data)
            && !node.settings.cluster.join
            && (directory.without_state.is_some()
                || data.contents.as_ref().is_ok_and(FileContents::is_new))
        {
            directory.host = HostEvidence::read(node);
        }
        Self {
            directory,
            data: Some(data),
        }
    }
}

impl DirectoryFacts {
    fn read(dir: &DataDir, backend: Backend, config: &LoadedConfig) -> Self {
        let record = ClusterRecord::read(config);
        let mut facts = Self {
            missing_mount: record.as_ref().and_then(|it| it.missing_mount(config)),
            record,
            positions: ClusterRecord::binding_positions(config),
            files_elsewhere: files_elsewhere(dir, config),
            is_legacy: is_legacy_node(dir.path()),
            legacy_ids: legacy_node_ids(&dir.legacy_metadata()),
            has_start_empty: durable::exists(&dir.start_empty()),
            live_migration: None,
            without_state: None,
            host: HostEvidence::default(),
        };
        if durable::exists(&dir.live_migration_unfinished()) {
            let states = [dir.redb(), dir.sqlite()];
            facts.live_migration = Some(UnfinishedLiveMigration {
                state: states.into_iter().find(|it| durable::exists(it)),
                has_log: durable::exists(&dir.raft_log()),
                has_legacy_log: identify(&dir.raft_log()).is_ok_and(|(_, it)| it.is_legacy()),
            });
        }
        if !has_state(dir, backend) {
            let candidate_data_dirs = candidate_data_dirs(dir, config);
            let dir = dir.absolute();
            facts.without_state = Some(MissingStateFacts {
                has_log_wal: durable::exists(&names::raft_log_wal(&dir.raft_log())),
                prior_data: PriorData::around(&dir, config.settings.node.id, &candidate_data_dirs),
                sibling_dirs: PriorData::sibling_dirs(dir.path()),
                dir,
            });
        }
        facts
    }
}

fn files_elsewhere(dir: &DataDir, config: &LoadedConfig) -> Vec<NamedFile> {
    let mut files = config.legacy().files.clone();
    files.retain(|file| {
        let is_in_dir = durable::is_same_dir(durable::parent(&file.path), dir.path());
        durable::exists(&file.path) && !(is_in_dir && file.path.ends_with(file.standard_name))
    });
    // The configuration file and an environment variable may name the same path.
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files.dedup_by(|a, b| a.path == b.path);
    files
}

/// Whether `dir` has a state machine or a trace of one, such as a half-retired source, a SQLite companion
/// file or the marker of a restore. The decision table handles all of these.
fn has_state(dir: &DataDir, backend: Backend) -> bool {
    let mut files = vec![dir.sqlite(), dir.redb(), names::retired(&dir.redb())];
    files.push(dir.restoring());
    match backend {
        Backend::Sqlite => files.extend(names::sqlite_companions(&dir.sqlite())),
        Backend::Redb => {}
        Backend::Memory => files.extend(dir.data_files()),
    }
    // A file that cannot be examined is not missing.
    let is_missing = |error: std::io::Error| error.kind() == ErrorKind::NotFound;
    let mut found = files.iter().map(|file| durable::metadata(file));
    found.any(|found| !found.is_err_and(is_missing))
}

/// Other directories that the operator may have meant as the data directory.
fn candidate_data_dirs(dir: &DataDir, config: &LoadedConfig) -> Vec<PathBuf> {
    let mut dirs = legacy_default_dirs(config);
    // A relative path leads elsewhere if the node is not started in the directory of its configuration
    // file.
    if let Some(file) = &config.file {
        dirs.push(durable::parent(file).join(dir.path()));
    }
    dirs
}

/// The directories in which the legacy release kept its data by default. Empty if `node.data_dir` is set.
/// Under systemd, Aspen's default directory differs from the legacy one.
fn legacy_default_dirs(config: &LoadedConfig) -> Vec<PathBuf> {
    let data = Path::new("data");
    if config.is_given("node.data_dir") {
        return Vec::new();
    }
    if config.is_given("node.id") {
        return vec![data.join(format!("node-{}", config.settings.node.id))];
    }
    let names = durable::list(data).unwrap_or_default();
    let dirs = names.into_iter().map(|name| data.join(name));
    dirs.filter(|dir| dir.ends_with("node-1") || is_legacy_node(dir))
        .collect()
}

/// The data directory and the files that the node will open for writing, as far as this user may not
/// write to them. Legacy redb files are not checked, because they are only read and then replaced.
fn unwritable(dir: &DataDir, files: &DataFiles) -> Vec<PathBuf> {
    let mut written = vec![dir.path().to_owned()];
    if let Some(database) = files.database() {
        written.extend(names::with_companions(database));
    }
    if files.decision == (Decision::OpenRedb { hard_linked: false }) {
        written.extend(files.state.clone());
    }
    if !files.has_legacy_log() {
        written.push(files.log.clone());
    }
    let is_denied = |path: &PathBuf| {
        let allowed = access(path, AccessFlags::W_OK);
        matches!(allowed, Err(Errno::EACCES | Errno::EPERM))
    };
    written.retain(is_denied);
    written
}
