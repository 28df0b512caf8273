//! `aspenctl join`: makes this machine a member of the cluster in a file. `decision` chooses how.

mod decision;
mod via;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::decision::{JoinDecision, JoinFacts};
use crate::config::cluster_file::ClusterFile;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::sections::Sections;
use crate::config::{ConfigError, visible_path};
use crate::ctl::consent::ConsentOptions;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::listen_address;
use crate::ctl::machine::cluster::member_setup::MemberSetup;
use crate::ctl::machine::cluster::reports;
use crate::ctl::machine::cluster::via::{RemoteMachines, parse_template};
use crate::ctl::machine::cluster::{file, host_of, is_local, port_of};
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::figures;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::plan::{FactSheet, Plan, take_machine};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::{self, PackagedService};
use crate::ctl::machine::steps::Step;
use crate::ctl::machine::upgrade::legacy_node::{PACKAGED_CONFIG, settings_refusal};
use crate::ctl::machine::upgrade::member;
use crate::format::wire::api::requests::Role;

/// Options of `aspenctl join`.
#[derive(Args, Debug)]
pub(crate) struct JoinOptions {
    /// The cluster file; - is standard input
    #[arg(value_parser = visible_path())]
    file: PathBuf,
    /// Set this member's data aside, and come back with the data of the others
    #[arg(long)]
    replace: bool,
    /// Join as a learner: it receives the data but does not vote
    #[arg(long, conflicts_with = "via")]
    learner: bool,
    /// This machine's line in the file, if its addresses do not tell
    #[arg(long, conflicts_with = "via")]
    id: Option<u64>,
    /// Do it on every member, through this command, such as 'ssh {host}'
    #[arg(long, value_name = "COMMAND", value_parser = parse_template)]
    via: Option<String>,
    #[command(flatten)]
    consent: ConsentOptions,
}

pub(crate) fn run(options: &JoinOptions, json: bool) -> Result<bool, CtlError> {
    let consent = &options.consent;
    if let Some(template) = options.via.clone() {
        let mut machines = RemoteMachines {
            template,
            file: file::read(&options.file)?,
        };
        let plan = via::plan(&mut machines, options.replace)?;
        return plan.carry_out(consent, json, || reports::summary(&machines.file));
    }
    let _lock = take_machine(consent)?;
    service::owner()?;
    let mut file = file::read(&options.file)?;
    let line = own_line(&file, options.id)?;
    let facts = MachineFacts::read(None)?;
    let own = choose_service(&file, line, &facts)?;
    take_known_ports(&mut file, &own);
    let join_facts = JoinFacts::read(&file, line, &own)?;
    let decision = join_facts.decide(options.replace)?;
    let plan = plan(&file, line, &own, &decision, options)?;
    plan.carry_out(consent, json, || summary(&file, &own, &decision))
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
fn choose_service(
    file: &ClusterFile,
    line: u64,
    facts: &MachineFacts,
) -> Result<OwnService, Refusal> {
    let peer = &file.members[&line].peer;
    let on_this_host = file
        .members
        .values()
        .filter(|it| host_of(&it.peer) == host_of(peer));
    let is_only_member = on_this_host.count() == 1;
    if let Some(legacy) = facts.legacy_nodes().next() {
        return Err(Refusal::StillLegacy(legacy.unit.name.clone()));
    }
    let in_use = OwnService::in_use(facts);
    let is_only_node = in_use.len() == 1;
    for service in in_use {
        let own = OwnService::of(service, facts)?;
        let port = own
            .loaded
            .as_ref()
            .map(|it| it.settings.cluster.peer_listen.port());
        if port == port_of(peer) || is_only_node && is_only_member {
            return Ok(own);
        }
    }
    let instance = (!is_only_member).then(|| line.to_string());
    OwnService::of(PackagedService { instance }, facts)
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

fn plan(
    file: &ClusterFile,
    line: u64,
    own: &OwnService,
    decision: &JoinDecision,
    options: &JoinOptions,
) -> Result<Plan, CtlError> {
    let unit = own.service.unit();
    let peer = file.members[&line].peer.clone();
    let mut plan = Plan {
        found: FactSheet::new(decision.headline(&unit)),
        after_failure: "Nothing was deleted. Remove the cause, and run the command again. If \
 the cluster has known this machine with other data, add --replace."
            .to_owned(),
        warnings: decision.warnings.clone(),
        ..Plan::default()
    };
    let id = decision.id;
    let fields = json!({"unit": unit, "node_id": id, "peer": peer, "action": decision.action()});
    plan.found.add(
        "node",
        &format!("id {id}, reached by peers at {peer}"),
        fields,
    );
    let config = plan_config(file, line, own, decision)?;
    let port = config.settings.http.listen.port();
    plan.found.add_fields(json!({"port": port}));
    plan.warnings.extend(config.warning.map(str::to_owned));
    if let Some(present) = &own.loaded {
        plan.warnings
            .extend(replaced_secrets(&present.settings, &config.settings));
    }
    figures::add_clients(&mut plan.found, &config.settings);

    // A member that serves with these settings only loads its new certificate.
    let is_restarted =
        !own.is_up || own.is_guarded() || decision.sets_data_aside || config.needs_restart;
    if is_restarted {
        plan.steps.extend(own.stop_steps());
    }
    plan.steps.extend(config.steps);
    if let Some(access) = decision.access.clone().filter(|_| decision.sets_data_aside) {
        plan.steps.push(Step::RemoveMember {
            access,
            id: decision.removes,
        });
        plan.steps.push(Step::SetDataAside(own.data_dir()));
        plan.steps.push(Step::AssignCluster {
            dir: own.data_dir(),
            node_id: id,
            cluster_id: decision.cluster_id.clone(),
        });
    }
    if is_restarted {
        plan.steps.extend(own.start_steps());
    } else {
        plan.steps.push(Step::Reload(unit.clone()));
    }
    if let Some(access) = decision.access.clone() {
        let role = if options.learner {
            Some(Role::Learner)
        } else {
            decision.role
        };
        let settings = Box::new(config.settings);
        plan.steps.push(Step::AddMember {
            access,
            unit,
            settings,
            peer,
            role,
        });
    }
    Ok(plan)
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

/// The service's settings as a member, and the steps that write them.
struct MemberConfig {
    settings: Sections,
    needs_restart: bool,
    warning: Option<&'static str>,
    steps: Vec<Step>,
}

fn plan_config(
    file: &ClusterFile,
    line: u64,
    own: &OwnService,
    decision: &JoinDecision,
) -> Result<MemberConfig, CtlError> {
    let present = own.loaded.as_ref().map(|it| &it.settings);
    let mut listen = listen_address(&file::http_of(file, line));
    // An operator may have narrowed it to one of the machine's addresses.
    if let Some(own) = present
        .map(|it| it.http.listen)
        .filter(|it| it.port() == listen.port() && !it.ip().is_loopback())
    {
        listen = own;
    }
    let setup = MemberSetup::of(file, line, listen, &own.service)?;
    let mut settings = setup.settings;
    settings.push(NewSetting::number("node.id", decision.id));
    if decision.joins {
        settings.push(NewSetting::boolean("cluster.join", true));
    }
    let path = own.config_file();
    let mut steps = setup.steps;
    let mut text = rewrite::text_of(&path);
    if present.is_none() {
        settings.push(NewSetting::path("log.file", &own.service.log_file()));
        text = with_settings(PACKAGED_CONFIG, &settings)?;
        let purpose = format!("Write {}", path.display());
        steps.push(Step::write_with_mode(
            path.clone(),
            text.clone(),
            0o640,
            &purpose,
        ));
    } else if with_settings(&text, &settings)? != text {
        text = with_settings(&text, &settings)?;
        steps.push(Step::Configure {
            file: path.clone(),
            settings,
        });
    }

    let unit = own.service.unit();
    let mut launch = own.launch.clone();
    launch.variables.extend(setup.variables);
    let (loaded, conflicts) = launch
        .load(Some((&path, &text)))
        .map_err(|it| settings_refusal(&unit, &it))?;
    if !conflicts.is_empty() {
        return Err(settings_refusal(&unit, &ConfigError::Invalid(conflicts)).into());
    }
    member::require_no_override(&loaded, &unit)?;
    Ok(MemberConfig {
        needs_restart: present
            .is_none_or(|it| !it.changes_that_need_a_restart(&loaded.settings).is_empty()),
        warning: setup.warning,
        settings: loaded.settings,
        steps,
    })
}

fn summary(file: &ClusterFile, own: &OwnService, decision: &JoinDecision) -> FactSheet {
    let unit = own.service.unit();
    let id = decision.id;
    let mut sheet = FactSheet::new(match decision.access {
        Some(_) => format!("Done. {unit} is node {id} of the cluster."),
        None => format!(
            "Done. {unit} runs as node {id}. The cluster serves once most of its members do."
        ),
    });
    if decision.sets_data_aside {
        figures::add_result(&mut sheet, &own.data_dir());
    }
    if file.ca.is_some() {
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
