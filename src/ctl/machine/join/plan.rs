//! The plan of `join`. It reads and changes nothing.
//!
//! The new settings are written before the cluster removes anyone: they hold the new id, so a later run
//! finds it.

use serde_json::json;

use super::config::MemberConfig;
use super::decision::{JoinAction, JoinDecision};
use crate::config::sections::Sections;
use crate::ctl::machine::figures;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::steps::{ClusterStep, DataStep, ExpectedNode, UnitStep};

/// `peer` is the address at which the other members reach this one.
pub(super) fn plan(
    own: &OwnService,
    peer: &str,
    decision: &JoinDecision,
    config: MemberConfig,
) -> Plan {
    let unit = own.service.unit();
    let mut plan = describe(own, peer, decision, &config);
    // A member that serves with these settings only loads its new certificate.
    let is_restarted =
        !own.is_up || own.is_guarded || decision.sets_data_aside || config.needs_restart;
    if is_restarted {
        plan.add_all(own.stop_steps());
    }
    plan.add_all(config.steps);
    if let Some(access) = decision.access.clone()
        && decision.sets_data_aside
    {
        let id = decision.removes;
        plan.add(ClusterStep::RemoveMember { access, id });
        // The cluster would bar the former data from here on.
        own.undo_steps_so_far(&mut plan);
        plan.add(DataStep::set_aside(own.data_dir()));
        plan.add(DataStep::AssignCluster {
            dir: own.data_dir(),
            node_id: decision.id,
            cluster_id: decision.cluster_id.clone(),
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
    if let Some(access) = decision.access.clone() {
        plan.add(ClusterStep::AddMember {
            access,
            unit,
            settings: Box::new(config.settings),
            peer: peer.to_owned(),
            role: decision.role,
        });
    }
    if !decision.sets_data_aside {
        own.undo_steps_so_far(&mut plan);
    }
    plan
}

/// A plan without steps.
fn describe(own: &OwnService, peer: &str, decision: &JoinDecision, config: &MemberConfig) -> Plan {
    let unit = own.service.unit();
    let mut found = FactSheet::new(match (decision.action, decision.removes) {
        (JoinAction::Keep, _) => {
            format!("{unit} keeps its data, and gets the settings of the file.")
        }
        (JoinAction::Found, _) => {
            format!("No cluster answers, so {unit} is a founder of a new one.")
        }
        (JoinAction::Join, Some(former)) => {
            format!("The cluster has a leader. {unit} replaces node {former}.")
        }
        (JoinAction::Join, None) => format!("The cluster has a leader. {unit} joins it."),
    });
    let id = decision.id;
    let port = config.settings.http.listen.port();
    let fields =
        json!({"unit": unit, "node_id": id, "peer": peer, "action": decision.action, "port": port});
    found.add(
        "node",
        &format!("id {id}, reached by peers at {peer}"),
        fields,
    );
    figures::add_clients(&mut found, &config.settings);

    let mut warnings = decision.warnings.clone();
    warnings.extend(config.warning.map(str::to_owned));
    if let Some(present) = &own.loaded {
        warnings.extend(replaced_secrets(&present.settings, &config.settings));
    }
    Plan {
        found,
        warnings,
        units: vec![unit],
        after_failure: "Nothing was deleted. Remove the cause, and run the command again. If the \
                        cluster has known this machine with other data, add --replace."
            .to_owned(),
        ..Plan::default()
    }
}

/// An old file would bring back a token that the operator has withdrawn.
fn replaced_secrets(present: &Sections, new: &Sections) -> Vec<String> {
    let secrets = [
        ("http.token", &present.http.token, &new.http.token),
        (
            "http.admin_token",
            &present.http.admin_token,
            &new.http.admin_token,
        ),
        (
            "cluster.secret",
            &present.cluster.secret,
            &new.cluster.secret,
        ),
    ];
    let mut warnings = Vec::new();
    for (key, present, new) in secrets {
        if present.is_some() && present != new {
            warnings.push(format!(
                "the file has another {key} than this node, and replaces it. If the node's is the \
                 newer one, make a new file with aspenctl cluster-file."
            ));
        }
    }
    warnings
}
