//! `aspenctl repair`: rebuilds a damaged state machine from the node's own Raft log, on top of a backup
//! if the log does not have every entry.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::TypedValueParser as _;
use indicatif::HumanCount;
use serde_json::json;

use crate::config::visible_path;
use crate::ctl::commands::verify_backup;
use crate::ctl::connection::client::{Client, HttpRequest};
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::figures;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::plan::{FactSheet, Plan, take_machine};
use crate::ctl::machine::service::full_unit_name;
use crate::ctl::machine::steps::{Step, data};
use crate::ctl::machine::{systemd, time_stamp};
use crate::format::wire::api::damage::Scrubbed;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::migration::convert::preflight::RESERVE_BYTES;
use crate::os::exit::Exit;
use crate::raft::{Rebuild, RebuildError, RepairLog};
use crate::typed::standard_stream;

/// Where `aspen-backup.service` puts its backups.
const NIGHTLY_BACKUPS: &str = "/var/backups/aspen";

/// Options of `aspenctl repair`.
#[derive(Args, Debug)]
pub(crate) struct RepairOptions {
    /// The backup to begin with, or a directory of backups; by default, one is searched if it is needed
    #[arg(long, value_name = "BACKUP", value_parser = visible_path().try_map(standard_stream::refuse))]
    from: Option<PathBuf>,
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
    crate::fs::sqlite_vfs::install();
    if let Some(dir) = &options.data_dir {
        let Some(own) = service_on(dir)? else {
            return repair(&DataDir::new(dir).absolute(), None, options, json);
        };
        let _lock = take_machine(&options.consent)?;
        return repair(&own.data_dir(), Some(&own), options, json);
    }
    if !systemd::is_running() {
        let why = "this machine does not run systemd: stop the node, and name its data directory \
                   with --data-dir";
        return Err(CtlError::Usage(why.to_owned()));
    }
    let _lock = take_machine(&options.consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let facts = MachineFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&facts, unit, "repair")?;
    repair(&own.data_dir(), Some(&own), options, json)
}

/// The packaged service whose data is in `dir`, if this process may stop it.
fn service_on(dir: &Path) -> Result<Option<OwnService>, CtlError> {
    if !systemd::is_running() || !nix::unistd::geteuid().is_root() {
        return Ok(None);
    }
    let facts = MachineFacts::read(None)?;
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
    let mut plan = match find_damage(dir, own)? {
        Some(cause) => plan_rebuild(dir, cause, options.from.as_deref())?,
        None if own.is_some_and(|own| !own.is_up) => Plan {
            found: FactSheet::new("Found no damage, but the node does not run.".to_owned()),
            ..Plan::default()
        },
        None => {
            let plan = Plan::nothing_to_do("the state machine has no damage");
            return plan.carry_out(&options.consent, json, FactSheet::default);
        }
    };
    if let Some(unit) = &unit {
        plan.steps.insert(0, Step::Stop(unit.clone()));
        plan.steps.push(Step::Start(unit.clone()));
    }
    plan.after_failure = "Nothing was deleted. Remove the cause, and run the command again.".into();
    plan.carry_out(&options.consent, json, || {
        let mut sheet = FactSheet::new(match &unit {
            Some(unit) => format!("Done. {unit} serves, with every write."),
            None => "Done. Start the node: it applies the rest of its Raft log.".to_owned(),
        });
        figures::add_result(&mut sheet, dir);
        sheet
    })
}

/// What is wrong with the state machine, if anything. Reads all of it, unless its node knows already.
fn find_damage(dir: &DataDir, own: Option<&OwnService>) -> Result<Option<String>, CtlError> {
    if let Some((own, status)) = own.and_then(|own| Some((own, own.status()?)))
        && let Some(loaded) = &own.loaded
    {
        if let Some(damage) = status.integrity.damage {
            return Ok(Some(damage.cause));
        }
        let client = Client::of_node(&loaded.settings)?;
        let request = HttpRequest::post("/admin/scrub", None);
        let scrubbed: Scrubbed = client.ask_long(&client.endpoints()[0], request)?;
        return Ok(scrubbed.damage);
    }
    let log = RepairLog::read(dir)?;
    if !durable::exists(&log.state) {
        return Ok((!log.is_whole()).then(|| "it is missing".to_owned()));
    }
    match verify_backup::read_all(&log.state) {
        Ok(verified) if verified.is_empty() && log.is_whole() => Ok(None),
        Ok(_) => Ok(log.continues(&log.state).err().map(|it| finding_in(&it))),
        Err(error) if [Exit::Data.code(), Exit::Io.code()].contains(&error.exit()) => {
            Ok(Some(finding_in(&error)))
        }
        Err(error) => Err(error),
    }
}

/// The message of `error` and of its causes, each without its advice, in one line.
fn finding_in(error: &(dyn std::error::Error + 'static)) -> String {
    let mut findings = Vec::new();
    for cause in std::iter::successors(Some(error), |&it| it.source()) {
        let message = cause.to_string().replace('\n', " ");
        let end = ["; ", ". "].iter().filter_map(|it| message.find(it)).min();
        findings.push(message[..end.unwrap_or(message.len())].to_owned());
    }
    findings.join(": ")
}

fn plan_rebuild(dir: &DataDir, cause: String, from: Option<&Path>) -> Result<Plan, CtlError> {
    let log = RepairLog::read(dir)?;
    let mut found = FactSheet::new(format!("Found damage in {}.", log.state.display()));
    found.add(
        "damage",
        &cause,
        json!({"damage": cause, "data_dir": dir.path()}),
    );
    let mut backup = None;
    let mut first = 0;
    if from.is_some() || !log.is_whole() {
        let chosen = choose_backup(dir, &log, from)?;
        first = chosen.applied + 1;
        let text = format!(
            "{} keys in {}",
            HumanCount(chosen.keys),
            chosen.path.display()
        );
        found.add("backup", &text, json!({"backup": chosen.path}));
        let bytes = durable::metadata(&chosen.path).map_or(0, |it| it.len());
        if let Some(shortage) = figures::add_space(&mut found, dir.path(), bytes + RESERVE_BYTES) {
            return Err(shortage.into());
        }
        backup = Some(chosen.path);
    }
    let entries = log.last().map_or(0, |last| last.index + 1 - first);
    let since = if backup.is_some() { " since" } else { "" };
    let text = match entries {
        0 => format!("has no entry{since}, so no write is lost"),
        1 => format!("has the one entry{since}, so no write is lost"),
        _ => format!(
            "has all {} entries{since}, so no write is lost",
            HumanCount(entries)
        ),
    };
    found.add("Raft log", &text, json!({"entries": entries}));
    let aside = format!("{}-damaged-{}", data::SET_ASIDE, time_stamp());
    let rebuild = Rebuild {
        dir: dir.clone(),
        backup,
        cause,
        aside: durable::unused_name(dir.path().join(aside)),
    };
    Ok(Plan {
        found,
        steps: vec![Step::Rebuild(rebuild)],
        ..Plan::default()
    })
}

struct ChosenBackup {
    path: PathBuf,
    applied: u64,
    keys: u64,
}

/// The newest sound backup that `log` continues.
fn choose_backup(
    dir: &DataDir,
    log: &RepairLog,
    from: Option<&Path>,
) -> Result<ChosenBackup, CtlError> {
    let from = from.map(std::path::absolute).transpose();
    let from = from.map_err(CtlError::file("find", Path::new(".")))?;
    let from = from.map(|it| durable::follow(&it).map_err(CtlError::file("read", &it)));
    let from = from.transpose()?;
    let is_named = from.as_ref().is_some_and(|it| !durable::is_dir(it));
    let searched = match &from {
        Some(from) => from.display().to_string(),
        None => format!("{} and {NIGHTLY_BACKUPS}", dir.path().display()),
    };
    let candidates = match from {
        Some(file) if is_named => vec![verify_backup::resolve_path(&file)?],
        Some(directory) => files_in(&directory),
        None => [files_in(dir.path()), files_in(Path::new(NIGHTLY_BACKUPS))].concat(),
    };
    let mut fitting = Vec::new();
    let mut rejected = Vec::new();
    for path in candidates {
        match log.continues(&path) {
            Ok(applied) => fitting.push((applied.index, path)),
            Err(error @ RebuildError::Misfit(_)) => rejected.push(error.to_string()),
            Err(error) if is_named => return Err(error.into()),
            // It is no state machine.
            Err(_) => {}
        }
    }
    fitting.sort_by_key(|(applied, _)| Reverse(*applied));
    for (applied, path) in fitting {
        match verify_backup::read_all(&path) {
            Ok(verified) => {
                let keys = verified.keys;
                return Ok(ChosenBackup {
                    path,
                    applied,
                    keys,
                });
            }
            Err(error) => rejected.push(finding_in(&error)),
        }
    }
    Err(no_backup_fits(log, &searched, &rejected))
}

/// The files that may be backups.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = durable::list(dir).unwrap_or_default();
    files.sort();
    files.retain(|name| {
        let name = name.to_string_lossy();
        !data::is_replaced(&name) && !name.contains(names::TEMPORARY)
    });
    let files = files.into_iter().map(|name| dir.join(name));
    files
        .filter(|it| durable::require_file(it).is_ok())
        .collect()
}

fn no_backup_fits(log: &RepairLog, searched: &str, rejected: &[String]) -> CtlError {
    let mut lines = vec![match log.purged() {
        Some(purged) => format!(
            "no sound backup meets the Raft log, which begins after entry {purged}. Nothing was changed."
        ),
        None => "no sound backup meets the Raft log. Nothing was changed.".to_owned(),
    }];
    lines.push(format!("  looked at {searched}"));
    lines.extend(rejected.iter().map(|why| format!("  {why}")));
    let advice = if log.is_whole() {
        "The log has every entry, so no backup is needed: leave out --from"
    } else {
        "If you have a backup elsewhere, name it with --from. A member whose cluster serves comes back \
         with aspenctl join --replace CLUSTER-FILE. Otherwise restore a backup (aspenctl restore), or \
         save all that is readable (aspenctl salvage); see /usr/share/doc/aspen/docs/damage.md"
    };
    lines.push(advice.to_owned());
    CtlError::Data(lines.join("\n"))
}
