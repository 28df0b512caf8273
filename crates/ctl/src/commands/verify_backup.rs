//! Describes a state machine or a backup, and verifies its integrity.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::CtlError;
use crate::files::compressed;
use crate::files::spool::{self, InputStream};
use crate::{output, progress};
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::model::rfc3339;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::api::responses::Position;
use aspen_base::telemetry::Chain;
use aspen_migration::datafile::reader::{LockedSource, Source};
use aspen_migration::migration::MigrationError;
use aspen_migration::migration::detect::messages::{corruption, report};
use aspen_migration::migration::detect::standalone::{SourceOverrides, require_flushed};
use aspen_migration::redb::tables::FileRole;
use aspen_migration::rows::backup_contents::Contents;
use aspen_migration::rows::kind::FileKind;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::backup;
use aspen_migration::sqlite::vfs::arriving_pages::ArrivingPages;
use aspen_node::store;

/// A state machine that was read from end to end.
#[derive(Serialize)]
pub(crate) struct VerifiedBackup {
    pub(crate) path: String,
    /// `sqlite`, or `redb` with its format version.
    pub(crate) format: String,
    pub(crate) keys: u64,
    /// The xxh3-128 digest of all pairs, the same that `/admin/digest` reports.
    pub(super) checksum: String,
    /// The number of records of idempotent writes.
    pub(super) idempotency_keys: u64,
    pub(super) idempotency_checksum: String,
    pub(super) last_applied: Option<Position>,
    /// The id of the cluster that wrote the file; `None` if the file records no id, as in the
    /// legacy release.
    pub(super) cluster_id: Option<String>,
    /// The ids of that cluster's members, learners included.
    pub(crate) members: Vec<u64>,
    /// When the file was made, if it is a backup.
    pub(crate) backed_up_at: Option<String>,
    /// The program and the time of the latest migration or restore that the file records. Only a
    /// SQLite file has such records.
    pub(super) migrated_by: Option<String>,
    /// The summary of the data as it was just read. `aspenctl backup` saves it in a new backup.
    #[serde(skip)]
    pub(super) contents: Contents,
    /// Whether the rows were compared with a running checksum.
    #[serde(skip)]
    pub(super) has_checksum: bool,
}

impl VerifiedBackup {
    /// Whether it has neither a key nor an entry.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys == 0 && self.last_applied.is_none()
    }
}

/// Resolves the symbolic links of a path from the command line. Fails if the file is compressed, or
/// is a backup and has companions beside it: see [`require_no_companions`].
pub(crate) fn resolve_path(path: &Path) -> Result<PathBuf, CtlError> {
    let path = durable::follow(path).map_err(CtlError::file("read", path))?;
    if durable::is_dir(&path) {
        let reason = format!("{} is a directory; name a file in it", path.display());
        return Err(CtlError::Data(reason));
    }
    let mut start = [0; 8];
    let marked = durable::open(&path).and_then(|file| {
        file.read_exact_at(&mut start, 0)?;
        backup::is_marked(&file)
    });
    let json = "is JSON, not a backup; `aspenctl import` reads an export into a running cluster";
    let json = start.starts_with(b"{\"").then(|| json.to_owned());
    if let Some(what) = compressed::describe(&start).or(json) {
        return Err(CtlError::Data(format!("{} {what}", path.display())));
    }
    if marked.unwrap_or(false) {
        require_no_companions(&path)?;
    }
    Ok(path)
}

/// The backup that `path` names: itself, or if it is a directory, the one with the latest entry. The time
/// only breaks ties, because a later backup may be of a member that lags. The entries of different
/// clusters cannot be compared, so the operator must choose between those.
pub(crate) fn newest_in(path: &Path) -> Result<PathBuf, CtlError> {
    let Some(dir) = durable::follow(path)
        .ok()
        .filter(|path| durable::is_dir(path))
    else {
        return Ok(path.to_owned());
    };
    let mut backups = Vec::new();
    for name in durable::list(&dir).map_err(CtlError::file("read", &dir))? {
        let file = dir.join(&name);
        let name = name.to_string_lossy();
        if name.contains(names::TEMPORARY) || durable::require_file(&file).is_err() {
            continue;
        }
        let reason = match Candidate::read(&file) {
            Ok(Some(backup)) => {
                backups.push(backup);
                continue;
            }
            Ok(None) => format!(
                "{} has no readable backup time; to use it, name the file",
                file.display()
            ),
            Err(error) => Chain(&error).to_string(),
        };
        // It may be the newest backup.
        if name.ends_with(".db") {
            output::stderr_line(&format!("Warning: skipped, because {reason}"));
        }
    }
    backups.sort_unstable_by(|a, b| b.cmp(a));
    backups.dedup_by(|a, b| a.cluster == b.cluster);
    if backups.len() > 1 {
        backups.sort_by_key(|backup| backup.made_at);
        let choices = Vec::from_iter(backups.iter().map(Candidate::describe));
        return Err(CtlError::Usage(format!(
            "{} holds backups of several clusters; name one file. These are the latest of each:\n  {}",
            dir.display(),
            choices.join("\n  ")
        )));
    }
    let none = || CtlError::Data(format!("{} holds no backup; name a file", dir.display()));
    backups.pop().map(|backup| backup.path).ok_or_else(none)
}

/// A backup in a directory. Of two of one cluster, the greater is the better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    cluster: Option<String>,
    last_applied: Option<LogId>,
    made_at: OffsetDateTime,
    path: PathBuf,
    keys: u64,
}

impl Candidate {
    /// `None` for a state machine that `aspenctl backup` did not save, or whose summary is corrupt.
    fn read(path: &Path) -> Result<Option<Self>, SourceError> {
        let metadata = Source::peek(path, FileRole::StateMachine)?.metadata_without_ttls()?;
        Ok(metadata.backup.as_ref().and_then(|summary| {
            Some(Self {
                cluster: metadata.cluster_id().map(str::to_owned),
                last_applied: metadata.last_applied,
                made_at: OffsetDateTime::parse(&summary.made_at, &Rfc3339).ok()?,
                path: path.to_owned(),
                keys: summary.keys,
            })
        }))
    }

    fn describe(&self) -> String {
        format!(
            "{}: {}, made at {}, cluster {}",
            self.path.display(),
            output::keys(self.keys),
            rfc3339(self.made_at),
            self.cluster.as_deref().unwrap_or("unknown")
        )
    }
}

/// Fails if there are companions beside `path`, which SQLite would replay into a backup at that
/// path. A backup has no companions of its own.
pub(super) fn require_no_companions(path: &Path) -> Result<(), CtlError> {
    let mut companions = names::sqlite_companions(path).to_vec();
    companions.retain(|path| durable::exists(path));
    let Some(first) = companions.first() else {
        return Ok(());
    };
    Err(CtlError::Data(format!(
        "{} belongs to another database, and SQLite would replay it into the backup {}; if that database \
         is no longer needed, run: {}",
        first.display(),
        path.display(),
        shell_quote::remove(&companions)
    )))
}

/// Reads all of `path`. Verifies the checksums of a redb file, or the structure and the indexes of
/// a SQLite file. If the file is a backup, also compares its data with the summary saved in it.
pub(crate) fn examine(path: &Path) -> Result<VerifiedBackup, CtlError> {
    Ok(examine_and_keep(path)?.0)
}

/// Like [`examine`], and also returns the file, which stays locked.
pub(super) fn examine_and_keep(path: &Path) -> Result<(VerifiedBackup, Source), CtlError> {
    let path = &resolve_path(path)?;
    let dir = DataDir::new(durable::parent(path));
    let mut node_files = dir.data_files().to_vec();
    node_files.push(dir.legacy_sqlite_log());
    read_and_keep(path).map_err(|error| match error {
        CtlError::Source(error) if !names::is_among(path, &node_files) => {
            advise_for_backup(error.into())
        }
        CtlError::Source(error) if error.exit() == Exit::Data => {
            CtlError::Data(corruption::explain(&error.into()))
        }
        error => error,
    })
}

/// Like [`examine`], for a backup that a node has just checked and sent. If its `pages` have arrived intact,
/// its structure is not checked again. Its rows are still read, for their digest.
pub(super) fn examine_received(
    path: &Path,
    pages: &ArrivingPages,
) -> Result<VerifiedBackup, CtlError> {
    if !pages.are_intact() {
        return examine(path);
    }
    let mut source = open(path)?;
    source.set_sort_dir(durable::parent(path));
    source.sort();
    read_rows(&mut source, path)
}

/// Adds the next step to an `error` in reading a backup.
pub(crate) fn advise_for_backup(error: MigrationError) -> CtlError {
    if error.exit() != Exit::Data {
        return error.into();
    }
    CtlError::Data(corruption::explain_for_backup(&error))
}

/// Locks and opens the state machine `path`, at the commit at which a start would read it.
pub(super) fn open(path: &Path) -> Result<Source, SourceError> {
    let locked = LockedSource::lock(path, Arc::default())?;
    let overrides = SourceOverrides::for_commit(SourceOverrides::read(path).commit);
    warn_of(path, &overrides);
    locked.at(overrides.commit).open()
}

/// Prints what the Raft log beside `path` says about it.
pub(super) fn warn_of(path: &Path, overrides: &SourceOverrides) {
    let lacking = require_flushed(path).err().map(|error| error.to_string());
    for warning in report::of_overrides(path, overrides)
        .into_iter()
        .chain(lacking)
    {
        output::stderr_line(&format!("Warning: {warning}"));
    }
}

/// Like [`examine`], without advice in its errors.
pub(crate) fn read_all(path: &Path) -> Result<VerifiedBackup, CtlError> {
    Ok(read_and_keep(path)?.0)
}

fn read_and_keep(path: &Path) -> Result<(VerifiedBackup, Source), CtlError> {
    let mut source = open(path)?;
    source.set_sort_dir(durable::parent(path));
    source.check_integrity(FileRole::StateMachine)?;
    Ok((read_rows(&mut source, path)?, source))
}

fn read_rows(source: &mut Source, path: &Path) -> Result<VerifiedBackup, CtlError> {
    let metadata = source.metadata()?;
    let bar = progress::keys();
    let digest = |source: &Source| store::digest_file(source, &metadata, &|| bar.inc(1));
    let (digests, has_checksum) = digest(source).or_else(|error| {
        source.fall_back_to_backend(error)?;
        bar.reset();
        digest(source)
    })?;
    bar.finish_and_clear();
    let pairs = digests.pairs;
    let idempotency_digest = digests.idempotency;
    let rows = source.rows()?;
    if rows != pairs.rows {
        let (path, found) = (path.display(), pairs.rows);
        return Err(CtlError::Data(format!(
            "{path} is corrupt: it reports {rows} keys, but {found} were read"
        )));
    }
    let contents = metadata.contents(pairs, idempotency_digest);
    metadata.require_intact_backup(path, &contents)?;
    let identity = source.identity();
    let record = source.newest_record()?;
    let record = record.and_then(|text| serde_json::from_str::<serde_json::Value>(&text).ok());
    let cluster_id = metadata.cluster_id().map(str::to_owned);
    let members = metadata.membership.map(|stored| stored.membership.nodes);
    Ok(VerifiedBackup {
        path: path.display().to_string(),
        format: match (identity.kind, identity.version) {
            (FileKind::Sqlite, _) => "sqlite".to_owned(),
            (_, version) => format!("redb v{}", version.unwrap_or_default()),
        },
        keys: pairs.rows,
        checksum: pairs.to_string(),
        idempotency_keys: idempotency_digest.rows,
        idempotency_checksum: idempotency_digest.to_string(),
        last_applied: metadata.last_applied.map(Position::from),
        cluster_id,
        members: members.map_or(Vec::new(), |nodes| nodes.into_keys().collect()),
        contents,
        has_checksum,
        backed_up_at: metadata.backup.map(|backup_info| backup_info.made_at),
        migrated_by: record.and_then(|record| {
            let (program, at) = (
                record["program"].as_str()?,
                record["completed_at"].as_str()?,
            );
            Some(format!("{program} at {at}"))
        }),
    })
}

/// Examines `path` and prints the result. Never returns false: a corrupt file is an error.
pub(crate) fn verify(path: &Path, json: bool) -> Result<bool, CtlError> {
    let verified = match InputStream::open(path)? {
        Some(stream) => VerifiedBackup {
            path: stream.name.clone(),
            ..stream.as_file(&spool::temporary_place(), examine)?
        },
        None => examine(path)?,
    };
    if json {
        output::json(&verified)?;
        return Ok(true);
    }
    let applied = verified.last_applied.as_ref();
    let applied = applied.map_or("nothing".to_owned(), |id| {
        format!("term={}, index={}", id.term, id.index)
    });
    let members: Vec<_> = verified.members.iter().map(u64::to_string).collect();
    let verdict =
        if verified.format == "sqlite" && verified.backed_up_at.is_none() && !verified.has_checksum
        {
            "Structure and indexes are valid. The file has no checksums to verify its values."
        } else {
            "Every checksum and index was verified: the file is intact."
        };
    let rows = [
        ("File", verified.path),
        ("Format", verified.format),
        ("Keys", verified.keys.to_string()),
        ("Checksum", verified.checksum),
        ("Last applied", applied),
        ("Cluster", verified.cluster_id.unwrap_or_default()),
        ("Members", members.join(", ")),
        ("Backed up at", verified.backed_up_at.unwrap_or_default()),
        ("Migrated by", verified.migrated_by.unwrap_or_default()),
    ];
    for (name, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
        output::line(&format!("{name:<14}{value}"))?;
    }
    output::line(verdict)?;
    Ok(true)
}
