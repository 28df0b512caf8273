//! `aspenctl restore --replace`: a backup takes the place of the service's own data.
//!
//! `in_place` restores into a data directory, without systemd.

pub(crate) mod in_place;
pub(super) mod members;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::json;

use self::members::MemberSources;
use self::plan::RestoreFacts;
use super::cluster::access::ClusterAccess;
use super::cluster::survey::{ClusterSurvey, api_of, line_of};
use super::cluster::{file, is_local};
use super::facts::nodes::{FoundNode, HostFacts};
use super::facts::start::Space;
use super::lock::take_host;
use super::plan::{FactSheet, summary};
use super::refusal::Refusal;
use super::service::full_unit_name;
use super::setup::own_service::OwnService;
use super::steps::data;
use crate::commands::restore::{RestoreOptions, join_command, replaced_data};
use crate::commands::verify_backup;
use crate::connection::client::{Client, STATUS, request_in_parallel};
use crate::connection::discover_members::status_of;
use crate::connection::explore::{Clusters, explore};
use crate::error::CtlError;
use aspen_base::config::cluster_file::MemberLine;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::rewrite;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::input::standard_stream;
use aspen_base::model::raft_metadata::Membership;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::api::responses::Member;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::convert::checks::RESERVE_BYTES;
use aspen_migration::migration::detect::messages::commands::restore_in;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::redb::tables::FileRole;

/// How long the summary waits for the former members to stop serving.
const FENCING_TIME: Duration = Duration::from_secs(6);

pub(crate) fn run(options: &RestoreOptions, json: bool) -> Result<bool, CtlError> {
    let RestoreOptions { from, consent, .. } = options;
    let _lock = take_host(consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let host = HostFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&host, unit, "restore --from BACKUP --replace")?;
    let facts = read_facts(&own, from, &host)?;
    let mut plan = plan::plan(&own, &facts)?;
    if options.unit.is_none() && !own.is_up {
        for node in host.nodes_in_own_units() {
            plan.warnings.push(warn_of_second_node(&own, node, &facts)?);
        }
    }
    plan.carry_out(consent, json, || summary(&own, &facts))
}

/// The operator may have meant the node `other`, or may be moving from it to the packaged service. So this
/// fails only if the packaged service could not start.
fn warn_of_second_node(
    own: &OwnService,
    other: &FoundNode,
    facts: &RestoreFacts,
) -> Result<String, Refusal> {
    let name = &other.unit.name;
    let mut command = "aspenctl restore with --data-dir and --node-id".to_owned();
    if let Ok((loaded, _)) = other.launch().load(None) {
        let Settings { node, cluster, .. } = loaded.settings;
        let line = cluster.initial_members.get(&node.id);
        let peer = line.map_or(cluster.peer_listen.to_string(), |line| line.peer.clone());
        command = restore_in(&node.data_dir, &facts.backup, node.id, Some(&peer));
    }
    let advice = format!("To restore {name} instead, stop it, and run: {command}");
    let listen = facts.settings.http.listen;
    let overlaps = |used: &SocketAddr| {
        *used == listen || *used == (Ipv4Addr::UNSPECIFIED, listen.port()).into()
    };
    if let Some(process) = &other.process
        && !process.has_own_network
        && process.listens_on.iter().any(overlaps)
    {
        let reason = format!(
            "{name} has the address {listen} of {}. {advice}",
            own.service.unit()
        );
        return Err(Refusal::Start {
            reason,
            exit: Exit::Io,
        });
    }
    Ok(format!(
        "This starts {} as a second node beside {name}. {advice}",
        own.service.unit()
    ))
}

fn summary(own: &OwnService, facts: &RestoreFacts) -> FactSheet {
    let outcome = format!(
        "{} serves the backup. Make a new backup now: a repair cannot use older ones.",
        own.service.unit()
    );
    // `own` describes the service before the restore, when it may have been stopped.
    let status = Client::of_node(&facts.settings)
        .and_then(|client| status_of(&client, &client.endpoints()[0]));
    let restored = status.ok().and_then(|status| status.cluster_id);
    let restored = restored.as_deref().unwrap_or("ID");
    let join = join_command(&own.service.cluster_file(), restored);
    let others = &facts.other_clusters;
    let mut sheet = if others.0.is_empty() {
        // The old leader is fenced by now, and its followers are when they next call.
        let deadline = Instant::now() + FENCING_TIME;
        let mut peers = left_behind(facts, restored);
        while !peers.is_empty() && Instant::now() < deadline {
            std::thread::sleep(FENCING_TIME / 20);
            peers = left_behind(facts, restored);
        }
        summary::done_unless_left_behind(&outcome, &peers, "still serve the old cluster", &join)
    } else {
        FactSheet::new(format!(
            "{outcome}\nIt is the new cluster {restored}, and shares no writes with:{others}"
        ))
    };
    summary::add_result(&mut sheet, &own.data_dir());
    if facts.is_member() && others.0.is_empty() {
        let text = format!("on each other member, or here with --via 'ssh {{host}}': {join}");
        sheet.add("next", &text, json!({"next": join}));
    }
    sheet
}

/// Verifies the backup, which reads all of it.
fn read_facts(own: &OwnService, from: &Path, host: &HostFacts) -> Result<RestoreFacts, CtlError> {
    let unit = own.service.unit();
    let Some(loaded) = &own.loaded else {
        return Err(Refusal::NoSuchUnit(unit).into());
    };
    let dir = own.data_dir();
    let path = backup_path(from, &dir)?;
    let backup = verify_backup::examine(&path)?;
    // The restore repeats this check, but only after the node has stopped.
    replaced_data::predecessors(&dir, &path)?;
    let bytes = durable::metadata(&path).map_or(0, |file| file.len());
    let files_that_choose_redb = host.node(&unit).map(FoundNode::files_that_choose_redb);
    let data = DataSummary::read(&dir).ok().flatten();
    let (sources, other_clusters) = read_members(own, &loaded.settings, data.as_ref(), &path);
    Ok(RestoreFacts {
        other_clusters,
        former: sources.choose(|address| is_local(address)),
        settings: loaded.settings.clone(),
        backup_keys: backup.keys,
        backed_up_at: backup.backed_up_at.clone(),
        backup_report: json!(backup),
        backup: path,
        data,
        space: Space::read(dir.path(), bytes + RESERVE_BYTES),
        files_that_choose_redb: files_that_choose_redb.unwrap_or_default(),
        config_names_other_backend: rewrite::names_other_backend(
            &own.config_file(),
            Backend::Sqlite,
        ),
    })
}

/// Also returns the clusters that serve without this machine.
fn read_members(
    own: &OwnService,
    settings: &Settings,
    data: Option<&DataSummary>,
    backup: &Path,
) -> (MemberSources, Clusters) {
    let lines_of = |membership: Membership| {
        let nodes = membership.nodes.into_iter();
        BTreeMap::from_iter(nodes.map(|(id, node)| {
            (
                id,
                MemberLine {
                    peer: node.addr,
                    http: None,
                },
            )
        }))
    };
    let copy = file::copy_of(&own.service);
    let known = KnownMembers::read(&own.config_file());
    let id = settings.node.id;
    let own_cluster = Some(known.cluster_id.as_str()).filter(|id| !id.is_empty());
    let mut survey = ClusterSurvey::default();
    if let Some(mut file) = copy.clone() {
        let access = ClusterAccess::to_all(&file);
        let intended = own_cluster.or(data.and_then(|data| data.cluster_id.as_deref()));
        survey = ClusterSurvey::read(&access, &mut file, None, false, known.lines(), intended);
    }
    let is_this_node = |member: &Member| member.id == id || is_local(&member.address);
    let other_clusters = Clusters::without_member(&survey.responses, is_this_node);
    let running = survey.cluster.and_then(|cluster| cluster.members);
    let backup = Source::peek(backup, FileRole::StateMachine).ok();
    let in_backup = backup.and_then(|source| source.metadata_without_ttls().ok()?.membership);
    let sources = MemberSources {
        id,
        listen: settings.cluster.peer_listen,
        configured: settings
            .cluster
            .initial_members
            .get(&id)
            .map(|line| line.peer.clone()),
        running: running
            .iter()
            .flatten()
            .map(|member| (member.id, line_of(member)))
            .collect(),
        in_data: lines_of(data.map(|data| data.membership.clone()).unwrap_or_default()),
        in_backup: lines_of(in_backup.unwrap_or_default().membership),
        known,
        copy,
    };
    (sources, other_clusters)
}

/// The peer addresses of the former members that still serve their cluster. They are asked with the node's
/// own token, because a cluster that was set up manually has no file.
fn left_behind(facts: &RestoreFacts, restored: &str) -> BTreeSet<String> {
    let settings = &facts.settings;
    let scheme = if settings.http.tls().is_some() {
        "https"
    } else {
        "http"
    };
    let configured = settings
        .cluster
        .initial_members
        .values()
        .map(|line| line.http.clone());
    let others = facts
        .former
        .members
        .values()
        .filter(|line| line.peer != facts.former.own_peer);
    let mut survey = ClusterSurvey::default();
    explore(
        &mut survey.responses,
        others.map(api_of).chain(configured),
        |addresses| {
            let responses = request_in_parallel(addresses, |address| {
                Client::of_node(settings)?
                    .request_with_short_timeout(&format!("{scheme}://{address}"), STATUS)
            });
            addresses.iter().cloned().zip(responses).collect()
        },
    );
    survey.outside_of(restored, None)
}

/// The absolute path of the backup.
fn backup_path(named: &Path, dir: &DataDir) -> Result<PathBuf, CtlError> {
    if standard_stream::is_input(named) {
        let reason = "--replace verifies the backup before it stops the node, so it needs a file";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    let absolute = std::path::absolute(named).map_err(CtlError::file("find", named))?;
    let path = verify_backup::resolve_path(&verify_backup::newest_in(&absolute)?)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if durable::is_same_dir(durable::parent(&path), dir.path()) && data::is_replaced(&name) {
        let reason = format!(
            "{} is the node's own file; copy it elsewhere first",
            path.display()
        );
        return Err(CtlError::Usage(reason));
    }
    Ok(path)
}
