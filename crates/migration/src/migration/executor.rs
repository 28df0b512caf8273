//! Runs the steps that `detect` has planned. The largest of them is the migration from redb to SQLite:
//! see [`Executor::migrate`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::convert::backup::{self, Backup};
use super::convert::source_file::SourceFile;
use super::convert::{
    Conversion, Converted, Converter, IfExists, convert_with, open_source, rename_into_place,
};
use super::detect::decide::table::Decision;
use super::detect::plan::{LogToTakeOver, RedbToConvert, StartStep};
use super::detect::standalone::SourceOverrides;
use super::finish::{self, rewrite_config_and_history};
use super::hard_links::{break_database_hard_links, break_hard_link};
use super::history::{Record, RunInfo};
use super::legacy::take_over_raft_log::{self, LegacyLog};
use super::legacy::{clear_ttls, file_names};
use super::progress::{Control, MigrationEvent};
use super::{MigrationError, MigrationOptions, Prepared, StorageLocation, remove_leftovers};
use crate::datafile::reader::{CheckedPairs, Source};
use crate::redb::build::v3;
use crate::redb::check::CommitChoice;
use crate::redb::tables::FileRole;
use crate::rows::kind::FileKind;
use crate::sqlite::build;
use aspen_base::config::rewrite::records_migration;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::temporary_file::TemporaryFile;

/// Maximum size of an empty state machine; in redb it takes 1.6 MB.
const EMPTY_BYTES: u64 = 4 << 20;

/// What a start may open.
#[derive(Debug)]
pub enum StorageToOpen {
    /// Storage that is ready: it needed no migration, or the migration is done.
    Prepared(Box<Prepared>),
    /// A source that is to be served while it is migrated.
    Live(Box<LiveSource>),
}

/// The locked redb source from which a node serves during a live migration. The checksum of each page is
/// verified when the page is read.
#[derive(Debug)]
pub struct LiveSource {
    pub source: Source,
    pub pairs: CheckedPairs,
}

/// Runs the steps of a plan, and holds what one step leaves for a later one.
pub struct Executor<'a> {
    dir: &'a DataDir,
    options: &'a MigrationOptions,
    control: Control<'a>,
    info: RunInfo,
    /// Bytes of applied entries that are taken over from a legacy log.
    pub log_keep: u64,
    /// Whether the node serves from the source while these steps run, as in a live migration.
    pub(super) is_serving: bool,
    /// The source of a live migration, once it is open.
    source: Option<LiveSource>,
    /// A legacy log that was checked, and is not taken over yet.
    log: Option<LegacyLog>,
    /// The record of the migration that made the SQLite state machine, once a step has made or read it.
    record: Option<Record>,
    /// Whether these steps have copied the state machine from redb to SQLite.
    migrated_now: bool,
}

impl<'a> Executor<'a> {
    /// The caller holds the lock of `dir`.
    pub fn new(dir: &'a DataDir, options: &'a MigrationOptions, control: &Control<'a>) -> Self {
        Self {
            dir,
            options,
            control: control.clone(),
            info: RunInfo::now(&options.program),
            log_keep: u64::MAX,
            is_serving: false,
            source: None,
            log: None,
            record: None,
            migrated_now: false,
        }
    }

    /// Runs `steps` in order, up to the first that fails.
    pub fn execute(&mut self, steps: &[StartStep]) -> Result<(), MigrationError> {
        let dir = self.dir;
        for step in steps {
            match step {
                StartStep::UndoPartialRetire => remove_leftovers::undo_partial_retire(dir)?,
                StartStep::RemoveLeftovers(paths) => {
                    remove_leftovers::remove(dir, paths)?;
                    let removed = MigrationEvent::LeftoversRemoved(paths);
                    self.control.observer.event(&removed);
                }
                StartStep::RenameLegacyFile { from, to } => {
                    let renamed = file_names::rename(from, to, &self.control);
                    renamed.map_err(|error| error.normalize(to, 0))?;
                }
                StartStep::Announce(decision) => self.announce(decision),
                StartStep::OpenSource(commit) => self.source = Some(self.open_source(*commit)?),
                StartStep::CheckLog(log) => self.log = Some(self.check_log(log)?),
                StartStep::CheckLogReplaceable => {
                    if let Some(log) = &self.log {
                        log.require_replaceable()?;
                    }
                }
                StartStep::BreakDatabaseHardLinks => {
                    break_database_hard_links(&dir.sqlite(), &self.control)?
                }
                StartStep::BreakHardLink(path) => break_hard_link(path, &self.control)?,
                StartStep::ClearStaleTtls(keys) => clear_ttls::clear(&dir.sqlite(), keys)?,
                StartStep::CreateEmpty(kind) => {
                    let path = state_machine_path(dir, *kind);
                    create_empty(&path, *kind)
                        .map_err(|error| error.normalize(&path, EMPTY_BYTES))?;
                }
                StartStep::Convert(redb) if redb.target == FileKind::Sqlite => {
                    self.migrate(redb)?
                }
                StartStep::Convert(redb) => self.upgrade_redb(redb)?,
                StartStep::TakeOverLog => self.take_over_log()?,
                StartStep::RetireSource(record) => {
                    let record = Record::clone(record);
                    self.record = Some(finish::resume_retiring(dir, record, &self.control)?);
                }
                StartStep::FinishMigration(earlier) => {
                    if let Some(record) = self.record.take().or(earlier.as_deref().cloned()) {
                        self.record = Some(rewrite_config_and_history(
                            dir,
                            record,
                            self.options,
                            &self.control,
                        ));
                    }
                }
                StartStep::RemoveStartEmpty => {
                    durable::remove(&dir.start_empty())?;
                    durable::fsync_parent(&dir.start_empty())?;
                }
                StartStep::Serve(_) => debug_assert!(false, "the caller opens storage"),
            }
        }
        Ok(())
    }

    /// The migration from redb to SQLite: back up, copy, verify, rename, rewrite the configuration.
    /// The [parent module](super) says what happens if the process is killed on the way.
    fn migrate(&mut self, redb: &RedbToConvert) -> Result<(), MigrationError> {
        let files = self.conversion_files(FileKind::Sqlite);
        let request = files.request(self.options, &self.info);
        let overrides = SourceOverrides::for_commit(redb.commit);

        let converter = Converter::open(&request, &overrides, &self.control)?;
        let converted = converter.back_up_during(|converter| {
            let copy = converter.copy()?;
            converter.verify(copy)
        })?;

        let control = self.check_copy_and_take_over_log(&converted)?;
        let original = Arc::clone(converted.original());
        // The rename, which is the commit point: from here on, the copy holds the node's data.
        let (source, mut record, backup) =
            converted.publish_to(&files.target, IfExists::Fail, &control)?;

        self.retire_source(source, original, backup, &mut record)?;
        self.break_log_hard_link()?;
        let record = rewrite_config_and_history(self.dir, record, self.options, &self.control);

        self.record = Some(record);
        self.migrated_now = true;
        Ok(())
    }

    /// Replaces a legacy redb file by a copy in the current format, for a node that stays on redb.
    fn upgrade_redb(&mut self, redb: &RedbToConvert) -> Result<(), MigrationError> {
        let files = self.conversion_files(FileKind::Redb);
        let request = files.request(self.options, &self.info);
        let converted = convert_with(
            &request,
            &SourceOverrides::for_commit(redb.commit),
            &self.control,
        )?;
        let control = self.check_copy_and_take_over_log(&converted)?;
        converted.publish_to(&files.target, IfExists::Replace, &control)?;
        self.break_log_hard_link()
    }

    /// The files of a conversion to `target`. Also counts the extra space for taking over the log and, in
    /// a live migration, for the writes that the copy must catch up with.
    fn conversion_files(&self, target: FileKind) -> ConversionFiles {
        let mut files = ConversionFiles::new(self.dir, &self.dir.redb(), target);
        if self.is_serving {
            durable::test_pause_point("convert", &self.dir.redb());
            // Catching up may add as many bytes to the copy as the file of changes has.
            let changes = durable::metadata(&self.dir.changes_path());
            files.extra_bytes = changes.map_or(0, |changes| changes.len());
        }
        if let Some(log) = &self.log {
            files.to_retire.push(log.path().to_owned());
            files.extra_bytes += log.needed_bytes();
        }
        files
    }

    /// Checks that the copy may be published, and then takes over the legacy Raft log, if there is one.
    /// So the log's rename comes before the copy's. Returns the control with which to publish the copy:
    /// after the log's rename, it ignores stop requests.
    fn check_copy_and_take_over_log(
        &mut self,
        converted: &Converted,
    ) -> Result<Control<'a>, MigrationError> {
        converted.require_backup()?;
        let mut control = self.control.clone();
        if self.log.is_some() {
            // A changed source would prevent the copy's rename, so it must also prevent the log's.
            converted.original().require_unchanged()?;
            self.take_over_log()?;
            // A stop must not come between the two renames.
            control.ignore_stop_requests();
        }
        Ok(control)
    }

    /// Removes the redb file, so that only its backup remains, and notes the backup in `record`.
    /// `_source` holds the file's lock until then.
    fn retire_source(
        &self,
        _source: Source,
        original: Arc<SourceFile>,
        backup: Option<Backup>,
        record: &mut Record,
    ) -> Result<(), MigrationError> {
        let redb = self.dir.redb();
        let sqlite = self.dir.sqlite();
        let control = &self.control;
        let backup_path = backup.as_ref().and_then(Backup::path_if_present);
        match original.retire(backup_path, || backup::free_name(&redb, self.info.at)) {
            Ok(backup) => finish::record_backup(&sqlite, record, backup, control),
            // Another program has changed or replaced the source. So there are two different state
            // machines, and a person has to decide between them.
            Err(error @ MigrationError::Replaced(_)) => return Err(error),
            // The copy is published, so the node can serve. The next start tries again to retire
            // the source.
            Err(error) => control.observer.event(&MigrationEvent::NotRetired {
                source: &redb,
                error: &error,
            }),
        }
        Ok(())
    }

    /// Keeps the node from writing to a Raft log that has another hard link, such as a backup. A live
    /// migration has done this before the node began to serve.
    fn break_log_hard_link(&self) -> Result<(), MigrationError> {
        if self.is_serving {
            return Ok(());
        }
        break_hard_link(&self.dir.raft_log(), &self.control)
    }

    fn check_log(&self, log: &LogToTakeOver) -> Result<LegacyLog, MigrationError> {
        let path = self.dir.raft_log();
        let backup = self.options.backup;
        take_over_raft_log::check(&path, log, backup, self.log_keep, &self.control)
    }

    /// Takes over the checked log, if there is one. Surplus backups of the log are removed right away,
    /// because a later start cannot tell which backup the log was made from.
    fn take_over_log(&mut self) -> Result<(), MigrationError> {
        let Some(log) = self.log.take() else {
            return Ok(());
        };
        let done = log.take_over(self.info.at, &self.control)?;
        let taken_over = MigrationEvent::LogTakenOver(&done);
        self.control.observer.event(&taken_over);
        finish::prune_backups(&done.path, &done.fingerprint, self.options, &self.control);
        Ok(())
    }

    fn announce(&self, decision: &Decision) {
        let observer = self.control.observer;
        observer.event(&MigrationEvent::Decided(decision));
        if matches!(decision, Decision::FreshSqlite | Decision::FreshRedb)
            && let Some(config) = self.options.config_file.as_deref()
            && records_migration(config)
            && !durable::exists(&self.dir.raft_log())
            && !durable::exists(&self.dir.start_empty())
        {
            observer.event(&MigrationEvent::DataMissing(config));
        }
    }

    fn open_source(&self, commit: CommitChoice) -> Result<LiveSource, MigrationError> {
        let redb = self.dir.redb();
        let role = FileRole::StateMachine;
        let source = open_source::open_page_by_page(&redb, commit, role, &self.control);
        let source = source.map_err(|error| MigrationError::from(error).normalize(&redb, 0))?;
        let pairs = CheckedPairs::of(&source)?;
        // Fail now if the metadata is unreadable: the log must not be taken over for a source that cannot
        // be served.
        source.metadata()?;
        durable::watch(&redb)?;
        // An operator may have copied the source here a moment ago, so it may not be durable yet.
        // Acknowledged writes will build on it.
        durable::fsync(source.file(), &redb)?;
        Ok(LiveSource { source, pairs })
    }

    /// The result of the steps that run before the node serves, with or without a live migration.
    pub fn into_storage_to_open(mut self) -> StorageToOpen {
        match self.source.take() {
            Some(source) => StorageToOpen::Live(source.into()),
            None => StorageToOpen::Prepared(self.into_prepared().into()),
        }
    }

    /// The result of a plan without a live migration, or of the steps that a live migration runs while
    /// the node serves.
    pub(super) fn into_prepared(self) -> Prepared {
        debug_assert!(self.log.is_none() && self.source.is_none());
        Prepared {
            storage: match self.options.backend {
                Backend::Sqlite => StorageLocation::Sqlite(self.dir.sqlite()),
                Backend::Redb => StorageLocation::Redb(self.dir.redb()),
                Backend::Memory => StorageLocation::Memory(self.dir.memory_snapshot()),
            },
            record: self.record,
            migrated_now: self.migrated_now,
        }
    }
}

/// The files of a start's conversion, which a [`Conversion`] borrows.
pub(super) struct ConversionFiles {
    source: PathBuf,
    target: PathBuf,
    target_kind: FileKind,
    /// The source, and a log that is replaced in the same start.
    pub(super) to_retire: Vec<PathBuf>,
    pub(super) extra_bytes: u64,
}

impl ConversionFiles {
    pub(super) fn new(dir: &DataDir, source: &Path, target_kind: FileKind) -> Self {
        Self {
            source: source.to_owned(),
            target: state_machine_path(dir, target_kind),
            target_kind,
            to_retire: vec![source.to_owned()],
            extra_bytes: 0,
        }
    }

    pub(super) fn request<'r>(
        &'r self,
        options: &MigrationOptions,
        info: &'r RunInfo,
    ) -> Conversion<'r> {
        Conversion {
            source: &self.source,
            target: &self.target,
            target_kind: self.target_kind,
            for_legacy: false,
            backup: Some(options.backup),
            extra_bytes: self.extra_bytes,
            files_to_retire: &self.to_retire,
            run_info: info,
        }
    }
}

fn state_machine_path(dir: &DataDir, kind: FileKind) -> PathBuf {
    match kind {
        FileKind::Sqlite => dir.sqlite(),
        _ => dir.redb(),
    }
}

/// Creates an empty state machine.
fn create_empty(path: &Path, kind: FileKind) -> Result<(), MigrationError> {
    let temporary = TemporaryFile::create(path)?;
    match kind {
        FileKind::Sqlite => build::create_empty(&temporary.path)?,
        _ => v3::create_empty(&temporary.path, &temporary.file)?,
    }
    durable::fsync(&temporary.file, &temporary.path)?;
    rename_into_place(&temporary, path, None)?;
    Ok(durable::fsync_parent(path)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::datafile::reader::tests::some_leaves;
    use crate::migration::convert::convert;
    use crate::migration::progress::{Observer, Phase};

    struct Silent;

    impl Observer for Silent {
        fn event(&self, _: &MigrationEvent<'_>) {}
        fn work(&self, _: Phase, _: u64, _: u64) {}
    }

    #[test]
    fn a_start_publishes_only_a_copy_of_a_source_with_a_backup() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = DataDir::new(scratch.path());
        some_leaves(&dir.redb());
        let before = common::contents(scratch.path());
        let options = MigrationOptions::new("a test");
        let control = Control::new(&Silent);
        let mut executor = Executor::new(&dir, &options, &control);
        let files = ConversionFiles::new(&dir, &dir.redb(), FileKind::Sqlite);
        let request = Conversion {
            backup: None,
            ..files.request(&options, &executor.info)
        };
        let converted = convert(&request, &control).unwrap();

        let error = executor
            .check_copy_and_take_over_log(&converted)
            .err()
            .unwrap();
        drop(converted);
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(cause.contains("has no backup"), "{cause}");
        assert_eq!(common::contents(scratch.path()), before);
    }
}
