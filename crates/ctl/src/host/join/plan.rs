//! The plan of `join`. It reads and changes nothing.
//!
//! The cluster removes a former member only once its successor runs, so no failure on the machine costs
//! the cluster a member. The new id and role are recorded first, for a run that has to be repeated.
//!
//! A replaced member is told its cluster before it starts: an empty node joins the first cluster that calls,
//! and after a restore the former cluster still calls. A moved member's address is stored last, because a
//! leader dials the address in its configuration until it has the new file.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::config::MemberConfig;
use super::decision::{JoinAction, JoinDecision, Rotation};
use crate::host::cluster::access::ClusterAccess;
use crate::host::cluster::history::Subject;
use crate::host::plan::{FactSheet, Plan, figures};
use crate::host::setup::own_service::OwnService;
use crate::host::steps::{
    ClusterStep, DataStep, ExpectedCredentials, ExpectedNode, FileStep, UnitStep,
};
use aspen_base::protocol::api::requests::Role;

/// What `--via` needs of a member's plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberJoinFacts {
    pub(super) action: JoinAction,
    pub(super) port: u16,
    pub(super) changes_secret: bool,
    pub(super) has_own_certificate: bool,
    /// The members that the file lacks, if it has changes that they need too.
    pub(super) left_out: Vec<u64>,
    pub(super) moves: bool,
    pub(super) is_line_taken: bool,
    pub(super) left_behind: BTreeSet<String>,
}

/// `line` is the machine's line in the cluster file.
pub(super) fn plan(
    own: &OwnService,
    line: u64,
    decision: &JoinDecision,
    mut config: MemberConfig,
) -> Plan {
    let unit = own.service.unit();
    let peer = &decision.file.members[&line].peer;
    let mut plan = describe(own, peer, decision, &config);
    if decision.is_in_place && config.is_in_force && !own.is_guarded {
        if config.has_current_copy {
            return plan.without_steps(&format!(
                "{unit} keeps its data, and has the settings of the file already"
            ));
        }
        plan.spares_nodes = true;
        plan.add(FileStep::write_private(
            own.service.cluster_file(),
            decision.file.to_text(),
            "Update the member's cluster file",
        ));
        return plan;
    }
    let unfinished_file = own.service.unfinished_join_file();
    if let Some(joins) = &decision.joins {
        let purpose = format!("Note that this machine becomes node {}", joins.id);
        plan.add(FileStep::write_private(
            unfinished_file.clone(),
            json!(joins).to_string(),
            &purpose,
        ));
    }
    start_node(&mut plan, own, decision, &mut config);
    if decision.sets_data_aside {
        // The cluster would bar the former data from here on.
        own.undo_steps_so_far(&mut plan);
    }
    if let Some(lines) = &decision.cluster_lines {
        let mut access = ClusterAccess::to_lines(&decision.file, lines.iter().copied());
        if decision.action == JoinAction::Keep {
            access = access.with_local(line, &config.settings);
        }
        if let Some(id) = decision.removes {
            plan.add(ClusterStep::RemoveMember {
                access: access.clone(),
                id,
            });
        }
        plan.add(ClusterStep::AddMember {
            access,
            unit,
            settings: Box::new(config.settings),
            peer: peer.clone(),
            role: decision.joins.as_ref().map(|joins| joins.role),
        });
    }
    if decision.action == JoinAction::Keep {
        own.undo_steps_so_far(&mut plan);
    }
    if decision.interim_file != decision.file {
        let purpose = "Note in the member's cluster file that the changes are applied";
        plan.add(FileStep::write_private(
            own.service.cluster_file(),
            decision.file.to_text(),
            purpose,
        ));
    }
    if decision.joins.is_some() {
        let purpose = "Note that the node has joined".to_owned();
        plan.add(FileStep::Remove {
            path: unfinished_file,
            purpose,
        });
    }
    plan
}

/// Adds all that happens on this machine, until the node runs with its new settings.
fn start_node(
    plan: &mut Plan,
    own: &OwnService,
    decision: &JoinDecision,
    config: &mut MemberConfig,
) {
    let unit = own.service.unit();
    let dir = own.data_dir();
    // A member that serves with these settings only loads its new credentials.
    let is_restarted =
        !own.is_up || own.is_guarded || decision.sets_data_aside || config.needs_restart;
    if is_restarted {
        plan.add_all(own.stop_steps());
    }
    plan.add_all(std::mem::take(&mut config.steps));
    if decision.action != JoinAction::Keep {
        plan.add(DataStep::Create(dir.clone()));
    }
    if let Some(joins) = &decision.joins
        && decision.sets_data_aside
    {
        plan.add(DataStep::set_aside(dir.clone()));
        plan.add(DataStep::AssignCluster {
            dir,
            node_id: joins.id,
            cluster_id: joins.cluster_id.clone(),
        });
    }
    if is_restarted {
        plan.add_all(own.start_steps());
        plan.add_all(UnitStep::start_again(&own.bound_units));
    } else {
        plan.add(UnitStep::Reload(unit.clone()));
    }
    plan.add(UnitStep::AwaitNode(Box::new(ExpectedNode {
        unit: unit.clone(),
        settings: config.settings.clone(),
        data: None,
    })));
    plan.add(UnitStep::AwaitCredentials(Box::new(ExpectedCredentials {
        unit,
        settings: config.settings.clone(),
        // Each new value takes the place of a former one. Trying that one would log a warning.
        former: None,
    })));
}

/// A plan without steps.
fn describe(own: &OwnService, peer: &str, decision: &JoinDecision, config: &MemberConfig) -> Plan {
    let unit = own.service.unit();
    let mut found = FactSheet::new(match (decision.action, decision.removes) {
        (JoinAction::Keep, _) => {
            format!("{unit} keeps its data, and gets the settings of the file.")
        }
        (JoinAction::Found, _) => {
            format!("No cluster answers, so {unit} becomes a first member of a new one.")
        }
        (JoinAction::Join, Some(former)) => {
            format!("The cluster has a leader. {unit} replaces node {former}.")
        }
        (JoinAction::Join, None) => format!("The cluster has a leader. {unit} joins it."),
    });
    let id = decision.id;
    let mut text = format!("id {id}, reached by peers at {peer}");
    match decision.joins.as_ref().map(|joins| joins.role) {
        Some(Role::Voter) => text += ", as a voter",
        Some(Role::Learner) => text += ", as a learner",
        None => {}
    }
    found.add(
        "node",
        &text,
        json!({"unit": unit, "node_id": id, "peer": peer}),
    );
    found.add_fields(json!(MemberJoinFacts {
        action: decision.action,
        port: config.settings.http.listen.port(),
        changes_secret: decision.changes_secret(),
        has_own_certificate: config.has_own_certificate,
        moves: decision.moves,
        is_line_taken: decision.is_line_taken,
        left_behind: decision.left_behind.clone(),
        left_out: if decision.changes.is_empty() {
            Vec::new()
        } else {
            decision.unlisted.clone()
        },
    }));
    figures::add_clients(&mut found, &config.settings, false);
    let mut differences = decision.differences.clone();
    differences.extend(decision.changes.iter().map(ToString::to_string));
    for (credential, rotation) in &decision.rotations {
        let key = credential.second_key();
        match rotation {
            Rotation::Begins => differences.push(format!("the node gets the file's {key}")),
            Rotation::Continues => differences.push(format!(
                "the file lacks the node's {key}, which stays valid"
            )),
            Rotation::Ends => {}
        }
    }
    if config.has_own_certificate {
        differences.push("the API has a certificate of your own, which stays".to_owned());
    }
    for difference in &differences {
        found.add("differs", difference, json!({"differences": differences}));
    }

    let mut warnings = decision.warnings.clone();
    warnings.extend(config.warning.map(str::to_owned));
    for change in decision
        .changes
        .iter()
        .filter(|change| change.from.is_some())
    {
        let subject = change.subject;
        if decision
            .rotations
            .iter()
            .any(|(it, rotation)| it.subject() == subject && *rotation == Rotation::Ends)
        {
            warnings.push(format!(
                "Clients that still use the old {subject} will get 401."
            ));
        } else {
            warnings.extend(consequence_of(subject));
        }
    }
    Plan {
        found,
        warnings,
        units: vec![unit],
        after_failure: "Nothing was deleted. Remove the cause, and run the command again."
            .to_owned(),
        ..Plan::default()
    }
}

/// What stops working when the value of `subject` is replaced.
fn consequence_of(subject: Subject) -> Option<String> {
    match subject {
        Subject::Secret | Subject::AdminToken | Subject::Token => Some(format!(
            "The former {subject} stops working on this node at once, and every member needs the same \
             file. aspenctl rotate replaces it without a failed request."
        )),
        Subject::Ca => {
            Some("Clients must trust the new CA, and every member needs the same file.".to_owned())
        }
        Subject::Http(id) => Some(format!("Clients of member {id} must use its new address.")),
        Subject::Names | Subject::Peer(_) => None,
    }
}
