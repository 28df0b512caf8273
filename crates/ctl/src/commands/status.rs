//! `aspenctl status`: the members as they report themselves, and each problem with its next step.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use indicatif::HumanCount;
use serde::Serialize;
use serde_json::json;

use super::cluster::{differences, is_ready, not_ready, or_dash};
use super::restore::join_command;
use crate::connection::client::{Client, HttpRequest, request_in_parallel};
use crate::connection::discover_members::{MemberReports, ReachableNode, gauges_of};
use crate::connection::explore::Clusters;
use crate::error::CtlError;
use crate::output;
use aspen_base::fs::shell_quote;
use aspen_base::model::limits::LARGE_WAL_BYTES;
use aspen_base::protocol::advice::{MEMBER_FILE, NEEDS_NEW_ID, NodeState, next_step};
use aspen_base::protocol::api::responses::{LiveMigration, Member, Members, without_node_id};

const NO_LEADER: &str = "no node leads: nothing can be written";

fn seconds(milliseconds: u64) -> String {
    format!("{:.1} s", milliseconds as f64 / 1000.0)
}

/// What the files and units of this machine tell. Empty if the operator has named endpoints.
#[derive(Default)]
pub(crate) struct LocalFacts {
    /// The API addresses of the node's present and former members.
    pub(crate) known_addresses: Vec<String>,
    /// The cluster of the node's data, if the node does not run.
    pub(crate) stopped_cluster: Option<String>,
    pub(crate) cluster_file: Option<PathBuf>,
    pub(crate) failed_backup: Option<String>,
    pub(crate) missed_backup: Option<MissedBackup>,
    /// What is no problem now, but leaves the operator something to do.
    pub(crate) notes: Vec<String>,
    /// For each legacy node: what its next start would do, and how to finish its upgrade.
    pub(crate) verdicts: Vec<String>,
}

/// A nightly backup whose command has not run.
pub(crate) struct MissedBackup {
    /// In seconds since 1970.
    pub(crate) due: u64,
    pub(crate) was_node_up: bool,
}

impl MissedBackup {
    /// No backup is missing if the node has had one since, or is newer than that night.
    fn problem(&self, client: &Client) -> Option<String> {
        let gauge = gauges_of(client, &client.endpoints()[0])?;
        let last = gauge("aspen_last_backup_timestamp_seconds");
        last.map_or(self.was_node_up, |last| last < self.due).then(|| {
            "the last nightly backup on this machine is missing; journalctl -u aspen-backup says why. To \
             make it now, run: systemctl start aspen-backup"
                .to_owned()
        })
    }
}

/// Finds the members, and the problems that are not those of one member.
fn survey_cluster(
    client: &Client,
    local: &LocalFacts,
    local_service: impl Fn() -> Option<String>,
) -> Result<(MemberReports, Vec<String>), CtlError> {
    let (scheme, _) = client.endpoints()[0].split_once("://").unwrap_or_default();
    let mut further = client.others().to_vec();
    further.extend(
        local
            .known_addresses
            .iter()
            .map(|address| format!("{scheme}://{address}")),
    );
    let (survey, clusters) = MemberReports::with_clusters(client, further);
    // If the node answers although its service is stopped, it runs in another unit, on other data.
    let is_responding = survey
        .as_ref()
        .is_ok_and(|survey| survey.failed_endpoints(client).next().is_none());
    let stopped = if is_responding {
        None
    } else {
        local.stopped_cluster.as_ref()
    };
    let file = local
        .cluster_file
        .as_deref()
        .unwrap_or(Path::new(MEMBER_FILE));
    let split = several_clusters(&clusters, stopped, file);
    let mut problems = Vec::from_iter(local.failed_backup.clone());
    let survey = match survey {
        // No list of members would be true of both clusters.
        Err(_) if split.is_some() => MemberReports::default(),
        Err(error @ CtlError::Clusters(_)) => {
            problems.push(error.to_string());
            MemberReports::default()
        }
        survey => survey?,
    };
    let missed_backup = local.missed_backup.as_ref();
    problems.extend(missed_backup.and_then(|it| it.problem(client)));
    problems.extend(survey.failed_endpoints(client));
    // Beside a second cluster, the advice to start a node or to begin a new cluster would do harm.
    if split.is_none() && survey.failed_endpoints(client).next().is_some() {
        problems.extend(local_service());
    }
    if let Some(Members {
        leader: None,
        members,
    }) = &survey.members
    {
        problems.push(match split {
            Some(_) => NO_LEADER.to_owned(),
            None => without_leader(&survey, members),
        });
    }
    problems.extend(split);
    problems.extend(problems_of_cluster(&survey));
    problems.extend(survey.local_certificate_problem(client));
    Ok((survey, problems))
}

/// Lists the clusters, each with the way to keep it, if there is more than one.
fn several_clusters(clusters: &Clusters, stopped: Option<&String>, file: &Path) -> Option<String> {
    let mut choices = Vec::from_iter(clusters.0.iter().map(|(id, nodes)| {
        format!(
            "cluster {id}: {nodes}\n    To keep it, stop the nodes of the other cluster for good, or run \
             `{}` on each, which sets their data aside.",
            join_command(file, id)
        )
    }));
    if let Some(id) = stopped
        && !clusters.0.contains_key(id)
    {
        choices.push(format!(
            "cluster {id}: the node on this machine, which does not run\n    To keep it, first stop the \
             nodes of the other cluster."
        ));
    }
    (choices.len() > 1).then(|| {
        format!(
            "there are nodes of different clusters, and a write reaches only one of them. Start no node \
             until you have chosen one (\"Two clusters\" in operate/disaster-recovery.md):\n  {}",
            choices.join("\n  ")
        )
    })
}

/// Prints one line for each member, and for each other node that answers. Lag, last contact and
/// address come from the list of members; so does the role of a member that does not answer.
/// Returns `false` if there is a problem. `local_service` explains an endpoint that does not answer.
pub(crate) fn status(
    client: &Client,
    local: &LocalFacts,
    local_service: impl Fn() -> Option<String>,
    json: bool,
) -> Result<bool, CtlError> {
    let (mut survey, mut problems) = survey_cluster(client, local, local_service)?;
    let data = count_keys(client, &mut survey);
    let ready = ready_nodes(client, &survey);
    let no_members = Members::default();
    let member_list = survey.members.as_ref().unwrap_or(&no_members);
    let ids = member_list.members.iter().map(|member| member.id);
    let ids: BTreeSet<u64> = ids.chain(survey.nodes.keys().copied()).collect();
    let (mut rows, mut unasked) = (Vec::new(), Vec::new());
    for id in ids {
        let node = survey.nodes.get(&id);
        let node = node.map(|node| (node, ready.contains(&id)));
        let member = member_list.members.iter().find(|member| member.id == id);
        let node_problems = match node {
            Some((node, ready)) => {
                problems_of_node(client, node, ready, member.is_some(), member_list.leader)
            }
            None => problem_of_silent_node(&survey, member_list.leader, id, member)
                .into_iter()
                .chain(survey.certificate_problem_of(id))
                .collect(),
        };
        if node.is_none() && node_problems.is_empty() {
            // The leader reports no problem with this node. Probably its API is only closed to this
            // machine, as it is by default.
            unasked.push(format!(
                "node {id} could not be asked: {}",
                survey.no_response_reason(id)
            ));
        }
        problems.extend(
            node_problems
                .iter()
                .map(|problem| format!("node {id} {problem}")),
        );
        rows.push(row(id, member_list.leader, member, node));
    }
    let mut notes = local.notes.clone();
    for (id, node) in &survey.nodes {
        notes.extend(note_on_restart(node));
        notes.extend(notes_on_corruption(node));
        let open_api = node.status.open_api.as_ref();
        notes.extend(open_api.map(|notice| format!("node {id}: {notice}")));
    }
    if json {
        output::json(&json!({
            "leader": member_list.leader,
            "members": rows,
            "problems": problems,
            "unasked": unasked,
            "notes": notes,
            "verdicts": local.verdicts,
        }))?;
    } else {
        print_table(rows)?;
        if let Some(data) = &data {
            output::line(data)?;
        }
        for problem in &problems {
            output::line(&format!("! {problem}"))?;
        }
        for (id, node) in &survey.nodes {
            if let Some(running @ LiveMigration { error: None, .. }) = &node.status.live_migration {
                output::line(&format!("(node {id} is {running})"))?;
            }
        }
        for note in notes.iter().chain(&unasked) {
            output::line(&format!("({note})"))?;
        }
        for verdict in &local.verdicts {
            output::line(verdict)?;
        }
    }
    Ok(problems.is_empty())
}

/// Has one of the endpoints count its keys, and describes its data. Its new status replaces the old one,
/// because a count may find corruption.
fn count_keys(client: &Client, survey: &mut MemberReports) -> Option<String> {
    let mut nodes = survey.nodes.values_mut();
    let node = nodes.find(|node| client.endpoints().contains(&node.endpoint))?;
    let dir = node.status.storage.data_dir.clone()?;
    node.status = client
        .request_from(&node.endpoint, HttpRequest::get("/status?keys"))
        .ok()?;
    let keys = node
        .status
        .storage
        .keys
        .map(|keys| output::keys(HumanCount(keys)));
    Some(format!(
        "node {} has {} in {dir}",
        node.status.node_id,
        keys.as_deref().unwrap_or("its data")
    ))
}

fn print_table(rows: Vec<MemberRow>) -> Result<(), CtlError> {
    let cells: Vec<_> = rows.into_iter().map(MemberRow::cells).collect();
    let headings = [
        "ID", "ROLE", "READY", "VERSION", "STORAGE", "APPLIED", "LAG", "HEARD", "ADDRESS",
    ];
    output::table(headings, &cells)
}

/// The IDs of the nodes that are ready.
fn ready_nodes(client: &Client, survey: &MemberReports) -> BTreeSet<u64> {
    let nodes = survey.nodes.values();
    let endpoints: Vec<_> = nodes.map(|node| node.endpoint.clone()).collect();
    let ready = request_in_parallel(&endpoints, |endpoint| Ok(is_ready(client, endpoint)));
    let ready = survey.nodes.keys().zip(ready);
    let ready = ready.filter(|(_, ready)| matches!(ready, Ok(true)));
    ready.map(|(id, _)| *id).collect()
}

/// This is no problem, because a script that restarts one node at a time waits until there is none.
fn note_on_restart(node: &ReachableNode) -> Option<String> {
    let status = &node.status;
    (!status.restart_needed.is_empty() && status.reload_refused.is_none()).then(|| {
        format!(
            "node {} needs a restart to apply changes to {}. Run `aspenctl rolling-restart`, or restart \
             one node at a time",
            status.node_id,
            status.restart_needed.join(", ")
        )
    })
}

/// What is no problem now, but may become one.
fn notes_on_corruption(node: &ReachableNode) -> Vec<String> {
    let id = node.status.node_id;
    let integrity = &node.status.integrity;
    let mut notes = Vec::new();
    if let Some(repaired) = integrity.history.recent_repair()
        && integrity.damage.is_none()
    {
        notes.push(format!(
            "node {id} {repaired}; unless you know the cause, check its disk"
        ));
    }
    if integrity.page_checksums == Some(false) {
        let mut note =
            format!("node {id} has no page checksums, so it could serve a corrupt value");
        // A corrupt node refuses to compact, and its repair adds them.
        if integrity.damage.is_none() {
            note.push_str(
                ". Adding them needs free space, and no other program may have the database open. \
                 To try now, run on that node: aspenctl compact",
            );
        }
        notes.push(note);
    }
    // A member has the others, and a corrupt node refuses to make a backup.
    let needs_backup = integrity.damage.is_none() && node.status.members.len() == 1;
    if needs_backup && integrity.log_meets_backup == Some(false) {
        notes.push(format!(
            "node {id} has no recent backup, so a repair would not be possible. {}",
            next_step(&NodeState::NoRecentBackup)
        ));
    }
    notes
}

/// What is wrong with the cluster as a whole.
fn problems_of_cluster(survey: &MemberReports) -> Vec<String> {
    let mut problems = Vec::new();
    for ReachableNode { endpoint, status } in survey.doubles.iter().filter(|it| !it.is_member()) {
        let id = status.node_id;
        let reason = status.barred.as_ref().unwrap_or(&status.membership);
        problems.push(format!("{endpoint} also runs as node {id}: {reason}"));
    }
    // Each member compares itself with all that it reaches, so most report the same.
    let lists = survey.nodes.values().filter(|node| node.is_member());
    let differences: BTreeSet<_> = lists
        .flat_map(|node| differences(&node.status.members))
        .collect();
    problems.extend(differences);
    problems
}

/// Names the node with the most up-to-date log, because only that one may begin a new cluster.
fn without_leader(survey: &MemberReports, members: &[Member]) -> String {
    let mut text = NO_LEADER.to_owned();
    let responding = || survey.nodes.values().map(|node| &node.status);
    let Some(best) = responding()
        .filter(|status| status.is_member())
        .max_by_key(|status| status.last_log())
    else {
        return text;
    };
    let id = best.node_id;
    text += &format!(
        "; the most up-to-date log among the members that answer is that of node {id}, up to entry {}",
        or_dash(best.last_log_index)
    );
    if responding().any(|status| status.barred.is_some()) {
        text += ", unless a barred node reports that a member has lost acknowledged writes";
    }
    let voters = members.iter().filter(|member| member.voter).count();
    // With a quorum, this is an election or a network problem, and a new cluster would be a mistake.
    if responding()
        .filter(|status| status.membership == "voter")
        .count()
        <= voters / 2
    {
        let data_dir = shell_quote::word(best.storage.data_dir.as_deref().unwrap_or("DIR"));
        text += &format!(
            ".\n  {}",
            next_step(&NodeState::LostQuorum { id, data_dir })
        );
    }
    text
}

/// One row of `aspenctl status`.
#[derive(Serialize)]
struct MemberRow {
    id: u64,
    role: String,
    ready: Option<bool>,
    version: Option<String>,
    backend: Option<String>,
    data_dir: Option<String>,
    /// Only one node counts them.
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    live_migration: Option<LiveMigration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reload_refused: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    restart_needed: Vec<String>,
    last_applied: Option<u64>,
    lag: Option<u64>,
    last_heard_ms: Option<u64>,
    address: Option<String>,
}

fn row(
    id: u64,
    leader: Option<u64>,
    member: Option<&Member>,
    node: Option<(&ReachableNode, bool)>,
) -> MemberRow {
    let status = node.map(|(node, _)| &node.status);
    let role = match (leader == Some(id), member, status) {
        (true, _, _) => "leader".to_owned(),
        (_, None, Some(status)) => status.membership.clone(),
        // A node that takes no part may have lost its data, and with that all it knew of its role.
        (_, _, Some(status)) if status.is_member() => status.role.clone(),
        (_, Some(member), _) => member.membership().to_owned(),
        _ => "-".to_owned(),
    };
    // A fenced node may have lost the entries that the leader counts as acknowledged.
    let fenced = status.is_some_and(|status| status.barred.is_some());
    MemberRow {
        id,
        role,
        ready: node.map(|(_, ready)| ready),
        version: status.map(|status| status.version.clone()),
        backend: status.map(|status| status.storage.backend.clone()),
        data_dir: status.and_then(|status| status.storage.data_dir.clone()),
        keys: status.and_then(|status| status.storage.keys),
        live_migration: status.and_then(|status| status.live_migration.clone()),
        reload_refused: status.and_then(|status| status.reload_refused.clone()),
        restart_needed: status.map_or_default(|status| status.restart_needed.clone()),
        last_applied: status.and_then(|status| status.last_applied),
        lag: member.and_then(|member| member.lag).filter(|_| !fenced),
        last_heard_ms: member.and_then(|member| member.last_heard_ms),
        address: member.map(|member| member.address.clone()),
    }
}

/// What is wrong with a node that answers.
fn problems_of_node(
    client: &Client,
    node: &ReachableNode,
    ready: bool,
    is_member: bool,
    leader: Option<u64>,
) -> Vec<String> {
    let status = &node.status;
    let id = status.node_id;
    let mut problems = Vec::new();
    match status.membership.as_str() {
        "joining" if leader.is_none() => problems.push(
            "is empty and waits to be added, but no leader is known. If it had data, check that its disk \
             is mounted. If its cluster runs, name a member with --endpoint; a legacy member needs the \
             others' cluster.initial_members. If all nodes were emptied, restore a backup on one of \
             them. To begin without data instead, remove any cluster.join, create the file start-empty in \
             each data directory, and restart them"
                .to_owned(),
        ),
        // The node learns that it was added only with the data.
        "joining" if is_member => problems.push(format!(
            "was added, but has no data yet. If that lasts, the leader's log says why. {NEEDS_NEW_ID}"
        )),
        "joining" => problems.push(format!(
            "waits to be added. {NEEDS_NEW_ID}. For any other node, run: aspenctl members add {id} HOST:PORT"
        )),
        // `status.barred` is added below.
        "barred" => {}
        // The node may not know yet that it was removed.
        _ if !is_member => {
            problems.push("was removed: stop it, and leave it out of --endpoint".to_owned());
        }
        // These causes have lines of their own.
        _ if status.integrity.damage.is_some() || leader.is_none() => {}
        _ if status.disk_stalled.is_some() || status.storage_locked.is_some() => {}
        _ if !ready => problems.push(not_ready(client, &node.endpoint)),
        _ => {}
    }
    if let Some(prior_data) = &status.signs_of_data {
        problems.push(format!(
            "has started empty, although data was found in {prior_data}. If that is its data, \
             stop it before it takes writes, and check node.data_dir"
        ));
    }
    if let Some(reason) = &status.reload_refused {
        problems.push(format!(
            "has refused its last reload. Do not restart it, because it would probably not start again. \
             Fix this, and reload the node: {reason}"
        ));
    }
    let reported = [
        &status.barred,
        &status.disk_full,
        &status.disk_stalled,
        &status.storage_locked,
        &status.integrity.problem(),
        &status.members_differ,
        &status.watchers_exhausted,
        &status.failed,
    ];
    let reported = reported.into_iter().flatten();
    problems.extend(reported.map(|problem| format!("reports: {}", without_node_id(problem, id))));
    let failed = status.live_migration.iter().filter(|it| it.error.is_some());
    problems.extend(failed.map(|failed| format!("reports: {failed}")));
    if let Some(bytes) = status
        .storage
        .wal_bytes
        .filter(|bytes| *bytes > LARGE_WAL_BYTES)
    {
        problems.push(format!(
            "has a write-ahead log of {} MB: stop the long-running readers of the database, then run aspenctl \
             checkpoint --endpoint {}",
            bytes / 1_000_000,
            node.endpoint
        ));
    }
    problems
}

/// What is wrong with a node whose status could not be read. `None` if no problem is known: the
/// node's API may merely be closed to this machine.
fn problem_of_silent_node(
    survey: &MemberReports,
    leader: Option<u64>,
    id: u64,
    member: Option<&Member>,
) -> Option<String> {
    if let Some(CtlError::Refused {
        status, message, ..
    }) = survey.failure_of(id)
    {
        match status {
            503 => return Some(format!("does not serve: {message}")),
            401 | 403 => {
                return Some(format!(
                    "refuses a token that other members accept, or they need none: {message}"
                ));
            }
            _ => {}
        }
    }
    let member = member?;
    match (member.reachable, member.last_heard_ms) {
        (None | Some(false), _) if leader.is_none() => Some("does not answer".to_owned()),
        (Some(false), Some(ms)) => Some(format!("has not answered the leader for {}", seconds(ms))),
        (Some(false), None) => Some("has not answered since the leader was elected".to_owned()),
        _ => None,
    }
}

impl MemberRow {
    fn cells(self) -> [String; 9] {
        [
            self.id.to_string(),
            self.role,
            or_dash(self.ready.map(|ready| if ready { "yes" } else { "no" })),
            or_dash(self.version),
            or_dash(self.backend),
            or_dash(self.last_applied),
            or_dash(self.lag),
            or_dash(self.last_heard_ms.map(seconds)),
            or_dash(self.address),
        ]
    }
}
