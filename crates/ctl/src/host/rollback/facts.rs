//! Reads all that the plan of a rollback depends on.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::legacy_unit;
use crate::error::CtlError;
use crate::host::facts::files::FileListing;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::start::Space;
use crate::host::facts::{programs, wrapper};
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::service::NODE_PROGRAM;
use crate::host::service::backend_choice::{chooses_redb, text_with_sqlite};
use crate::host::service::drop_ins::for_instance;
use crate::host::steps::legacy_files;
use crate::host::upgrade_record::UpgradeRecord;
use crate::host::wait::MEMBERS_TIMEOUT;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::model::entry::{Entry, Payload, Request};
use aspen_migration::migration::detect::raft_log::stored_log::StoredLog;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::migration::legacy::limits::{DataShape, limits};
use aspen_migration::raft_log;
use aspen_migration::rows::kind::FileKind;

pub(super) const BACKEND_VARIABLE: &str = "ASPEN_STORAGE_BACKEND";

pub(super) struct RollbackFacts {
    pub(super) record: UpgradeRecord,
    pub(super) files: FileListing,
    /// The paths at which a legacy program hides a packaged one.
    pub(super) shadowing_paths: Vec<PathBuf>,
    /// Whether the package has the path of the legacy program.
    pub(super) is_program_overwritten: bool,
    /// The files that must be edited, because they would override the backend that a drop-in chooses.
    pub(super) files_that_choose_redb: Vec<PathBuf>,
    pub(super) data: DataState,
    pub(super) is_service_up: bool,
    /// How long the other members may be silent.
    pub(super) silence_timeout: Duration,
}

/// What the data directory holds.
pub(super) enum DataState {
    /// The legacy node has never been stopped.
    InUseByLegacyNode,
    /// The files of a legacy node on SQLite, and no others.
    FitsLegacyNode,
    /// Such files are ready, or half in place.
    Swapping,
    Empty,
    /// Files that must be converted. The figures are missing if a start renames them at this moment.
    ToConvert {
        is_live_migration: bool,
        figures: Option<Box<DataFigures>>,
    },
}

pub(super) struct DataFigures {
    pub(super) summary: DataSummary,
    /// The writes of a live migration reach a state machine only with its copy, so it needs two.
    pub(super) copies: u64,
    pub(super) space: Space,
    pub(super) shape: DataShape,
}

impl RollbackFacts {
    /// Fails if the legacy node could not run again.
    pub(super) fn read(record: &UpgradeRecord, host: &HostFacts) -> Result<Self, CtlError> {
        let mut facts = Self::read_files(record, host);
        if host.running_legacy_node(&record.legacy.unit).is_none() {
            facts.read_legacy_unit(host)?;
            require_same_data(record, host)?;
            host.record_bound_units(&record.new_unit(), &mut facts.record)?;
            facts.data = DataState::read(&DataDir::new(&record.data_dir));
        }
        Ok(facts)
    }

    pub(super) fn read_files(record: &UpgradeRecord, host: &HostFacts) -> Self {
        let shadowing_paths = programs::shadowing_paths();
        let service = host.node(&record.new_unit());
        Self {
            record: record.clone(),
            files: FileListing::read(record.directories(&shadowing_paths)),
            shadowing_paths,
            is_program_overwritten: programs::is_packaged_node(&record.legacy.program),
            files_that_choose_redb: Vec::new(),
            data: DataState::InUseByLegacyNode,
            is_service_up: service.is_some_and(|node| node.unit.is_up()),
            silence_timeout: MEMBERS_TIMEOUT,
        }
    }

    /// Fails if the legacy unit could not run on SQLite.
    pub(super) fn read_legacy_unit(&mut self, host: &HostFacts) -> Result<(), Refusal> {
        self.require_legacy_files()?;
        self.require_legacy_program()?;
        self.record.legacy.listen = legacy_unit::check(&self.record, &self.files)?;
        self.files_that_choose_redb = files_that_choose_redb(&self.record, &self.files, host)?;
        Ok(())
    }

    pub(super) fn require_legacy_files(&self) -> Result<(), Refusal> {
        let legacy = &self.record.legacy;
        let is_present = |path: &Path| self.record.present_place(path, &self.files).is_some();
        let gone = |path: &Path| Err(Refusal::LegacyFileGone(path.to_owned()));
        let Some(unit_file) = &legacy.unit_file else {
            return Err(Refusal::Overwritten("unit"));
        };
        // An upgrade may have given the unit a copy of its template.
        if !is_present(unit_file) && !is_present(&for_instance(unit_file, &legacy.unit)) {
            return gone(unit_file);
        }
        Ok(())
    }

    pub(super) fn require_legacy_program(&self) -> Result<(), Refusal> {
        let program = &self.record.legacy.program;
        if self.is_program_overwritten {
            let kept = programs::kept_name(Path::new(NODE_PROGRAM));
            if !self.files.has(&kept) {
                return Err(Refusal::LegacyFileGone(kept));
            }
        } else if !self.files.has(program) && !self.files.has(&programs::kept_name(program)) {
            return Err(Refusal::LegacyFileGone(program.clone()));
        }
        Ok(())
    }
}

impl DataState {
    fn read(dir: &DataDir) -> Self {
        if legacy_files::is_swapping(dir) {
            return Self::Swapping;
        }
        if legacy_files::suits_legacy_node(dir) {
            return Self::FitsLegacyNode;
        }
        if !durable::has_node_data(dir.path()) {
            return Self::Empty;
        }
        let is_live_migration = durable::exists(&dir.live_migration_unfinished());
        let copies = 1 + u64::from(is_live_migration);
        // The conversion checks again.
        let summary = DataSummary::read(dir).ok().flatten();
        let figures = summary.map(|summary| DataFigures {
            copies,
            space: Space::read(dir.path(), copies * summary.bytes_for_copy()),
            shape: shape_of(&summary),
            summary,
        });
        Self::ToConvert {
            is_live_migration,
            figures: figures.map(Box::new),
        }
    }
}

fn shape_of(data: &DataSummary) -> DataShape {
    DataShape {
        snapshot_bytes: data.legacy_snapshot_bytes(),
        members: data.membership.nodes.len(),
        most_pairs: most_pairs_in(&data.log),
    }
}

/// The warnings of a rollback, for a legacy node that an undo may have put on SQLite.
pub(in crate::host) fn legacy_limits(dir: &DataDir) -> Vec<String> {
    match DataSummary::read(dir) {
        Ok(Some(data)) if data.backend == FileKind::Sqlite => {
            let limits = limits(FileKind::Sqlite, shape_of(&data));
            limits.iter().map(|limit| format!("{limit}.")).collect()
        }
        _ => Vec::new(),
    }
}

/// The pairs of the largest `SetMulti` in a Raft log, as far as it can be read beside its node.
fn most_pairs_in(path: &Path) -> usize {
    let Ok(stored) = StoredLog::peek(path) else {
        return 0;
    };
    let mut most = 0;
    let mut count = |entry: Entry| {
        if let Payload::Normal(Request::SetMulti { pairs }) = &entry.payload {
            most = most.max(pairs.len());
        }
    };
    let _ = stored.for_each_entry(0, &mut count);
    let in_wal = raft_log::entries_in_wal(path, &stored.records, stored.last);
    in_wal.into_iter().flatten().for_each(count);
    most
}

/// What is left in the former directory of a service that has moved may be old.
fn require_same_data(record: &UpgradeRecord, host: &HostFacts) -> Result<(), Refusal> {
    let service = host.node(&record.new_unit());
    let Some(service) = service.filter(|it| record.is_complete && it.has_run) else {
        return Ok(());
    };
    if durable::is_same_dir(&service.data_dir, &record.data_dir) {
        return Ok(());
    }
    if durable::has_node_data(&record.data_dir) {
        let (former, present) = (record.data_dir.display(), service.data_dir.display());
        let reason = format!(
            "they lead to {present}, but the upgrade left the data in {former}, and both hold a store. \
             Overwrite neither. If the configuration was replaced by mistake, save any new keys (aspenctl \
             export), set node.data_dir to {former}, and restart the node. Only if you have copied the \
             data to {present} on purpose, set the old files in {former} aside"
        );
        let unit = record.new_unit();
        return Err(Refusal::Settings { unit, reason });
    }
    Err(Refusal::DataMoved {
        former: record.data_dir.clone(),
        present: service.data_dir.clone(),
    })
}

fn files_that_choose_redb(
    record: &UpgradeRecord,
    listing: &FileListing,
    host: &HostFacts,
) -> Result<Vec<PathBuf>, Refusal> {
    let legacy = &record.legacy;
    let mut command = legacy.command.clone();
    command
        .variables
        .insert(BACKEND_VARIABLE.into(), "sqlite".into());
    let is_on_sqlite = |node: &wrapper::WrappedNode| {
        let backend = node.launch.variables.get(BACKEND_VARIABLE);
        backend.is_some_and(|it| it.to_ascii_lowercase().starts_with("sql"))
    };
    let wrapped = wrapper::follow(&command, &|text| text);
    let is_understood = wrapped.is_understood && wrapped.program == legacy.program;
    if is_understood && is_on_sqlite(&wrapped) {
        return Ok(Vec::new());
    }
    let edited = wrapper::follow(&command, &text_with_sqlite);
    let fixed = |file: &PathBuf, other| Refusal::FixedBackend {
        unit: legacy.unit.clone(),
        file: file.clone(),
        other,
    };
    let mut files = edited.scripts.clone();
    if command
        .arguments
        .iter()
        .any(|word| word.contains(BACKEND_VARIABLE))
    {
        files.extend(legacy.unit_file.iter().chain(&legacy.drop_ins).cloned());
    }
    if let Some(file) = files.first().filter(|_| !is_on_sqlite(&edited)) {
        return Err(fixed(file, None));
    }
    let text_of = |file: &PathBuf| {
        let aside = record.displaced(file).filter(|file| file.is_aside(listing));
        read_text(aside.map_or(file, |file| &file.aside)).unwrap_or_default()
    };
    // The legacy node has got its backend from somewhere.
    if !legacy.command.variables.contains_key(BACKEND_VARIABLE)
        && !files
            .iter()
            .any(|it| text_of(it).contains(BACKEND_VARIABLE))
    {
        return Err(Refusal::Settings {
            unit: legacy.unit.clone(),
            reason: format!("this command cannot find where its wrapper sets {BACKEND_VARIABLE}"),
        });
    }
    files.retain(|file| chooses_redb(&text_of(file)));
    for other in host
        .legacy_nodes()
        .filter(|node| node.unit.name != legacy.unit)
    {
        if let Some(file) = other.setting_files().iter().find(|it| files.contains(it)) {
            return Err(fixed(file, Some(other.unit.name.clone())));
        }
    }
    Ok(files)
}
