//! The nodes of this machine: a running one by its open files, a stopped one by its unit.

use std::path::{Path, PathBuf};

use super::processes::NodeProcess;
use super::programs;
use super::wrapper::{self, WrappedNode};
use crate::error::CtlError;
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::service::backend_choice::chooses_redb;
use crate::host::service::{PackagedService, drop_ins, is_packaged_unit};
use crate::host::systemd::unit_file::UnitSettings;
use crate::host::systemd::{self, UnitFacts, trial};
use crate::host::upgrade_record::{UnreadableRecord, UpgradeRecord};
use aspen_base::config::launch::Launch;
use aspen_base::config::translate::Translation;
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_migration::migration::detect::summary::has_served;

/// A service that runs a node, or would.
#[derive(Clone, Debug)]
pub(in crate::host) struct FoundNode {
    pub(crate) unit: UnitFacts,
    /// What the unit starts, and the node to which that leads.
    pub(crate) command: Launch,
    pub(crate) wrapped: WrappedNode,
    pub(crate) process: Option<NodeProcess>,
    pub(crate) is_legacy: bool,
    /// It may hold no data, and may not exist.
    pub(crate) data_dir: PathBuf,
    /// Whether a node has left files there.
    pub(crate) has_run: bool,
    /// See [`UnitFacts::units_stopped_with_it`].
    pub(crate) bound_units: Vec<String>,
}

/// All that the procedures know of nodes.
#[derive(Debug, Default)]
pub(in crate::host) struct HostFacts {
    pub(crate) nodes: Vec<FoundNode>,
    /// Legacy nodes that run without a service of their own.
    pub(crate) unsupervised: Vec<NodeProcess>,
    /// Stopped units that may be a node's, but that systemd could not start, each with the reason.
    pub(crate) broken_units: Vec<(String, String)>,
    pub(crate) records: Vec<UpgradeRecord>,
    pub(crate) unreadable_records: Vec<UnreadableRecord>,
    pub(crate) notes: Vec<UnitNote>,
}

impl HostFacts {
    /// `named` is a unit that systemd may not list: an instance that is neither running nor enabled.
    pub(crate) fn read(named: Option<&String>) -> Result<Self, CtlError> {
        let notes = UnitNote::read_all();
        let mut names = systemd::service_names()?;
        names.extend(notes.iter().map(|note| note.unit.clone()));
        names.extend(named.cloned());
        let mut units = UnitFacts::of_all(&names)?;
        // An alias leads to a unit that is listed already.
        units.sort_by(|a, b| a.name.cmp(&b.name));
        units.dedup_by(|a, b| a.name == b.name);

        let mut processes = NodeProcess::all();
        let used_dirs: Vec<_> = processes.iter().map(|it| it.data_dir.clone()).collect();
        let mut nodes = Vec::new();
        let mut broken_units = Vec::new();
        for unit in units {
            let process = take_process_of(&unit, &mut processes);
            let name = unit.name.clone();
            match FoundNode::of(unit, process) {
                Ok(node) => nodes.extend(node),
                Err(reason) => broken_units.push((name, reason)),
            }
        }
        // A legacy unit whose data another process uses has been replaced.
        nodes.retain(|node| {
            let is_used = used_dirs
                .iter()
                .any(|dir| durable::is_same_dir(dir, &node.data_dir));
            node.process.is_some() || !node.is_legacy || !is_used
        });
        processes.retain(|process| process.is_legacy);
        let (records, unreadable_records) = UpgradeRecord::read_all();
        Ok(Self {
            nodes,
            unsupervised: processes,
            broken_units,
            records,
            unreadable_records,
            notes,
        })
    }

    /// For the commands that act on the records.
    pub(crate) fn require_readable_records(&self) -> Result<(), Refusal> {
        match self.unreadable_records.first() {
            Some(record) => Err(record.refusal()),
            None => Ok(()),
        }
    }

    pub(crate) fn node(&self, unit: &str) -> Option<&FoundNode> {
        self.nodes.iter().find(|node| node.unit.name == unit)
    }

    /// Adds the units that a stop of `unit` takes along to `record`, so that any later command starts them
    /// again. Fails if the node comes back under another name, since they then could not start.
    pub(crate) fn record_bound_units(
        &self,
        unit: &str,
        record: &mut UpgradeRecord,
    ) -> Result<(), Refusal> {
        let bound = self
            .node(unit)
            .map(|node| node.bound_units.clone())
            .unwrap_or_default();
        if !bound.is_empty() && !record.shares_unit_name() {
            let unit = unit.to_owned();
            return Err(Refusal::BoundUnits { unit, bound });
        }
        record.stopped_units.extend(bound);
        Ok(())
    }

    pub(crate) fn record(&self, legacy_unit: &str) -> Option<&UpgradeRecord> {
        self.records
            .iter()
            .find(|record| record.legacy.unit == legacy_unit)
    }

    /// The units and data directories of the nodes that have stayed in their legacy units.
    pub(crate) fn kept_units(&self) -> impl Iterator<Item = (&String, &PathBuf)> {
        let recorded = self.records.iter().filter(|record| record.keeps_unit());
        let own = self.nodes.iter().filter(|node| node.is_in_own_unit());
        let recorded = recorded.map(|record| (&record.legacy.unit, &record.data_dir));
        recorded.chain(own.map(|node| (&node.unit.name, &node.data_dir)))
    }

    pub(crate) fn note(&self, unit: &str) -> Option<&UnitNote> {
        self.notes.iter().find(|note| note.unit == unit)
    }

    /// The units that are to run this release, and whose drop-in is gone, as after `systemctl revert`. That
    /// is no loss if the operator has given the data to a packaged service.
    pub(crate) fn reverted_units(&self) -> impl Iterator<Item = &UnitNote> {
        self.notes.iter().filter(|note| {
            let unit = &note.unit;
            let has_its_data = |node: &FoundNode| {
                node.unit.file.as_deref().is_some_and(is_packaged_unit)
                    && (node.wrapped.launch.load(None)).is_ok_and(|(it, _)| {
                        durable::is_same_dir(&it.settings.node.data_dir, &note.data_dir)
                    })
            };
            durable::exists(&unit_note::saved_files(unit))
                && self.node(unit).is_some_and(|node| {
                    !node.is_in_own_unit() && !node.unit.is_masked() && !node.is_rolled_back()
                })
                && self
                    .record(unit)
                    .is_none_or(|it| it.is_complete && it.keeps_unit())
                && !self.nodes.iter().any(has_its_data)
        })
    }

    /// The nodes of this release in units that the operator has set up without `aspenctl upgrade`.
    pub(crate) fn nodes_in_own_units(&self) -> impl Iterator<Item = &FoundNode> {
        self.nodes.iter().filter(|node| {
            let name = &node.unit.name;
            // A stopped node that has lost its directory passes for a legacy one.
            let has_lost_all = !node.has_run && programs::is_packaged_node(&node.wrapped.program);
            let is_own_unit = PackagedService::named(name).is_none() && self.record(name).is_none();
            is_own_unit && (!node.is_legacy || has_lost_all)
        })
    }

    pub(crate) fn running_legacy_node(&self, unit: &str) -> Option<&FoundNode> {
        self.node(unit)
            .filter(|node| node.is_legacy && node.process.is_some())
    }

    /// The command line that does `verb` for the legacy node `unit`.
    pub(crate) fn command_for(&self, verb: &str, unit: &str) -> String {
        if self.legacy_nodes().any(|node| node.unit.name != unit)
            || self.notes.iter().any(|note| note.unit != unit)
            || self.records.iter().any(|record| record.legacy.unit != unit)
        {
            return format!("aspenctl {verb} --unit {}", shell_quote::word(unit));
        }
        format!("aspenctl {verb}")
    }

    /// What to do if `verb`, which is `upgrade` or `rollback`, has failed and was not undone.
    pub(crate) fn advice_after_failure(&self, verb: &str, record: &UpgradeRecord) -> String {
        let opposite = if verb == "upgrade" {
            "rollback"
        } else {
            "upgrade"
        };
        let mut other_way = self.command_for(opposite, &record.legacy.unit);
        if record.listed_members() > 1 {
            other_way = format!("aspenctl {opposite} on all members at the same time");
        }
        format!(
            "No write is lost. Remove the cause and run the same command again, or run {other_way}."
        )
    }

    /// The legacy nodes that have run, and that no upgrade has begun to replace.
    pub(crate) fn legacy_nodes(&self) -> impl Iterator<Item = &FoundNode> {
        self.nodes.iter().filter(|node| {
            let is_replaced = self
                .records
                .iter()
                .any(|it| it.legacy.unit == node.unit.name);
            let mut unreadable = self.unreadable_records.iter();
            let was_stopped_for_upgrade =
                node.process.is_none() && unreadable.any(|it| it.legacy_unit == node.unit.name);
            node.is_legacy && node.has_run && !is_replaced && !was_stopped_for_upgrade
        })
    }
}

/// The one node that runs in `unit`.
fn take_process_of(unit: &UnitFacts, processes: &mut Vec<NodeProcess>) -> Option<NodeProcess> {
    let is_in_unit = |process: &NodeProcess| process.unit.as_ref() == Some(&unit.name);
    let at = processes.iter().position(is_in_unit)?;
    let is_alone = processes.iter().filter(|it| is_in_unit(it)).count() == 1;
    (is_alone && processes[at].is_purpose_of(unit.main_pid)).then(|| processes.remove(at))
}

impl FoundNode {
    /// `None` if the unit is no node's. The error says why a stopped unit could not start.
    fn of(unit: UnitFacts, process: Option<NodeProcess>) -> Result<Option<Self>, String> {
        let settings = unit.settings();
        let command = match &process {
            // Its unit may be masked or broken by now.
            Some(process) => {
                command_of(&unit, &settings).unwrap_or_else(|_| process.launch.clone())
            }
            None if mentions_node(&unit, &settings) => command_of(&unit, &settings)?,
            None => return Ok(None),
        };
        let mut wrapped = wrapper::follow(&command, &|text| text);
        // Any program may be a wrapper, so the process knows best. But the packaged one is known to be none.
        if let Some(process) = &process
            && process.is_legacy
            && !programs::is_packaged_node(&wrapped.program)
        {
            wrapped.program = process.program().unwrap_or(wrapped.program);
        }
        let kind_and_dir = match &process {
            Some(process) => Some((process.is_legacy, process.data_dir.clone())),
            None => kind_and_dir_when_stopped(&unit, &wrapped),
        };
        let Some((is_legacy, data_dir)) = kind_and_dir else {
            return Ok(None);
        };
        let metadata = DataDir::new(&data_dir).legacy_metadata();
        Ok(Some(Self {
            has_run: process.is_some()
                || durable::exists(&metadata)
                || durable::has_node_data(&data_dir),
            bound_units: unit
                .units_stopped_with_it()
                .map_err(|error| error.to_string())?,
            unit,
            command,
            wrapped,
            process,
            is_legacy,
            data_dir: durable::resolved_dir(&data_dir).unwrap_or(data_dir),
        }))
    }

    /// Whether it is in a legacy unit whose next start runs this release.
    pub(crate) fn is_in_own_unit(&self) -> bool {
        drop_ins::is_own_unit(&self.unit)
    }

    /// Whether a rollback has set its unit up. That mounts the legacy program over the packaged one.
    pub(crate) fn is_rolled_back(&self) -> bool {
        is_rolled_back(&self.unit)
    }

    /// How its next start would be, even if it runs.
    pub(crate) fn next_launch(&self) -> Launch {
        let mut launch = self.wrapped.launch.clone();
        // Behind a wrapper that cannot be read, only the process shows the flags.
        if !launch.has_flags() {
            launch.arguments = self.launch().arguments;
        }
        launch.add_variables_of_drop_in(&self.unit.name);
        launch
    }

    /// Fails if the node runs on another directory than `configured`, which its next start would use.
    pub(crate) fn require_data_in(&self, configured: &Path) -> Result<(), Refusal> {
        if self
            .process
            .as_ref()
            .is_none_or(|process| process.has_data_in(configured))
        {
            return Ok(());
        }
        Err(Refusal::Settings {
            unit: self.unit.name.clone(),
            reason: format!(
                "they name the data directory {}, but the node runs on {}. Correct them",
                configured.display(),
                self.data_dir.display()
            ),
        })
    }

    /// How the node was started if it runs, and else how it would be.
    pub(crate) fn launch(&self) -> Launch {
        match &self.process {
            Some(process) if process.launch.has_flags() || !self.wrapped.launch.has_flags() => {
                process.launch.clone()
            }
            // A program can overwrite its command line.
            Some(process) => Launch {
                variables: process.launch.variables.clone(),
                ..self.wrapped.launch.clone()
            },
            None => self.wrapped.launch.clone(),
        }
    }

    /// The files in which its variables and flags may be set.
    pub(crate) fn setting_files(&self) -> Vec<PathBuf> {
        let unit = &self.unit;
        let own_file = unit.file.iter().filter(|file| !is_packaged_unit(file));
        let files = own_file.chain(&unit.drop_ins).chain(&self.wrapped.scripts);
        files.cloned().chain(environment_files(unit)).collect()
    }

    /// Those of them that choose redb. Reads them.
    pub(crate) fn files_that_choose_redb(&self) -> Vec<PathBuf> {
        let mut files = self.setting_files();
        files.retain(|file| read_text(file).is_some_and(|text| chooses_redb(&text)));
        files
    }
}

/// How systemd would start `unit`.
pub(in crate::host) fn command_of(
    unit: &UnitFacts,
    settings: &UnitSettings,
) -> Result<Launch, String> {
    let mut launch = trial::launch_of(&unit.name, settings)?;
    launch.directory = match unit.working_directory.as_str() {
        "~" => launch
            .variables
            .get("HOME")
            .map_or("/root", String::as_str)
            .into(),
        dir => Path::new("/").join(dir),
    };
    Ok(launch)
}

/// Whether a stopped unit is worth a trial. A machine has too many units to try all.
fn mentions_node(unit: &UnitFacts, settings: &UnitSettings) -> bool {
    let Some(command) = settings.last("ExecStart") else {
        return false;
    };
    let command = command.as_in(&unit.name).value;
    let words = shlex::split(command.trim_start_matches(['-', '@', ':', '+', '!']));
    let rough = Launch {
        arguments: words.unwrap_or_default(),
        directory: Path::new("/").join(&unit.working_directory),
        ..Launch::default()
    };
    let mut texts = vec![command];
    texts.extend(
        settings
            .0
            .iter()
            .filter(|it| it.name == "Environment")
            .map(|it| it.value.clone()),
    );
    let scripts = wrapper::follow(&rough, &|text| text).scripts;
    let files = scripts.into_iter().chain(environment_files(unit));
    texts.extend(files.filter_map(|file| read_text(&file)));
    let mut lines = texts
        .iter()
        .flat_map(|text| text.lines())
        .filter(|line| !line.starts_with('#'));
    lines.any(|line| {
        ["aspen-node", "--node-id", "ASPEN_"]
            .iter()
            .any(|word| line.contains(word))
    })
}

/// A wildcard counts for all names that begin and end as it does.
fn environment_files(unit: &UnitFacts) -> Vec<PathBuf> {
    const WILDCARDS: [char; 4] = ['*', '?', '[', ']'];
    let mut files = Vec::new();
    for pattern in &unit.environment_files {
        let dir = durable::parent(pattern);
        let name = pattern.file_name().unwrap_or_default().to_string_lossy();
        match (name.split_once(WILDCARDS), name.rsplit_once(WILDCARDS)) {
            (Some((start, _)), Some((_, end))) => {
                let mut names = durable::list(dir).unwrap_or_default();
                names.retain(|name| {
                    name.to_str()
                        .is_some_and(|it| it.starts_with(start) && it.ends_with(end))
                });
                files.extend(names.iter().map(|name| dir.join(name)));
            }
            _ => files.push(pattern.clone()),
        }
    }
    files
}

/// Whether a unit would start a legacy node, and on which directory. `None` if it starts no node.
fn kind_and_dir_when_stopped(unit: &UnitFacts, wrapped: &WrappedNode) -> Option<(bool, PathBuf)> {
    const VARIABLE: &str = "ASPEN_STORAGE_BACKEND";
    let launch = &wrapped.launch;
    let has_name = wrapped
        .program
        .file_name()?
        .to_string_lossy()
        .starts_with("aspen-node");
    let has_id = launch
        .arguments
        .iter()
        .any(|word| word.starts_with("--node-id"));
    let mut texts = wrapped.scripts.iter().filter_map(|file| read_text(file));
    let has_variable = launch.variables.contains_key(VARIABLE)
        || !wrapped.is_understood && texts.any(|text| text.contains(VARIABLE));
    if !has_name && !has_id && !has_variable {
        return None;
    }
    let legacy_dir = Translation::of(launch).map(|it| it.data_dir);
    let is_own_unit = drop_ins::is_own_unit(unit);
    if is_own_unit || programs::is_packaged_node(&wrapped.program) && !is_rolled_back(unit) {
        let own_dir = launch.load(None).map(|(it, _)| it.settings.node.data_dir);
        if unit.file.as_deref().is_some_and(is_packaged_unit) {
            return Some((false, own_dir.unwrap_or_default()));
        }
        // Otherwise the package may have overwritten the legacy program.
        let dir = own_dir.ok().or(legacy_dir.as_ref().ok().cloned());
        let dir = DataDir::new(dir.unwrap_or_default());
        let was_never_legacy =
            durable::exists(&dir.lock()) && !durable::exists(&dir.legacy_metadata());
        let is_kept = durable::exists(&drop_ins::kept_unit_variables_file(&unit.name));
        if was_never_legacy || is_kept || has_served(&dir) {
            return Some((false, dir.path().to_owned()));
        }
    }
    Some((true, legacy_dir.unwrap_or_default()))
}

fn is_rolled_back(unit: &UnitFacts) -> bool {
    let file = drop_ins::on_sqlite_file(&unit.name);
    unit.drop_ins.contains(&file)
}
