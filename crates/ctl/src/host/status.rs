//! Adds to `aspenctl status` what systemd and the files of this machine know. It changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::cluster::dialled;
use super::cluster::survey::api_of;
use super::facts::nodes::{HostFacts, command_of};
use super::service::{PackagedService, drop_ins, environment};
use super::systemd::unit_paths::{self, NamedPath};
use super::systemd::{self, UnitFacts};
use super::upgrade::verdict;
use super::upgrade_record::UpgradeRecord;
use crate::ConnectionOptions;
use crate::commands::status::{LocalFacts, status};
use crate::connection::client::Client;
use crate::connection::endpoints::Endpoints;
use crate::error::CtlError;
use aspen_base::config::backup_origins::ORIGINS_DIR;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::legacy_unit::drop_in_of;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::os::exit::Exit;
use aspen_base::os::own_unit;
use aspen_base::telemetry::Chain;
use aspen_migration::migration::detect::facts::prior_data::NIGHTLY_BACKUPS;
use aspen_migration::migration::detect::summary::{DataSummary, has_served, stored_identity};

/// systemd's own exit code, for example if a directory in `BindPaths=` is missing.
const SANDBOX_FAILED: u8 = 226;
/// Likewise, if the user or the user namespace cannot be set up.
const USER_FAILED: u8 = 217;

pub(crate) fn run(connection: &ConnectionOptions, json: bool) -> Result<bool, CtlError> {
    let service = environment::local_service().filter(|_| Endpoints::are_local(connection));
    let mut local = service.as_ref().map(local_facts).unwrap_or_default();
    if service.is_some() && is_root() && UnitNote::read_all().iter().any(may_have_verdict) {
        let verdicts = verdict::of_all(&HostFacts::read(None)?);
        local.verdicts = verdicts.iter().map(ToString::to_string).collect();
    }
    let local_service = || describe_services(service.as_ref()?);
    let client = Client::new(connection, environment::of_local_node);
    let error = match client.and_then(|client| status(&client, &local, local_service, json)) {
        Err(
            error @ (CtlError::Usage(_)
            | CtlError::Refused {
                status: 401 | 403, ..
            }),
        ) => return Err(error),
        Err(error) => error,
        done => return done,
    };
    let Some(services) = local_service() else {
        return Err(error);
    };
    let failure = match &error {
        CtlError::NoResponse(_) => format!("no node answers: {}", error.node_message()),
        error => Chain(error).to_string(),
    };
    let backup = local
        .failed_backup
        .map(|problem| problem + "\n")
        .unwrap_or_default();
    Err(CtlError::Partial {
        message: format!("{failure}\n{backup}{services}"),
        exit: error.exit(),
    })
}

/// Reading the whole machine takes a while, and most nodes have finished their upgrade.
fn may_have_verdict(note: &UnitNote) -> bool {
    let dir = DataDir::new(&note.data_dir);
    durable::exists(&dir.redb()) || !durable::exists(&drop_in_of(&note.unit)) || !has_served(&dir)
}

fn local_facts(service: &PackagedService) -> LocalFacts {
    let known = KnownMembers::read(&service.config_file());
    let mut facts = LocalFacts {
        known_addresses: known.lines().map(api_of).collect(),
        cluster_file: Some(service.cluster_file()),
        ..LocalFacts::default()
    };
    let names = [
        service.serving_unit(),
        service.unit().replacen("aspen-node", "aspen-backup", 1),
        "aspen-backup.timer".to_owned(),
    ];
    let units = UnitFacts::of_all(&names).unwrap_or_default();
    let [node, backup, timer] = units.as_slice() else {
        return facts;
    };
    if node.has_ended()
        && let Some(dir) = data_dir(node).map(DataDir::new)
    {
        let in_log = stored_identity(&dir).map(|identity| identity.cluster_id);
        facts.stopped_cluster = in_log.or_else(|| DataSummary::read(&dir).ok()??.cluster_id);
    }
    if node.is_up() && node.is_disabled {
        let name = shell_quote::word(&node.name);
        facts.notes.push(format!(
            "{name} does not start at a boot. To change that, run: systemctl enable {name}"
        ));
    }
    if node.is_up() && (timer.is_disabled || timer.is_enabled && !timer.is_up()) {
        facts.notes.push("there is no nightly backup. To change that, run: systemctl enable --now aspen-backup.timer".to_owned());
    }
    // systemd forgets a failure at a reboot, so the unit also leaves a mark.
    let mark = Path::new(ORIGINS_DIR).join(format!("{}.failed", backup.name));
    if backup.active_state == "failed" || timer.is_enabled && durable::exists(&mark) {
        facts.failed_backup = Some(format!(
            "the last nightly backup on this machine has failed; journalctl -u {0} says why. Once the node \
             is healthy, run: systemctl start {0}",
            shell_quote::word(&backup.name)
        ));
    } else if node.is_up() {
        facts.missed_backup = super::missed_backup::find(node, backup, timer);
    }
    facts
}

/// Describes the service that was `asked`. If that is neither started nor enabled, the node may have another
/// unit, and the advice to start this one would be wrong.
fn describe_services(asked: &PackagedService) -> Option<String> {
    let own = UnitFacts::of(&asked.serving_unit()).ok()?;
    let mut host = HostFacts::default();
    if is_root() {
        host = HostFacts::read(None).ok()?;
    }
    let verdicts = verdict::of_all(&host);
    let mut texts = describe_kept(&host, asked);
    let is_elsewhere = !is_in_use(&own) && asked.instance.is_none();
    texts.retain(|unit, _| *unit == own.name || is_elsewhere);
    let mut units = Vec::new();
    if !is_elsewhere || texts.is_empty() && verdicts.is_empty() {
        if is_elsewhere {
            units = UnitFacts::of_all(&systemd::service_names().ok()?).ok()?;
            units.retain(|unit| is_in_use(unit) && runs_node(unit));
        }
        if units.is_empty() && own.load_state != "not-found" {
            units.push(own);
        }
    }
    for unit in units {
        let text = describe(&unit, asked, &host);
        texts.entry(unit.name).or_insert(text);
    }
    for verdict in &verdicts {
        let record = host.record(&verdict.unit);
        texts.remove(&record.map_or(verdict.unit.clone(), UpgradeRecord::new_unit));
    }
    let verdicts = verdicts.iter().map(ToString::to_string);
    let texts = Vec::from_iter(texts.into_values().chain(verdicts));
    (!texts.is_empty()).then(|| texts.join("\n"))
}

/// The legacy units that run this release, by their names.
fn describe_kept(host: &HostFacts, asked: &PackagedService) -> BTreeMap<String, String> {
    let mut texts = BTreeMap::new();
    for (name, data_dir) in host.kept_units() {
        let unit = UnitFacts::of(name).ok();
        let Some(unit) = unit.filter(|it| is_in_use(it) || durable::has_node_data(data_dir)) else {
            continue;
        };
        let loaded = host
            .node(name)
            .and_then(|node| node.launch().load(None).ok());
        let listen = loaded.map(|(loaded, _)| loaded.settings.http.listen);
        let text = match listen.or(host.record(name).map(|record| record.listen)) {
            Some(listen) if unit.active_state == "active" => format!(
                "{name} is running.\n  To ask it, run: aspenctl --endpoint {} status",
                dialled(listen)
            ),
            _ => describe(&unit, asked, host),
        };
        texts.insert(name.clone(), text);
    }
    texts
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// A legacy unit, which reports no readiness, may have failed when it was replaced.
fn is_in_use(unit: &UnitFacts) -> bool {
    let is_this_release = unit.reports_readiness || has_refused_data(unit);
    unit.is_up() || unit.is_enabled || unit.active_state == "failed" && is_this_release
}

fn has_refused_data(unit: &UnitFacts) -> bool {
    unit.exit_code == Exit::Data.code()
}

fn runs_node(unit: &UnitFacts) -> bool {
    unit.command.iter().any(|word| word.contains("/aspen-node"))
}

/// Where the next start of a packaged service would look. Only root can ask systemd for that.
fn data_dir(unit: &UnitFacts) -> Option<PathBuf> {
    PackagedService::named(&unit.name)?;
    let launch = command_of(unit, &unit.settings()).ok()?;
    Some(launch.load(None).ok()?.0.settings.node.data_dir)
}

fn describe(unit: &UnitFacts, asked: &PackagedService, host: &HostFacts) -> String {
    let mut lines = vec![format!("{} {}.", unit.name, unit.state())];
    let kept = host.kept_units().find(|(name, _)| **name == unit.name);
    let dir = match kept {
        Some(_) => None,
        None => data_dir(unit),
    };
    if let Some(dir) = &dir {
        lines[0] += &format!(" Its data directory is {}.", dir.display());
        if unit.has_ended() && has_lost_all(dir) {
            lines[0] += " It holds no data.";
        }
    }
    let is_guarded = durable::exists(&drop_ins::guard_file(&unit.name));
    // After a restore or a repair, the advice in the node's last message is out of date.
    if unit.has_ended()
        && !is_guarded
        && [Exit::Data.code(), Exit::NoInput.code()].contains(&unit.exit_code)
        && let Some(node) = host.node(&unit.name)
        && unit.has_failed_before_change_of(&DataDir::new(&node.data_dir).sqlite())
    {
        let name = shell_quote::word(&unit.name);
        lines.push(format!(
            "Its data has changed since then. To start it, run: systemctl start {name}"
        ));
        return lines.join("\n  ");
    }
    let reason = match unit.status_text.strip_prefix("Failed: ") {
        Some(reason) => reason.to_owned(),
        None if !unit.has_ended() => unit.status_text.clone(),
        None if unit.active_state == "inactive" => String::new(),
        // A unit of the operator's may not take the node's status line.
        None if has_refused_data(unit) && !unit.reports_readiness => unit.recent_journal_lines(),
        // The node was killed, or never ran. What it has said last is no reason.
        None => unit.failure_messages().unwrap_or_default(),
    };
    let mut missing = Vec::new();
    let mut hidden = None;
    if unit.has_ended() && is_root() {
        missing = unit_paths::missing(unit);
        hidden = dir
            .as_ref()
            .and_then(|dir| unit_paths::describe_hidden(unit, dir));
    }
    // The node's own message may take data that it cannot see for lost.
    let reason = hidden.unwrap_or(reason);
    lines.extend(reason.lines().map(str::to_owned));
    lines.extend(missing.iter().map(NamedPath::describe_missing));
    // If a command before the node's own has failed, or a mount, the unit has no exit code.
    let lacks_data_dir = dir
        .as_ref()
        .is_some_and(|dir| missing.iter().any(|named| dir.starts_with(&named.path)));
    if is_guarded {
        lines.push(
            "An unfinished command of aspenctl keeps it from starting. Run that command again."
                .into(),
        );
    } else if unit.exit_code == USER_FAILED && own_unit::forbids_user_namespaces() {
        lines.push(format!(
            "This machine forbids user namespaces (user.max_user_namespaces = 0); no disk is full. Set \
             PrivateUsers=no in [Service] with: systemctl edit {}",
            shell_quote::word(&unit.name)
        ));
    } else if unit.has_ended() && !is_root() {
        // Only root can tell whether a start is safe.
        lines.push("For the next step, run this command as root.".into());
    } else if (lacks_data_dir || [Exit::NoInput.code(), SANDBOX_FAILED].contains(&unit.exit_code))
        // A node that has refused to start empty names its data, or the right restore, itself.
        && !reason.contains(names::START_EMPTY)
        && dir.is_some_and(|dir| has_lost_all(&dir))
    {
        let instance = PackagedService::named(&unit.name).and_then(|service| service.instance);
        let backups = Path::new(NIGHTLY_BACKUPS).join(instance.unwrap_or_default());
        lines.push(format!(
            "No data is left there. Check that its disk is mounted. If the data is gone for good, see \"Lost \
             disk\" in operate/disaster-recovery.md; on a single node, run: aspenctl restore --from \
             {} --replace --unit {}",
            shell_quote::path(&backups),
            shell_quote::word(&unit.name)
        ));
    } else if unit.has_ended() {
        lines.extend(how_to_start(unit));
    } else if unit.name != asked.serving_unit() {
        lines.push(match PackagedService::named(&unit.name) {
            Some(service) => format!(
                "To ask it, run: ASPEN_CONFIG={} aspenctl status",
                shell_quote::path(&service.config_file())
            ),
            None => "To ask it, name its address with --endpoint.".to_owned(),
        });
    } else if unit.active_state == "active" {
        lines.push("If it has another address, name that with --endpoint.".to_owned());
    }
    lines.join("\n  ")
}

/// Only root may look into the directory.
fn has_lost_all(dir: &Path) -> bool {
    let files = DataDir::new(dir).data_files();
    is_root() && !files.iter().any(|file| durable::exists(file))
}

/// `None` if systemd starts the node, or the command in the node's own message does.
fn how_to_start(unit: &UnitFacts) -> Option<String> {
    let name = shell_quote::word(&unit.name);
    let has_exited_with = |exits: &[Exit]| exits.iter().any(|exit| exit.code() == unit.exit_code);
    if unit.is_up() || has_exited_with(&[Exit::Data]) && unit.status_text.contains("aspenctl ") {
        return None;
    }
    Some(if unit.is_masked() {
        format!("To allow its start, run: systemctl unmask {name}")
    } else if unit.active_state == "inactive"
        || has_exited_with(&[Exit::Data, Exit::NoInput, Exit::Permission, Exit::Config])
    {
        format!("To start it, run: systemctl start {name}")
    } else {
        // An operator's own unit may have reached its limit of starts.
        format!(
            "To start it, run `systemctl reset-failed {name}`, and then: systemctl start {name}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_to_start_is_given_only_where_it_works() {
        for (state, exit_code, said, expected) in [
            ("inactive", 0, "Stopping", Some("run: systemctl start")),
            ("failed", 78, "Failed: a typo", Some("run: systemctl start")),
            ("failed", 74, "Failed: no space", Some("reset-failed")),
            ("failed", 65, "Failed: Run: aspenctl repair", None),
            ("activating", 74, "Failed: no space", None),
        ] {
            let mut unit = UnitFacts::default();
            unit.active_state = state.to_owned();
            unit.exit_code = exit_code;
            unit.status_text = said.to_owned();
            let advice = how_to_start(&unit);
            assert_eq!(advice.is_some(), expected.is_some(), "{said}");
            assert!(
                advice
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default()),
                "{said}"
            );
        }
    }
}
