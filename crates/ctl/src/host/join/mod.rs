//! `aspenctl join`: makes this machine a member of the cluster in a file.
//!
//! The running cluster is the source of truth, and the file may be out of date. `cluster::survey` asks the
//! members, and corrects its lines by them. `probe` tries the file's credentials on them. `facts` adds this
//! machine, `decision` chooses the id and the way to join, `config` works out the settings, and `plan` has
//! the steps. `remote` does it on all members.

mod config;
mod decision;
mod facts;
#[cfg(test)]
mod model;
mod plan;
mod probe;
mod remote;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::decision::{JoinAction, JoinDecision};
use self::facts::{Caller, JoinFacts, JoinRequest};
use super::cluster::remote::parse_template;
use super::cluster::{file, host_of, is_local, port_of};
use super::facts::nodes::HostFacts;
use super::facts::start::Space;
use super::lock::take_host;
use super::plan::{FactSheet, summary};
use super::refusal::Refusal;
use super::service::{self, PackagedService};
use super::setup::own_service::OwnService;
use super::steps::{Step, UnitStep};
use crate::commands::restore::join_command;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::output;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::input::path::visible_path;
use aspen_base::input::words;
use aspen_migration::migration::detect::messages::missing_state::bootstrap_blocker;
use aspen_node::store::disk_reserve::MIN_FLOOR_BYTES;

/// Options of `aspenctl join`.
#[derive(Args, Debug)]
pub(crate) struct JoinOptions {
    /// The cluster file; - is standard input
    #[arg(value_parser = visible_path())]
    file: PathBuf,
    /// Set this member's data aside, and come back with the data of the others
    #[arg(long)]
    replace: bool,
    /// The cluster to join, if the nodes serve more than one, as after a restore
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster_id: Option<String>,
    /// Join as a learner: it receives the data but does not vote
    #[arg(long, conflicts_with = "via")]
    learner: bool,
    /// This machine's line in the file, if its addresses do not tell
    #[arg(long, conflicts_with = "via")]
    id: Option<u64>,
    /// Do it on every member, through this command, such as 'ssh {host}'
    #[arg(long, value_name = "COMMAND", value_parser = parse_template)]
    via: Option<String>,
    /// --via moves this member, and has its address stored once the others have it too
    #[arg(long, hide = true)]
    with_others: bool,
    #[command(flatten)]
    consent: ConsentOptions,
}

/// `--via` puts the result into a command line.
fn parse_cluster_id(text: &str) -> Result<String, &'static str> {
    let id = words::bare(text.trim_end_matches([':', '.']));
    if id.is_empty() || !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err("expected the ID of a cluster, as aspenctl status lists it");
    }
    Ok(id.to_ascii_lowercase())
}

pub(crate) fn run(options: &JoinOptions, json: bool) -> Result<bool, CtlError> {
    let consent = &options.consent;
    let intended = options.cluster_id.as_deref();
    if let Some(template) = &options.via {
        return remote::run_on_all(
            template,
            file::read_to_apply(&options.file)?,
            options.replace,
            intended,
            consent,
            json,
        );
    }
    let _lock = take_host(consent)?;
    service::owner()?;
    let mut file = file::read_to_apply(&options.file)?;
    let line = own_line(&file, options.id)?;
    let host = HostFacts::read(None)?;
    let own = choose_service(&file, line, &host)?;
    take_known_ports(&mut file, &own);
    let request = JoinRequest {
        may_replace: options.replace,
        is_learner: options.learner,
        caller: match (output::is_report(), options.with_others) {
            (_, true) => Caller::ViaBeforeOthers,
            (true, false) => Caller::Via,
            (false, false) => Caller::Operator,
        },
    };
    let facts = JoinFacts::read(file, line, &own, request, intended)?;
    let decision = facts.decide(request)?;
    // Such a node may run already, and wait for a leader. Only a start looks at `start-empty`.
    let begins_cluster = decision.action == JoinAction::Found && facts.own.peers.is_empty();
    if begins_cluster
        && let Some(loaded) = &own.loaded
        && let Some(reason) = bootstrap_blocker(loaded, &own.service.unit())
    {
        return Err(CtlError::Data(reason));
    }
    let mut config = config::read(line, &own, &decision)?;
    config.needs_restart |= begins_cluster;
    let mut plan = plan::plan(&own, line, &decision, config);
    if plan.steps.is_empty() && !decision.left_behind.is_empty() && !output::is_report() {
        plan.warnings.push(summary(&own, &decision).text());
    }
    // On a full disk, neither the new node nor the one of an undo would start.
    if plan
        .steps
        .iter()
        .any(|step| matches!(step, Step::Unit(UnitStep::Start(_))))
    {
        Space::read(own.data_dir().path(), MIN_FLOOR_BYTES).require()?;
    }
    super::setup::nightly_backups::add_to(plan)
        .carry_out(consent, json, || summary(&own, &decision))
}

fn own_line(file: &ClusterFile, named: Option<u64>) -> Result<u64, Refusal> {
    let mut ids: Vec<_> = file.members.keys().copied().collect();
    match named {
        Some(named) => ids.retain(|id| *id == named),
        None => ids.retain(|id| is_local(&file.members[id].peer)),
    }
    match ids[..] {
        [id] => Ok(id),
        _ => Err(Refusal::NoOwnLine(ids)),
    }
}

/// The service that has this line's peer port, or else a free one.
fn choose_service(file: &ClusterFile, line: u64, host: &HostFacts) -> Result<OwnService, Refusal> {
    let peer = &file.members[&line].peer;
    let on_this_host = file
        .members
        .values()
        .filter(|it| host_of(&it.peer) == host_of(peer));
    let is_only_member = on_this_host.count() == 1;
    if let Some(legacy) = host.legacy_nodes().next() {
        return Err(Refusal::StillLegacy(legacy.unit.name.clone()));
    }
    let in_use = OwnService::in_use(host);
    let is_only_node = in_use.len() == 1;
    for service in in_use {
        let own = OwnService::of(service, host)?;
        let port = own
            .loaded
            .as_ref()
            .map(|it| it.settings.cluster.peer_listen.port());
        if port == port_of(peer) || is_only_node && is_only_member {
            return Ok(own);
        }
    }
    let instance = (!is_only_member).then(|| line.to_string());
    OwnService::of(PackagedService { instance }, host)
}

/// After an upgrade, the members have the ports of the legacy nodes, which the file need not name.
fn take_known_ports(file: &mut ClusterFile, own: &OwnService) {
    let Some(settings) = own.loaded.as_ref().map(|it| &it.settings) else {
        return;
    };
    for line in file.members.values_mut().filter(|line| line.http.is_none()) {
        let mut configured = settings.cluster.initial_members.values();
        line.http = configured
            .find(|it| it.peer == line.peer)
            .map(|it| it.http.clone());
    }
}

fn summary(own: &OwnService, decision: &JoinDecision) -> FactSheet {
    let unit = own.service.unit();
    let id = decision.id;
    let outcome = if decision.cluster_lines.is_some() {
        format!("{unit} is node {id} of the cluster.")
    } else if decision.action == JoinAction::Keep && decision.changes_secret() {
        format!("{unit} runs as node {id}. It reaches only the members that have the new secret.")
    } else if decision.action == JoinAction::Found {
        format!("{unit} runs as node {id}. The cluster forms once all of its members run.")
    } else {
        format!("{unit} runs as node {id}. The cluster serves once most of its members do.")
    };
    let cluster_id = decision.file.cluster_id.as_deref().unwrap_or("ID");
    let join = join_command(&own.service.cluster_file(), cluster_id);
    let mut sheet = summary::done_unless_left_behind(
        &outcome,
        &decision.left_behind,
        "serve another cluster",
        &join,
    );
    if decision.sets_data_aside {
        summary::add_result(&mut sheet, &own.data_dir());
    }
    if decision.file.ca.is_some() {
        let ca = own
            .service
            .cluster_dir()
            .join("ca.crt")
            .display()
            .to_string();
        sheet.add(
            "CA",
            &format!("applications trust {ca}"),
            json!({"ca_certificate": ca}),
        );
    }
    sheet
}
