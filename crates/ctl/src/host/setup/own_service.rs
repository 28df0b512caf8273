//! The service of this release on which `join`, `restore` and `repair` work, and the steps that they share.

use std::path::PathBuf;

use crate::connection::client::{Client, STATUS};
use crate::host::facts::nodes::{FoundNode, HostFacts, command_of};
use crate::host::plan::{Plan, Undo};
use crate::host::refusal::Refusal;
use crate::host::service::{PackagedService, drop_ins};
use crate::host::steps::{FileStep, Step, UnitStep, legacy_files};
use crate::host::systemd::UnitFacts;
use crate::output;
use aspen_base::config::LoadedConfig;
use aspen_base::config::launch::Launch;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::protocol::api::responses::Status;
use aspen_migration::migration::detect::summary::has_served;

/// A packaged service, which need not have run.
pub(in crate::host) struct OwnService {
    pub(in crate::host) service: PackagedService,
    pub(in crate::host) launch: Launch,
    /// `None` if it has no configuration file yet.
    pub(in crate::host) loaded: Option<LoadedConfig>,
    /// Whether its program runs. One that has failed, and waits for its restart, does not.
    pub(in crate::host) is_up: bool,
    /// The running units that its stop takes along.
    pub(in crate::host) bound_units: Vec<String>,
    /// Whether a command that was interrupted keeps it from starting.
    pub(in crate::host) is_guarded: bool,
}

impl OwnService {
    pub(in crate::host) fn of(
        service: PackagedService,
        facts: &HostFacts,
    ) -> Result<Self, Refusal> {
        let unit = service.unit();
        if facts.node(&unit).is_some_and(|node| node.unit.is_masked()) {
            return Err(Refusal::Masked(unit));
        }
        if facts.legacy_nodes().any(|node| node.unit.name == unit) {
            return Err(Refusal::StillLegacy(unit));
        }
        // A corrupt source keeps a live upgrade from completing. An unfinished rollback has a guard.
        let is_guarded = durable::exists(&drop_ins::guard_file(&unit));
        if let Some(unfinished) = facts
            .records
            .iter()
            .find(|it| !it.is_complete && it.concerns(&unit))
            && let marker = DataDir::new(&unfinished.data_dir).live_migration_unfinished()
            && (is_guarded || !durable::exists(&marker))
        {
            return Err(Refusal::StillLegacy(unfinished.legacy.unit.clone()));
        }
        require_not_kept(facts, Some(&unit))?;
        let node = facts.node(&unit);
        // The unit's own view: the credentials of a process are gone when it stops.
        let launch = match node {
            Some(node) => node.wrapped.launch.clone(),
            None => launch_of(&unit)?,
        };
        let mut loaded = None;
        if durable::exists(&service.config_file()) {
            let read = launch
                .load(None)
                .map_err(|error| Refusal::settings(&unit, &error))?;
            if let Some(node) = node {
                node.require_data_in(&read.0.settings.node.data_dir)?;
            }
            loaded = Some(read.0);
        }
        let own = Self {
            bound_units: node
                .map(|node| node.bound_units.clone())
                .unwrap_or_default(),
            is_guarded,
            is_up: node.is_some_and(|it| !it.unit.has_ended()),
            service,
            launch,
            loaded,
        };
        own.require_no_record_needed(facts)?;
        Ok(own)
    }

    /// A node must stay repairable without the record of its upgrade. The record is needed only while the
    /// machine itself shows that an upgrade or a rollback is unfinished.
    fn require_no_record_needed(&self, facts: &HostFacts) -> Result<(), Refusal> {
        let Some(record) = facts.unreadable_records.first() else {
            return Ok(());
        };
        let unit = self.service.unit();
        let dir = self.data_dir();
        let is_legacy = facts.node(&unit).is_some_and(|node| node.is_legacy);
        let has_legacy_files = durable::exists(&dir.legacy_metadata()) && !has_served(&dir);
        if is_legacy
            || has_legacy_files
            || legacy_files::is_swapping(&dir)
            || legacy_files::suits_legacy_node(&dir)
        {
            return Err(record.refusal());
        }
        output::stderr_line(&format!(
            "Warning: {} cannot be read: {}. Only aspenctl upgrade and rollback need it.",
            record.file.display(),
            record.reason
        ));
        Ok(())
    }

    /// The service `unit`, or else the only one. `command` is for the advice if there are several.
    pub(in crate::host) fn choose(
        facts: &HostFacts,
        unit: Option<String>,
        command: &'static str,
    ) -> Result<Self, Refusal> {
        if let Some(unit) = unit {
            require_not_kept(facts, Some(&unit))?;
            let service = PackagedService::named(&unit).ok_or(Refusal::NoSuchUnit(unit))?;
            return Self::of(service, facts);
        }
        let mut services = Self::in_use(facts);
        if services.is_empty() {
            require_not_kept(facts, None)?;
        }
        if services.len() > 1 {
            let units = services.iter().map(PackagedService::unit).collect();
            return Err(Refusal::SeveralNodes { command, units });
        }
        Self::of(services.pop().unwrap_or_default(), facts)
    }

    /// The service whose node has this `id`.
    pub(in crate::host) fn with_id(facts: &HostFacts, id: u64) -> Result<Self, Refusal> {
        for service in Self::in_use(facts) {
            let own = Self::of(service, facts)?;
            if own
                .loaded
                .as_ref()
                .is_some_and(|loaded| loaded.settings.node.id == id)
            {
                return Ok(own);
            }
        }
        Err(Refusal::NoSuchNode(id))
    }

    /// The packaged services that have run, or that are being set up.
    pub(in crate::host) fn in_use(facts: &HostFacts) -> Vec<PackagedService> {
        let is_in_use = |node: &&FoundNode| {
            let has_lock = durable::exists(&DataDir::new(&node.data_dir).lock());
            // The packaged unit may lead to the same directory.
            let is_kept = facts.kept_units().any(|(_, dir)| *dir == node.data_dir);
            !node.is_legacy && !is_kept && (node.has_run || has_lock || node.unit.is_enabled)
        };
        let nodes = facts.nodes.iter().filter(is_in_use);
        nodes
            .filter_map(|node| PackagedService::named(&node.unit.name))
            .collect()
    }

    pub(in crate::host) fn data_dir(&self) -> DataDir {
        let configured = self
            .loaded
            .as_ref()
            .map(|it| it.settings.node.data_dir.clone());
        DataDir::new(configured.unwrap_or_else(|| self.service.state_dir()))
    }

    pub(in crate::host) fn config_file(&self) -> PathBuf {
        let named = self.loaded.as_ref().and_then(|it| it.file.clone());
        named.unwrap_or_else(|| self.service.config_file())
    }

    /// What its node says of itself, if it runs.
    pub(in crate::host) fn status(&self) -> Option<Status> {
        let loaded = self.loaded.as_ref().filter(|_| self.is_up)?;
        let client = Client::of_node(&loaded.settings).ok()?;
        client
            .request_with_short_timeout(&client.endpoints()[0], STATUS)
            .ok()
    }

    /// Has the steps so far reversed if one fails, unless the node was down before them.
    pub(in crate::host) fn undo_steps_so_far(&self, plan: &mut Plan) {
        if self.is_up && !self.is_guarded {
            let outcome = format!("{} runs again as it does now", self.service.unit());
            plan.undo_steps_so_far(Undo::Reverse, outcome);
        }
    }

    /// No boot may start the node between these steps and those of [`Self::start_steps`].
    pub(in crate::host) fn stop_steps(&self) -> [Step; 2] {
        let unit = self.service.unit();
        [FileStep::guard(&unit).into(), UnitStep::Stop(unit).into()]
    }

    pub(in crate::host) fn start_steps(&self) -> [Step; 3] {
        let unit = self.service.unit();
        [
            FileStep::remove_guard(&unit).into(),
            UnitStep::enable(&unit).into(),
            UnitStep::Start(unit).into(),
        ]
    }
}

/// These commands know only the files of a packaged service. Without a `unit`, any node counts.
fn require_not_kept(facts: &HostFacts, unit: Option<&str>) -> Result<(), Refusal> {
    match facts
        .kept_units()
        .find(|(kept, _)| unit.is_none_or(|unit| unit == *kept))
    {
        Some((unit, data_dir)) => Err(Refusal::KeptUnit {
            unit: unit.clone(),
            data_dir: data_dir.clone(),
        }),
        None => Ok(()),
    }
}

/// For an instance that systemd does not list yet, or a unit that could not start.
fn launch_of(name: &str) -> Result<Launch, Refusal> {
    let broken = |reason| Refusal::BrokenUnit {
        unit: name.to_owned(),
        reason,
    };
    let unit = UnitFacts::of(name).map_err(|error| broken(error.to_string()))?;
    if unit.is_masked() {
        return Err(Refusal::Masked(unit.name));
    }
    if unit.file.is_none() {
        return Err(Refusal::NoPackage);
    }
    command_of(&unit, &unit.settings()).map_err(broken)
}
