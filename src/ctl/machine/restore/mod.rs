//! `aspenctl restore --replace`: a backup takes the place of the service's own data.

pub(super) mod members;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::json;

use self::members::MemberSources;
use self::plan::RestoreFacts;
use super::cluster::access::ClusterAccess;
use super::cluster::survey::{ClusterSurvey, api_of, line_of};
use super::cluster::{file, is_local};
use super::facts::nodes::{FoundNode, MachineFacts};
use super::facts::start::Space;
use super::lock::take_machine;
use super::own_service::OwnService;
use super::refusal::Refusal;
use super::service::full_unit_name;
use super::steps::data;
use super::summary;
use crate::config::cluster_file::MemberLine;
use crate::config::known_members::KnownMembers;
use crate::config::rewrite;
use crate::config::sections::Sections;
use crate::config::settings::Backend;
use crate::ctl::commands::restore::RestoreOptions;
use crate::ctl::commands::verify_backup;
use crate::ctl::connection::client::{Client, STATUS, ask_in_parallel};
use crate::ctl::connection::explore::explore;
use crate::ctl::error::CtlError;
use crate::format::raft_metadata::Membership;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::convert::preflight::RESERVE_BYTES;
use crate::migration::summary::DataSummary;
use crate::statefile::reader::{FileRole, Source};
use crate::typed::standard_stream;

pub(crate) fn run(options: &RestoreOptions, json: bool) -> Result<bool, CtlError> {
    let RestoreOptions { from, consent, .. } = options;
    let _lock = take_machine(consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let machine = MachineFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&machine, unit, "restore --from BACKUP --replace")?;
    let facts = read_facts(&own, from, &machine)?;
    plan::plan(&own, &facts)?.carry_out(consent, json, || {
        let outcome = format!(
            "{} serves the backup. Make a new backup now: a repair cannot use older ones.",
            own.service.unit()
        );
        let mut sheet = summary::done_unless_left_behind(&outcome, &left_behind(&own, &facts));
        summary::add_result(&mut sheet, &own.data_dir());
        if facts.is_member() {
            let join = plan::join_command(&own);
            let text = format!("on each other member, or here with --via 'ssh {{host}}': {join}");
            sheet.add("next", &text, json!({"next": join}));
        }
        sheet
    })
}

/// Verifies the backup, which reads all of it.
fn read_facts(
    own: &OwnService,
    from: &Path,
    machine: &MachineFacts,
) -> Result<RestoreFacts, CtlError> {
    let unit = own.service.unit();
    let Some(loaded) = &own.loaded else {
        return Err(Refusal::NoSuchUnit(unit).into());
    };
    let dir = own.data_dir();
    let path = backup_path(from, &dir)?;
    let backup = verify_backup::examine(&path)?;
    let bytes = durable::metadata(&path).map_or(0, |file| file.len());
    let files_that_choose_redb = machine.node(&unit).map(FoundNode::files_that_choose_redb);
    let data = DataSummary::read(&dir).ok().flatten();
    let sources = read_members(own, &loaded.settings, data.as_ref(), &path);
    Ok(RestoreFacts {
        former: sources.choose(is_local),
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

fn read_members(
    own: &OwnService,
    settings: &Sections,
    data: Option<&DataSummary>,
    backup: &Path,
) -> MemberSources {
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
    let running = copy.clone().and_then(|mut file| {
        ClusterSurvey::read(
            &ClusterAccess::to_all(&file),
            &mut file,
            None,
            false,
            known.lines(),
        )
        .cluster?
        .members
    });
    let backup = Source::peek(backup, FileRole::StateMachine).ok();
    let in_backup = backup.and_then(|source| source.metadata_without_ttls().ok()?.membership);
    let id = settings.node.id;
    MemberSources {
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
    }
}

/// The peer addresses of the former members that still serve their cluster. They are asked with the node's
/// own token, because a cluster that was set up manually has no file.
fn left_behind(own: &OwnService, facts: &RestoreFacts) -> BTreeSet<String> {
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
        &mut survey.answers,
        others.map(api_of).chain(configured),
        |addresses| {
            let answers = ask_in_parallel(addresses, |address| {
                Client::of_node(settings)?.ask_briefly(&format!("{scheme}://{address}"), STATUS)
            });
            addresses.iter().cloned().zip(answers).collect()
        },
    );
    let restored = own.status().and_then(|status| status.cluster_id);
    survey.outside_of(&restored.unwrap_or_default(), None)
}

/// The absolute path of the backup.
fn backup_path(named: &Path, dir: &DataDir) -> Result<PathBuf, CtlError> {
    if standard_stream::is_input(named) {
        let why = "--replace verifies the backup before it stops the node, so it needs a file";
        return Err(CtlError::Usage(why.to_owned()));
    }
    let absolute = std::path::absolute(named).map_err(CtlError::file("find", named))?;
    let path = verify_backup::resolve_path(&verify_backup::newest_in(&absolute)?)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if durable::is_same_dir(durable::parent(&path), dir.path()) && data::is_replaced(&name) {
        let why = format!(
            "{} is the node's own file; copy it elsewhere first",
            path.display()
        );
        return Err(CtlError::Usage(why));
    }
    Ok(path)
}
