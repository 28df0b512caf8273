//! The plan of `restore --replace`. It reads and changes nothing.
//!
//! The service is guarded from before its stop until the restore is complete. Otherwise a boot would
//! start an empty node on the directory that was cleared for the backup.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::members::FormerCluster;
use crate::connection::explore::Clusters;
use crate::host::facts::start::Space;
use crate::host::plan::{FactSheet, Plan, figures};
use crate::host::refusal::Refusal;
use crate::host::setup::own_service::OwnService;
use crate::host::steps::{DataStep, ExpectedData, ExpectedNode, FileStep, UnitStep};
use crate::output;
use aspen_base::config::rewrite::NewSetting;
use aspen_base::config::settings::Settings;
use aspen_migration::migration::detect::summary::DataSummary;

pub(super) struct RestoreFacts {
    pub(super) settings: Settings,
    pub(super) backup: PathBuf,
    pub(super) backup_keys: u64,
    pub(super) backed_up_at: Option<String>,
    /// What `aspenctl verify --json` says about the backup.
    pub(super) backup_report: Value,
    /// The present data, if it can be read.
    pub(super) data: Option<DataSummary>,
    pub(super) former: FormerCluster,
    /// The clusters that serve at the addresses of former members, and that this machine is no member of.
    pub(super) other_clusters: Clusters,
    pub(super) space: Space,
    /// Scripts, units and environment files.
    pub(super) files_that_choose_redb: Vec<PathBuf>,
    pub(super) config_names_other_backend: bool,
}

impl RestoreFacts {
    pub(super) fn is_member(&self) -> bool {
        let stored = self
            .data
            .as_ref()
            .map_or(0, |data| data.membership.nodes.len());
        self.settings.cluster.initial_members.len() > 1
            || stored > 1
            || self.former.members.len() > 1
    }
}

pub(super) fn plan(own: &OwnService, facts: &RestoreFacts) -> Result<Plan, Refusal> {
    let dir = own.data_dir();
    let peer = facts.former.own_peer.clone();
    let mut plan = describe(own, facts, &peer)?;
    if let Some(copy) = &facts.former.new_copy {
        let peers = Vec::from_iter(copy.members.values().map(|line| line.peer.as_str()));
        let purpose = format!("List {} in the member's cluster file", peers.join(", "));
        plan.add(FileStep::write_private(
            own.service.cluster_file(),
            copy.to_text(),
            &purpose,
        ));
    }
    plan.add_all(own.stop_steps());
    if facts.data.is_none() {
        plan.add(DataStep::Create(dir.clone()));
    }
    plan.add(DataStep::set_aside(dir.clone()));
    plan.add(DataStep::Restore {
        from: facts.backup.clone(),
        in_place_of: dir.clone(),
        dir,
        node_id: facts.settings.node.id,
        peer,
    });
    // A restore always writes SQLite.
    plan.add_all(
        facts
            .files_that_choose_redb
            .iter()
            .cloned()
            .map(FileStep::ChooseSqlite),
    );
    if facts.config_names_other_backend {
        plan.add(FileStep::Configure {
            file: own.config_file(),
            settings: vec![NewSetting::text("cluster.storage_backend", "sqlite")],
        });
    }
    plan.add_all(own.start_steps());
    // From here on, the node confirms writes that the former data lacks.
    own.undo_steps_so_far(&mut plan);
    plan.add_all(UnitStep::start_again(&own.bound_units));
    plan.add(UnitStep::AwaitNode(Box::new(ExpectedNode {
        unit: own.service.unit(),
        settings: facts.settings.clone(),
        data: Some(ExpectedData {
            applied: None,
            has_keys: facts.backup_keys > 0,
        }),
    })));
    Ok(plan)
}

/// A plan without steps. Fails if the space is short.
fn describe(own: &OwnService, facts: &RestoreFacts, peer: &str) -> Result<Plan, Refusal> {
    let unit = own.service.unit();
    let mut found = FactSheet::new(format!("Found {unit}, and verified the backup."));
    let mut text = format!(
        "{} in {}",
        output::keys(facts.backup_keys),
        facts.backup.display()
    );
    if let Some(at) = &facts.backed_up_at {
        text += &format!(", made at {at}");
    }
    found.add(
        "backup",
        &text,
        json!({"backup": facts.backup_report, "unit": unit}),
    );
    if let Some(data) = &facts.data {
        figures::add_data(&mut found, data);
    }
    figures::add_space(&mut found, &facts.space)?;
    let id = facts.settings.node.id;
    let text = format!("id {id}, reached by peers at {peer}");
    found.add("node", &text, json!({"node_id": id, "peer": peer}));

    let mut warnings = vec!["All that was written after the backup is lost.".to_owned()];
    if facts.data.as_ref().and_then(|data| data.is_voter(id)) == Some(false) {
        warnings.push("This node is a learner, and becomes a voter.".to_owned());
    }
    if !facts.other_clusters.0.is_empty() {
        warnings.push(format!(
            "This begins a new cluster, although another one serves without this machine. To become a \
             member of that one, use aspenctl join instead.{}",
            facts.other_clusters
        ));
    } else if facts.is_member() {
        warnings.push(
            "This begins a new cluster, so restore on one member only. The other members stop serving \
             when this one starts, until each has run the aspenctl join command that is printed at the end."
                .to_owned(),
        );
    }
    Ok(Plan {
        found,
        warnings,
        units: vec![unit],
        after_failure: "The former data is set aside, not deleted. Remove the cause, and run the command again.".to_owned(),
        ..Plan::default()
    })
}
