//! Says for each node with an unfinished upgrade what its next start would do, and which commands finish
//! that upgrade. The installation, `aspenctl status`, `upgrade --dry-run` and a refused start all print this.
//!
//! It reads only a few records of the data, so `upgrade --dry-run` can find more, such as a lack of space.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use serde::Serialize;

use super::{kept_unit, legacy_node, set_up, to_sqlite};
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::facts::programs::is_packaged_node;
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::service::PackagedService;
use crate::host::service::backend_choice::text_with_sqlite;
use aspen_base::config::legacy_unit::{self, NO_DATA};
use aspen_base::config::values::Backend;
use aspen_base::config::{ConfigError, LoadedConfig, without_conflicts};
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::input::address;
use aspen_base::model::raft_metadata::Membership;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_node::service::refusal_in_legacy_unit;

const CLUSTER_FILE: &str = "/root/aspen-cluster.toml";
const BACKEND: &str = "ASPEN_STORAGE_BACKEND";

#[derive(Debug, Serialize)]
pub(in crate::host) struct Verdict {
    /// Empty for a node that has no unit.
    pub(crate) unit: String,
    /// Its last line introduces the commands.
    text: String,
    commands: Vec<String>,
}

/// The commands are one line, so that none runs after a failure.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        if self.commands.is_empty() {
            return Ok(());
        }
        write!(f, "\n    {}", self.commands.join(" && "))
    }
}

/// At most one for each unit.
pub(in crate::host) fn of_all(host: &HostFacts) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    let mut add = |unit: &str, text: String, commands: Vec<String>| {
        if unit.is_empty() || verdicts.iter().all(|it: &Verdict| it.unit != unit) {
            let unit = unit.to_owned();
            verdicts.push(Verdict {
                unit,
                text,
                commands,
            });
        }
    };
    for record in host.records.iter().filter(|record| !record.is_complete) {
        let unit = &record.legacy.unit;
        let text = format!(
            "The upgrade or rollback of {unit} is unfinished. No write is lost.\nRun that command again, or:"
        );
        add(unit, text, vec![host.command_for("upgrade", unit)]);
    }
    for note in host.reverted_units() {
        let unit = &note.unit;
        let text = format!(
            "{unit} has lost its files, as after systemctl revert, so its next start would not lead to its data \
             in {}.\nTo put them back, run:",
            note.data_dir.display()
        );
        let put_back = host.command_for("upgrade", unit) + " --keep-unit";
        // A revert that deletes the unit's file also disables the unit.
        let is_disabled = host.node(unit).is_some_and(|it| it.unit.is_disabled);
        let verb = if is_disabled { "enable --now" } else { "start" };
        let start = format!("systemctl {verb} {}", shell_quote::word(unit));
        add(unit, text, vec![put_back, start]);
    }
    let own = host
        .nodes
        .iter()
        .filter(|it| it.is_in_own_unit() && to_sqlite::is_due(it));
    for node in host.legacy_nodes().chain(own) {
        let (text, commands) = of_node(node, host);
        add(&node.unit.name, text, commands);
    }
    for process in &host.unsupervised {
        let text = format!(
            "Process {} is a legacy node without a service of its own. Do not restart it: that can lose writes. \
             To upgrade it, see /usr/share/doc/aspen/docs/migrate/by-hand.md",
            process.pid
        );
        add("", text, Vec::new());
    }
    verdicts
}

fn of_node(node: &FoundNode, host: &HostFacts) -> (String, Vec<String>) {
    let unit = &node.unit.name;
    let translation = legacy_node::translate(node).map(|(translation, _)| translation);
    if let Ok(translation) = &translation
        && let Err(refusal @ Refusal::InMemory(_)) = set_up::require_data_on_disk(node, translation)
    {
        return (format!("{refusal}."), Vec::new());
    }
    let kind = if node.is_legacy {
        "is a legacy node"
    } else {
        "has this release on redb"
    };
    let mut text = format!("{unit} {kind}, and {}. ", node.unit.state());
    let loaded = without_conflicts_of(node);
    let backend = loaded
        .as_ref()
        .map(|it| it.settings.cluster.storage_backend);
    let is_on_sqlite = backend.is_ok_and(|backend| backend == Backend::Sqlite);
    let has_members = loaded
        .as_ref()
        .is_ok_and(|it| !it.settings.cluster.initial_members.is_empty());
    // An installation in a chroot replaces the program, but sets no unit up.
    let is_replaced =
        node.is_in_own_unit() || is_packaged_node(&node.wrapped.program) && !node.is_rolled_back();
    let is_refused = !node.is_in_own_unit() || refusal_of(node, loaded).is_some();
    text += match (is_replaced, is_refused, is_on_sqlite) {
        (false, ..) if durable::exists(&DataDir::new(&node.data_dir).redb()) => {
            "Do not restart it: its next start runs the legacy program, which can lose writes."
        }
        (false, ..) => "Its next start runs the legacy program.",
        (true, true, _) => "Its next start is refused, so it stays down after a crash or a boot.",
        (true, false, true) => "Its next start runs this release, and serves from SQLite.",
        (true, false, false) => "Its next start runs this release, and serves from redb.",
    };
    if let Ok(Some(data)) = DataSummary::read(&DataDir::new(&node.data_dir))
        && data.membership.nodes.len() > 1
        && !(has_members && node.is_in_own_unit())
    {
        let (advice, commands) = for_cluster(&data.membership);
        return (format!("{text}\n{advice}"), commands);
    }
    if let Ok(translation) = &translation
        && !translation.listen.ip().to_canonical().is_loopback()
    {
        text += &format!(
            " Other machines keep the access to {} that they have.",
            translation.listen
        );
    }
    if let Some(note) = host.note(unit).filter(|_| node.is_in_own_unit())
        && let Some(instance) = PackagedService::with_config(Some(&note.service_config)).instance
    {
        text += &format!(" It has the tokens of aspen-node@{instance}.");
    }
    if node.unit.is_disabled {
        text += " It is not enabled, so a boot does not start it.";
    }
    text += &match refusal_of(node, kept_unit::load_on_sqlite(node, host)) {
        Some(reason) => format!(
            "\nThis keeps it from running on SQLite:\n  {}\nOnce that is corrected, run:",
            reason.replace('\n', "\n  ")
        ),
        None => "\nTo finish its upgrade, run:".to_owned(),
    };
    let upgrade = host.command_for("upgrade", unit);
    let can_move = || {
        set_up::require_movable(node).is_ok()
            && (node.bound_units.is_empty() || unit.starts_with("aspen-node"))
            && translation
                .is_ok_and(|it| set_up::sort_directives(node, &it, &mut Vec::new()).is_ok())
    };
    let commands = match node.is_in_own_unit() {
        false if can_move() => Some(vec![upgrade.clone()]),
        false => None,
        true => for_restart(node, host, is_on_sqlite),
    };
    (
        text,
        commands.unwrap_or_else(|| vec![upgrade + " --keep-unit"]),
    )
}

fn without_conflicts_of(node: &FoundNode) -> Result<LoadedConfig, ConfigError> {
    without_conflicts(node.next_launch().load(None)?)
}

/// Why a start in the node's unit would fail with this configuration.
fn refusal_of(node: &FoundNode, loaded: Result<LoadedConfig, ConfigError>) -> Option<String> {
    let variables = node.next_launch().variables;
    let found_in = variables
        .get(legacy_unit::VARIABLE)
        .map_or(NO_DATA, String::as_str);
    match loaded {
        Ok(loaded) => refusal_in_legacy_unit(&loaded, Path::new(found_in)),
        Err(error) => Some(Refusal::settings(&node.unit.name, &error).to_string()),
    }
}

/// The commands that choose SQLite where the operator has chosen redb, and restart. `None` unless a plain
/// edit does that, in files that are this node's alone and that no package puts back.
fn for_restart(node: &FoundNode, host: &HostFacts, is_on_sqlite: bool) -> Option<Vec<String>> {
    let mut files = node.files_that_choose_redb();
    files.retain(|file| !is_on_sqlite && read_text(file).is_some_and(|it| it.contains(BACKEND)));
    if files.is_empty() && !is_on_sqlite {
        return None;
    }
    let mut commands = Vec::new();
    for file in &files {
        let text = read_text(file)?;
        let edit =
            |line: &str| line.replacen("redb", "sqlite", usize::from(line.contains(BACKEND)));
        let is_shared = |other: &FoundNode| {
            other.unit.name != node.unit.name
                && other.has_run
                && other.setting_files().contains(file)
        };
        let file = durable::follow(file).ok()?;
        if String::from_iter(text.split_inclusive('\n').map(edit)) != text_with_sqlite(text)
            || host.nodes.iter().any(is_shared)
            || ["/usr/lib", "/lib", "/run"]
                .iter()
                .any(|dir| file.starts_with(dir))
        {
            return None;
        }
        commands.push(format!(
            "sed -i /{BACKEND}/s/redb/sqlite/ {}",
            shell_quote::path(&file)
        ));
    }
    if node.unit.files().any(|file| files.contains(file)) {
        commands.push("systemctl daemon-reload".to_owned());
    }
    let unit = shell_quote::word(&node.unit.name);
    commands.push(format!("systemctl restart {unit}"));
    Some(commands)
}

/// The legacy release never dialled the addresses that it has stored, so they may name no machine.
fn for_cluster(members: &Membership) -> (String, Vec<String>) {
    let mut advice = format!(
        "The {} members of its cluster are upgraded together. Install the package on each, and open port 7000 \
         between them.\nThen run this on one member, which logs in to all as root",
        members.nodes.len()
    );
    let mut commands = Vec::new();
    if !durable::exists(Path::new(CLUSTER_FILE)) {
        let mut command = format!("aspenctl cluster-file --insecure {CLUSTER_FILE}");
        let is_of_machine = |stored: &str| match stored.parse::<SocketAddr>() {
            Ok(address) => !address.ip().is_loopback() && !address.ip().is_unspecified(),
            Err(_) => address::is_address(stored) && !stored.starts_with("localhost:"),
        };
        let has_hosts = members.nodes.values().all(|it| is_of_machine(&it.addr));
        for (id, member) in &members.nodes {
            let line = match member.addr.rsplit_once(':') {
                Some((host, _)) if has_hosts => format!("{id}={host}"),
                _ => format!("{id}=HOST{id}"),
            };
            command += &format!(" {}", shell_quote::word(&line));
        }
        if !has_hosts {
            advice += ". The data does not say where they are, so replace each HOST";
        }
        commands.push(command);
    }
    commands.push(format!(
        "aspenctl upgrade --cluster {CLUSTER_FILE} --via 'ssh {{host}}'"
    ));
    (advice + ":", commands)
}
