//! `aspenctl repair`: rebuilds a corrupt state machine from the node's own Raft log, on top of a backup
//! if the log does not have every entry. Without such a backup, `--salvage` keeps the readable keys.
//!
//! The replay evaluates each conditional write again, against intact data. If an undetected corrupt value had
//! decided a condition, the write's result can differ from the response that the client got.

mod facts;
mod plan;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::TypedValueParser as _;
use serde_json::json;

use self::facts::{Base, CorruptionFacts};
use super::facts::nodes::HostFacts;
use super::lock::take_host;
use super::plan::{FactSheet, figures};
use super::service::full_unit_name;
use super::setup::own_service::OwnService;
use super::systemd;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;
use aspen_base::protocol::advice::AFTER_LEGACY_STEP;
use aspen_migration::migration::detect::messages::corruption::has_legacy_data;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_node::recovery::salvage::Loss;

/// Options of `aspenctl repair`.
#[derive(Args, Debug)]
pub(crate) struct RepairOptions {
    /// The backup to begin with, or a directory of backups; by default, one is searched if it is needed
    #[arg(long, value_name = "BACKUP", value_parser = visible_path().try_map(standard_stream::refuse))]
    from: Option<PathBuf>,
    /// If no backup is recent enough: list the keys that are lost, and serve the rest
    #[arg(long, conflicts_with = "from")]
    salvage: bool,
    /// The service, if this machine has several
    #[arg(long, value_name = "NAME")]
    unit: Option<String>,
    /// The data directory. Unless it is that of a packaged service, stop its node first
    #[arg(long, value_name = "DIR", value_parser = visible_path().try_map(standard_stream::refuse), conflicts_with = "unit")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    consent: ConsentOptions,
}

pub(crate) fn run(options: &RepairOptions, json: bool) -> Result<bool, CtlError> {
    if let Some(dir) = &options.data_dir {
        let Some(own) = service_on(dir)? else {
            return repair(&DataDir::new(dir).absolute(), None, options, json);
        };
        let _lock = take_host(&options.consent)?;
        return repair(&own.data_dir(), Some(&own), options, json);
    }
    if !systemd::is_running() {
        let reason = "this machine does not run systemd: stop the node, and name its data directory \
                   with --data-dir";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    let _lock = take_host(&options.consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let facts = HostFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&facts, unit, "repair")?;
    repair(&own.data_dir(), Some(&own), options, json)
}

/// The packaged service whose data is in `dir`, if this process may stop it.
pub(super) fn service_on(dir: &Path) -> Result<Option<OwnService>, CtlError> {
    if !systemd::is_running() || !nix::unistd::geteuid().is_root() {
        return Ok(None);
    }
    let facts = HostFacts::read(None)?;
    for (unit, data_dir) in facts.kept_units() {
        let is_running = facts.node(unit).is_some_and(|node| node.process.is_some());
        if is_running && durable::is_same_dir(data_dir, dir) {
            return Err(CtlError::Transient(format!(
                "the node runs in its own unit. Run `systemctl stop {}`, repeat this command, and start the unit again",
                aspen_base::fs::shell_quote::word(unit)
            )));
        }
    }
    let services = OwnService::in_use(&facts).into_iter();
    let mut services = services.filter_map(|it| OwnService::of(it, &facts).ok());
    Ok(services.find(|own| durable::is_same_dir(own.data_dir().path(), dir)))
}

fn repair(
    dir: &DataDir,
    own: Option<&OwnService>,
    options: &RepairOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let unit = own.map(|own| own.service.unit());
    let corruption = CorruptionFacts::read(dir, own, options.from.as_deref(), options.salvage)?;
    let mut is_salvaged = false;
    let mut lost_keys = None;
    if let Some(CorruptionFacts {
        base: Base::Salvage(salvage, _),
        aside,
        ..
    }) = &corruption
    {
        is_salvaged = true;
        if !salvage.loss.lost.is_empty() || !salvage.loss.unverified.is_empty() {
            lost_keys = Some(Loss::file_in(aside).display().to_string());
        }
    }
    let aside = corruption
        .as_ref()
        .map(|corruption| corruption.aside.clone());
    let plan = plan::plan(dir, own, corruption)?;
    plan.carry_out(&options.consent, json, || {
        let mut sheet = FactSheet::new(match &unit {
            Some(unit) if is_salvaged => format!("Done. {unit} serves the kept keys."),
            Some(unit) if aside.is_none() => format!("Done. {unit} serves."),
            Some(unit) => format!("Done. {unit} serves, with every write."),
            None if has_legacy_data(dir) => format!("Done. {AFTER_LEGACY_STEP}"),
            None => "Done. Start the node: it applies the rest of its Raft log.".to_owned(),
        });
        if let Ok(Some(data)) = DataSummary::read(dir) {
            figures::add_data(&mut sheet, &data);
        }
        if let Some(aside) = aside.filter(|aside| durable::exists(aside)) {
            let path = aside.display().to_string();
            sheet.add("set aside", &path, json!({"set_aside": path}));
        }
        if let Some(file) = lost_keys {
            sheet.add("lost keys", &file, json!({"lost_keys_file": file}));
        }
        if is_salvaged {
            sheet.add(
                "next",
                "make a backup: a repair cannot use older ones",
                json!({}),
            );
        }
        sheet
    })
}
