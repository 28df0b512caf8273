//! Does the steps of a plan. It decides nothing: `planner` has chosen the steps and their order.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::backup::{self, Backup};
use super::convert::{Conversion, Converted, convert_view, redb_open_progress, rename_into_place};
use super::hard_links::{break_database_hard_links, break_hard_link};
use super::history::{Record, RunInfo, Verified};
use super::legacy::take_over_raft_log::{self, LegacyLog};
use super::legacy::{end_ttls, file_names};
use super::planner::decide::plan::Decision;
use super::planner::lone_file::SourceView;
use super::planner::plan::{RedbToConvert, StartStep};
use super::progress::{Control, MigrationEvent};
use super::{
    MigrationError, MigrationOptions, Prepared, StorageLocation, finish, remove_leftovers,
};
use crate::config::rewrite::records_migration;
use crate::config::settings::{Backend, Verify};
use crate::format::Kind;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::fs::temporary_file::TemporaryFile;
use crate::statefile::reader::{CheckedPairs, CommitChoice, FileRole, Source};
use crate::statefile::writer;

/// Maximum size of an empty state machine; in redb it takes 1.6 MB.
const EMPTY_BYTES: u64 = 4 << 20;

/// What a start may open.
#[derive(Debug)]
pub enum Begun {
    /// Storage that needs no migration, or no more.
    Prepared(Box<Prepared>),
    /// A source that is to be served while it is migrated.
    Live(Box<LiveSource>),
}

/// A locked source whose every read is checked.
#[derive(Debug)]
pub struct LiveSource {
    pub(crate) source: Source,
    pub(crate) pairs: CheckedPairs,
}

/// Does steps, and keeps what one leaves for the next.
pub(crate) struct Executor<'a> {
    dir: &'a DataDir,
    options: &'a MigrationOptions,
    control: Control<'a>,
    info: RunInfo,
    /// Bytes of applied entries that are taken over from a legacy log.
    pub(crate) log_keep: u64,
    /// Whether the node serves from the source meanwhile.
    pub(super) is_serving: bool,
    source: Option<LiveSource>,
    log: Option<LegacyLog>,
    has_taken_over_log: bool,
    converted: Option<Converted>,
    record: Option<Record>,
    migrated_now: bool,
}

impl<'a> Executor<'a> {
    /// The caller holds the lock of `dir`.
    pub(crate) fn new(
        dir: &'a DataDir,
        options: &'a MigrationOptions,
        control: &Control<'a>,
    ) -> Self {
        Self {
            dir,
            options,
            control: control.clone(),
            info: RunInfo::now(&options.program),
            log_keep: u64::MAX,
            is_serving: false,
            source: None,
            log: None,
            has_taken_over_log: false,
            converted: None,
            record: None,
            migrated_now: false,
        }
    }

    /// Does the `steps` before a node serves, in either mode.
    pub(crate) fn begin(mut self, steps: &[StartStep]) -> Result<Begun, MigrationError> {
        steps.iter().try_for_each(|step| self.run(step))?;
        Ok(match self.source.take() {
            Some(source) => Begun::Live(source.into()),
            None => Begun::Prepared(self.into_prepared().into()),
        })
    }

    /// Does `steps`, which leave storage that needs no migration.
    pub(super) fn prepare(mut self, steps: &[StartStep]) -> Result<Prepared, MigrationError> {
        steps.iter().try_for_each(|step| self.run(step))?;
        debug_assert!(self.source.is_none());
        Ok(self.into_prepared())
    }

    fn into_prepared(self) -> Prepared {
        debug_assert!(self.log.is_none() && self.converted.is_none());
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

    fn run(&mut self, step: &StartStep) -> Result<(), MigrationError> {
        let dir = self.dir;
        let control = &self.control;
        match step {
            StartStep::UndoPartialRetire => remove_leftovers::undo_partial_retire(dir)?,
            StartStep::RemoveLeftovers(paths) => {
                remove_leftovers::remove(dir, paths)?;
                let removed = MigrationEvent::LeftoversRemoved(paths);
                control.observer.event(&removed);
            }
            StartStep::Rename { from, to } => {
                file_names::rename(from, to, control).map_err(|error| error.normalize(to, 0))?;
            }
            StartStep::Announce(decision) => self.announce(decision),
            StartStep::OpenSource(commit) => self.source = Some(self.open_source(*commit)?),
            StartStep::CheckLog(log) => {
                let path = dir.raft_log();
                let backup = self.options.backup;
                let checked = take_over_raft_log::check(&path, log, backup, self.log_keep, control);
                self.log = Some(checked?);
            }
            StartStep::RequireRoomForLog => {
                self.log
                    .iter()
                    .try_for_each(LegacyLog::require_replaceable)?;
            }
            StartStep::UnshareDatabase => break_database_hard_links(&dir.sqlite(), control)?,
            StartStep::Unshare(path) => break_hard_link(path, control)?,
            StartStep::EndTtls(keys) => end_ttls::end(&dir.sqlite(), keys)?,
            StartStep::CreateEmpty(kind) => create_empty(&target(dir, *kind), *kind)?,
            StartStep::Convert(source) => self.converted = Some(self.convert(source)?),
            StartStep::TakeOverLog => self.take_over_log()?,
            StartStep::Publish(kind) => self.publish(*kind)?,
            StartStep::RetireSource(record) => {
                self.record = Some(finish::retire_source(dir, Record::clone(record), control)?);
            }
            StartStep::RecordMigration(earlier) => {
                debug_assert!(
                    self.converted.is_none(),
                    "the configuration changes only after the commit point"
                );
                let record = self.record.take().or(earlier.as_deref().cloned());
                let finish = |it| finish::finish(dir, &dir.sqlite(), it, self.options, control);
                self.record = record.map(finish);
            }
            StartStep::RemoveStartEmpty => {
                durable::remove(&dir.start_empty())?;
                durable::fsync_parent(&dir.start_empty())?;
            }
            StartStep::Serve(_) => debug_assert!(false, "the caller opens storage"),
        }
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
        let source = redb_open_progress::open_page_by_page(&redb, commit, role, &self.control);
        let source = source.map_err(|error| MigrationError::from(error).normalize(&redb, 0))?;
        let pairs = CheckedPairs::of(&source)?;
        // The log must not be taken over for a source that cannot be served.
        source.metadata()?;
        durable::watch(&redb)?;
        // An operator may have copied it here a moment ago, and confirmed writes will build on it.
        durable::fsync(source.file(), &redb)?;
        Ok(LiveSource { source, pairs })
    }

    fn convert(&self, source: &RedbToConvert) -> Result<Converted, MigrationError> {
        debug_assert!(
            !self.has_taken_over_log,
            "the copy, which may fail, comes before the first rename"
        );
        let mut files = ConversionFiles::new(self.dir, &self.dir.redb(), source.target);
        if self.is_serving {
            durable::hold_point("convert", &self.dir.redb());
            // The catch-up may add as much to the copy as the changes take.
            let changes = durable::metadata(&self.dir.changes_path());
            files.extra_bytes = changes.map_or(0, |changes| changes.len());
        }
        if let Some(log) = &self.log {
            files.retired.push(log.path().to_owned());
            files.extra_bytes += log.needed_bytes();
        }
        let request = files.request(self.options, &self.info);
        convert_view(&request, &SourceView::at(source.commit), &self.control)
    }

    /// Surplus backups of the log are removed now, because a later start cannot tell which backup the
    /// log was made from.
    fn take_over_log(&mut self) -> Result<(), MigrationError> {
        let Some(log) = self.log.take() else {
            return Ok(());
        };
        if let Some(converted) = &self.converted {
            // The log is replaced first, so a copy that cannot be published must be noticed here.
            converted.require_verified_with_backup()?;
            converted.original().check()?;
        }
        let done = log.take_over(self.info.at, &self.control)?;
        self.has_taken_over_log = true;
        let taken_over = MigrationEvent::LogTakenOver(&done);
        self.control.observer.event(&taken_over);
        finish::prune_backups(&done.path, &done.fingerprint, self.options, &self.control);
        Ok(())
    }

    fn publish(&mut self, kind: Kind) -> Result<(), MigrationError> {
        let Some(converted) = self.converted.take() else {
            return Ok(());
        };
        converted.require_verified_with_backup()?;
        if self.log.is_some() {
            return Err(converted.cannot_publish("the legacy Raft log was not taken over"));
        }
        let redb = self.dir.redb();
        let mut control = self.control.clone();
        if self.has_taken_over_log {
            // A stop must not come between the two renames.
            control.stop = Arc::default();
        }
        if kind == Kind::Redb {
            converted.publish(&redb, true, &control)?;
            return Ok(());
        }
        let sqlite = self.dir.sqlite();
        let original = Arc::clone(converted.original());
        // `_source` keeps the lock until the source is retired.
        let (_source, mut record, backup) = converted.publish(&sqlite, false, &control)?;
        let backup_path = backup.as_ref().and_then(Backup::path_if_present);
        match original.retire(backup_path, || backup::free_name(&redb, self.info.at)) {
            Ok(backup) => finish::record_backup(&sqlite, &mut record, backup, &control),
            // There are two state machines now, and a person has to decide.
            Err(error @ MigrationError::Replaced(_)) => return Err(error),
            // The copy is published, so the node can serve. The next start tries again to retire
            // the source.
            Err(error) => control.observer.event(&MigrationEvent::NotRetired {
                source: &redb,
                error: &error,
            }),
        }
        self.record = Some(record);
        self.migrated_now = true;
        Ok(())
    }
}

/// The files of a start's conversion, which a [`Conversion`] borrows.
pub(super) struct ConversionFiles {
    source: PathBuf,
    target: PathBuf,
    target_kind: Kind,
    /// The source, and a log that is replaced in the same start.
    pub(super) retired: Vec<PathBuf>,
    pub(super) extra_bytes: u64,
}

impl ConversionFiles {
    pub(super) fn new(dir: &DataDir, source: &Path, target_kind: Kind) -> Self {
        Self {
            source: source.to_owned(),
            target: target(dir, target_kind),
            target_kind,
            retired: vec![source.to_owned()],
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
            verify: match options.verify {
                Verify::Full => Verified::Full,
                Verify::Sample => Verified::Sample,
            },
            extra_bytes: self.extra_bytes,
            files_to_retire: &self.retired,
            run_info: info,
        }
    }
}

/// The state machine of this `kind`.
fn target(dir: &DataDir, kind: Kind) -> PathBuf {
    match kind {
        Kind::Sqlite => dir.sqlite(),
        _ => dir.redb(),
    }
}

/// Creates an empty state machine.
fn create_empty(path: &Path, kind: Kind) -> Result<(), MigrationError> {
    let created = (|| {
        let temporary = TemporaryFile::create(path)?;
        match kind {
            Kind::Sqlite => writer::sqlite::create_empty(&temporary.path)?,
            _ => writer::redb::create_empty(&temporary.path, &temporary.file)?,
        }
        durable::fsync(&temporary.file, &temporary.path)?;
        rename_into_place(&temporary, path, None)?;
        Ok(durable::fsync_parent(path)?)
    })();
    created.map_err(|error: MigrationError| error.normalize(path, EMPTY_BYTES))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::settings::BackupKind;
    use crate::migration::convert::convert;
    use crate::migration::progress::{Observer, Phase};
    use crate::statefile::reader::tests::some_leaves;

    struct Silent;

    impl Observer for Silent {
        fn event(&self, _: &MigrationEvent<'_>) {}
        fn work(&self, _: Phase, _: u64, _: u64) {}
    }

    #[test]
    fn a_start_publishes_only_a_verified_copy_of_a_source_with_a_backup() {
        for (verify, backup, reason) in [
            (Verified::None, Some(BackupKind::Copy), "was not verified"),
            (Verified::Full, None, "has no backup"),
        ] {
            let scratch = tempfile::tempdir().unwrap();
            let dir = DataDir::new(scratch.path());
            some_leaves(&dir.redb());
            let before = common::contents(scratch.path());
            let options = MigrationOptions::new("a test");
            let control = Control::new(&Silent);
            let mut executor = Executor::new(&dir, &options, &control);
            let files = ConversionFiles::new(&dir, &dir.redb(), Kind::Sqlite);
            let request = Conversion {
                verify,
                backup,
                ..files.request(&options, &executor.info)
            };
            executor.converted = Some(convert(&request, &control).unwrap());

            let error = executor.run(&StartStep::Publish(Kind::Sqlite)).unwrap_err();
            let cause = std::error::Error::source(&error).unwrap().to_string();
            assert!(cause.contains(reason), "{cause}");
            assert_eq!(common::contents(scratch.path()), before);
        }
    }
}
