//! Reads all that the plan of an upgrade depends on.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::config::{self, ServiceConfig};
use super::legacy_node::NodeToUpgrade;
use super::sandbox::{self, SandboxNeeds, ServiceUnit};
use super::stage::UpgradeStage;
use super::{kept_unit, running_node};
use crate::error::CtlError;
use crate::host::facts::files::FileListing;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::programs;
use crate::host::facts::start::StartFacts;
use crate::host::service::drop_ins::{self, for_instance};
use crate::host::service::{self, LOCAL_UNITS};
use crate::host::setup::own_unit;
use crate::host::steps::legacy_files;
use crate::host::systemd::UnitFacts;
use crate::host::upgrade_record::{DisplacedFile, UpgradeRecord};
use crate::host::{read_text, rollback};
use aspen_base::config::launch::Launch;
use aspen_base::config::translate::is_legacy_variable;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::fs::durable::{self, system_files::FileOwner};
use aspen_base::fs::names::DataDir;
use aspen_migration::migration::detect::summary::DataSummary;

/// The packaged units wait for it, and nothing else on the machine may have asked for it yet.
pub(super) const NETWORK: &str = "network-online.target";

pub(super) struct UpgradeFacts {
    pub(super) record: UpgradeRecord,
    pub(super) stage: UpgradeStage,
    pub(super) warnings: Vec<String>,
    pub(super) files: FileListing,
    pub(super) config: ServiceConfig,
    /// The user of the packaged services.
    pub(super) owner: FileOwner,
    /// The text of [`UpgradeRecord::new_drop_in`].
    pub(super) drop_in: String,
    /// `None` unless the node stays in its unit.
    pub(super) note: Option<UnitNote>,
    /// The units that matter here, and that run or are starting.
    pub(super) running_units: Vec<String>,
    /// Whether the service has taken the legacy node's place already.
    pub(super) is_service_up: bool,
    /// Why a rollback could not bring the legacy node back, if it could not.
    pub(super) rollback_problem: Option<String>,
    /// The paths at which a legacy program hides a packaged one.
    pub(super) shadowing_paths: Vec<PathBuf>,
    pub(super) template: LegacyTemplate,
    /// Whether the legacy unit's file is a symbolic link.
    pub(super) is_unit_linked: bool,
    pub(super) data: Option<DataSummary>,
    /// Whether a rollback has left the data files half exchanged.
    pub(super) is_swapping: bool,
    /// `None` where a dry run of the start would tell nothing.
    pub(super) start: Option<StartFacts>,
}

/// A legacy template `aspen-node@.service` hides the packaged one. Each of its instances gets a copy,
/// which works as before, and then the template is set aside.
#[derive(Debug, Default)]
pub(super) struct LegacyTemplate {
    pub(super) missing_copies: Vec<TemplateCopy>,
    /// The template and its drop-ins.
    pub(super) files: Vec<DisplacedFile>,
}

#[derive(Debug)]
pub(super) struct TemplateCopy {
    pub(super) unit: String,
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
    pub(super) text: String,
}

impl UpgradeFacts {
    pub(super) fn read(
        node: NodeToUpgrade,
        host: &HostFacts,
        is_live: bool,
    ) -> Result<Self, CtlError> {
        let mut record = node.record;
        let is_new = node.stage == UpgradeStage::New;
        host.record_bound_units(&record.legacy.unit.clone(), &mut record)?;
        let owner = service::owner()?;
        let shadowing_paths = programs::shadowing_paths();
        let files = FileListing::read(record.directories(&shadowing_paths));
        let unit = record.legacy.unit.clone();
        let note = record
            .keeps_unit()
            .then(|| kept_unit::note_of(&unit, &record.data_dir, host));
        let mut config = if let Some(note) = &note {
            kept_unit::expected_config(&mut record, note, is_live)?
        } else {
            let mut launch = ServiceUnit::read(&record, &files)?.launch()?;
            if is_new {
                record.hidden_variables = hidden_variables(&launch, &node.legacy_variables);
            }
            launch
                .variables
                .retain(|name, _| !record.hidden_variables.contains(name));
            ServiceConfig::read(&record, &files, launch, node.stage, is_live)?
        };
        config.loaded = config.loaded.with_legacy(node.legacy_settings);
        let drop_in = match (&note, &record.kept_unit) {
            (Some(note), Some(kept)) => {
                let mut lines = drop_ins::kept_unit_variables(&unit);
                lines.retain(|line| !kept.lines.contains(line));
                lines.extend_from_slice(&kept.lines);
                own_unit::drop_in(&UnitFacts::of(&unit)?, note, &lines)
            }
            _ => sandbox::drop_in(&record, &config.loaded, owner),
        };
        let names = [
            record.legacy.unit.clone(),
            record.new_unit(),
            NETWORK.into(),
        ];
        let running = UnitFacts::of_all(&names)?
            .into_iter()
            .filter(UnitFacts::is_up);
        let running_units: Vec<_> = running.map(|unit| unit.name).collect();
        let dir = DataDir::new(&record.data_dir);
        let unit_file = durable::metadata(&Path::new(LOCAL_UNITS).join(&record.legacy.unit));
        Ok(Self {
            stage: node.stage,
            warnings: node.warnings,
            owner,
            drop_in,
            note,
            is_service_up: !is_new
                && running_units.contains(&record.new_unit())
                && (!record.keeps_unit() || files.has(&record.new_drop_in()))
                && !is_legacy_up(&record, host),
            running_units,
            rollback_problem: None,
            shadowing_paths,
            template: LegacyTemplate::read(&record, host),
            is_unit_linked: unit_file.is_ok_and(|file| file.is_symlink()),
            // If the files cannot be read, the dry run of the start says why.
            data: DataSummary::read(&dir).ok().flatten(),
            is_swapping: legacy_files::is_swapping(&dir),
            start: None,
            record,
            files,
            config,
        })
    }

    pub(super) fn is_new(&self) -> bool {
        self.stage == UpgradeStage::New
    }

    pub(super) fn is_up(&self, unit: &str) -> bool {
        self.running_units.iter().any(|running| running == unit)
    }

    /// Adds whether the service would start, and whether a rollback would work. An undo does without
    /// these checks: it has nothing to lose by trying.
    pub(super) fn read_checks(&mut self, host: &HostFacts) -> Result<(), CtlError> {
        // A file that has come back is not set aside yet, although the record is complete.
        let mut record = self.record.clone();
        record.is_complete &= self.stage != UpgradeStage::Disturbed;
        self.rollback_problem = rollback::problem(&record, host);
        let is_unmounted = self.record.keeps_unit() && !self.is_new() && self.data.is_none();
        if self.is_service_up || is_unmounted {
            return Ok(());
        }
        if self.is_new()
            && !self.record.keeps_unit()
            && let Some(node) = host.node(&self.record.legacy.unit)
        {
            config::require_same_protection(node, &self.config.loaded, &self.record.service)?;
        }
        if let Some(data) = &self.data
            && is_legacy_up(&self.record, host)
        {
            running_node::require_intact(&self.record.legacy.unit, data)?;
        }
        let nodes = self
            .record
            .units()
            .into_iter()
            .filter_map(|unit| host.node(&unit));
        let addresses = nodes
            .flat_map(|node| &node.process)
            .flat_map(|process| &process.listens_on);
        let needs = SandboxNeeds::read(
            &self.config.loaded,
            addresses.map(SocketAddr::port).collect(),
        );
        if !self.record.keeps_unit() {
            ServiceUnit::read(&self.record, &self.files)?.try_sandbox(&self.drop_in, &needs)?;
        }
        if !self.is_swapping && !self.record.must_rejoin() {
            let is_in_use = self.is_up(&self.record.legacy.unit) || legacy_files::is_catching_up();
            let data = self.data.as_ref();
            self.start = Some(StartFacts::read(&self.config.loaded, data, is_in_use));
        }
        Ok(())
    }
}

/// The variables of `service` that would override its configuration: those of the legacy node, which may
/// have read the same environment files.
fn hidden_variables(service: &Launch, legacy_variables: &[String]) -> Vec<String> {
    let was_given = |name: &String| name.starts_with("ASPEN_") && legacy_variables.contains(name);
    let names = service.variables.keys().cloned();
    names
        .filter(|name| was_given(name) || is_legacy_variable(name))
        .collect()
}

fn is_legacy_up(record: &UpgradeRecord, host: &HostFacts) -> bool {
    let legacy = host.node(&record.legacy.unit);
    legacy.is_some_and(|node| node.is_legacy && node.unit.is_up())
}

impl LegacyTemplate {
    fn read(record: &UpgradeRecord, host: &HostFacts) -> Self {
        if record.service.instance.is_none() {
            return Self::default();
        }
        let template = Path::new(LOCAL_UNITS).join(service::TEMPLATE);
        let mut missing_copies = Vec::new();
        let mut originals = Vec::new();
        for node in &host.nodes {
            let unit = &node.unit.name;
            if !node.is_legacy || !unit.starts_with("aspen-node@") {
                continue;
            }
            for file in node.unit.drop_ins.iter().chain([&template]) {
                let copy = for_instance(file, unit);
                if copy == *file {
                    continue;
                }
                let Some(text) = read_text(file) else {
                    continue;
                };
                if !durable::exists(&copy) {
                    missing_copies.push(TemplateCopy {
                        unit: unit.clone(),
                        from: file.clone(),
                        to: copy,
                        text,
                    });
                }
                originals.push(file.clone());
            }
        }
        originals.sort();
        originals.dedup();
        Self {
            missing_copies,
            files: originals.into_iter().map(DisplacedFile::new).collect(),
        }
    }
}
