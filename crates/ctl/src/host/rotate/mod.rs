//! `aspenctl rotate`: replaces a token or the secret while the cluster serves.
//!
//! `plan` decides which values the members get, one round after another. `member` gives them to the node on
//! this machine.

mod member;
pub(super) mod plan;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::member::RotatingMember;
use self::plan::{Fingerprints, Round, holder_of_new_token, rounds};
use super::cluster::credentials::{Credential, CredentialPair};
use super::cluster::file::random_secret;
use super::cluster::host_of;
use super::cluster::remote::{MemberReports, RemoteHosts, parse_template};
use super::facts::nodes::HostFacts;
use super::lock::{require_root_and_systemd, take_host};
use super::plan::reports::remote_step;
use super::plan::{FactSheet, Plan};
use super::refusal::Refusal;
use super::service::full_unit_name;
use super::setup::own_service::OwnService;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use aspen_base::config::values::Secret;
use aspen_base::fs::shell_quote;

/// Options of `aspenctl rotate`.
#[derive(Args, Debug)]
pub(crate) struct RotateOptions {
    /// What to rotate
    credential: Credential,
    /// Revoke the old token, once all clients have the new one
    #[arg(long)]
    finish: bool,
    /// Do it on every member, through this command, such as 'ssh {host}'; a cluster needs it
    #[arg(long, value_name = "COMMAND", value_parser = parse_template)]
    via: Option<String>,
    /// The unit of the node, if this machine has several
    #[arg(long, value_name = "NAME")]
    unit: Option<String>,
    /// --via gives this member the values on standard input
    #[arg(long, hide = true, conflicts_with_all = ["via", "unit", "finish"])]
    id: Option<u64>,
    /// --via needs the new token that this member has
    #[arg(long, hide = true, requires = "id")]
    send_new_token: bool,
    #[command(flatten)]
    consent: ConsentOptions,
}

/// What a member reports.
#[derive(Serialize, Deserialize)]
struct MemberRotationFacts {
    values: Fingerprints,
    new_token: Option<String>,
}

pub(crate) fn run(options: &RotateOptions, json: bool) -> Result<bool, CtlError> {
    let RotateOptions {
        credential,
        consent,
        ..
    } = options;
    if options.finish && *credential == Credential::Secret {
        return Err(CtlError::Usage(
            "the secret is rotated in one call, without --finish".to_owned(),
        ));
    }
    if let Some(id) = options.id {
        return run_as_member(options, id, json);
    }
    require_root_and_systemd()?;
    // With --via, the command of this machine's own member needs the lock.
    let _lock = options
        .via
        .is_none()
        .then(|| take_host(consent))
        .transpose()?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let own = OwnService::choose(&HostFacts::read(unit.as_ref())?, unit, "rotate ...")?;
    let member = RotatingMember::read(own, *credential)?;
    let plan = match &options.via {
        Some(template) => plan_for_all(template, &member, options.finish)?,
        None => plan_for_one(&member, options.finish)?,
    };
    plan.carry_out(consent, json, || summary(&member, options))
}

fn plan_for_one(member: &RotatingMember, is_finish: bool) -> Result<Plan, CtlError> {
    let credential = member.credential;
    if member.members.len() > 1 {
        return Err(CtlError::Usage(format!(
            "all {} members need the new {}: add --via 'ssh {{host}}'",
            member.members.len(),
            credential.key()
        )));
    }
    let states = BTreeMap::from([(member.id, Fingerprints::of(credential, &member.pair))]);
    let mut plan = describe(member, is_finish, None);
    let mut former = member.pair.clone();
    for round in rounds(
        credential,
        is_finish,
        &member.pair,
        &states,
        &random_secret(),
    )? {
        plan.add_all(member.steps(&former, &round.pair));
        former = round.pair;
    }
    Ok(plan)
}

fn plan_for_all(
    template: &str,
    member: &RotatingMember,
    is_finish: bool,
) -> Result<Plan, CtlError> {
    let credential = member.credential;
    let hosts = member
        .members
        .iter()
        .map(|it| (it.id, host_of(&it.address).to_owned()));
    let mut remotes = RemoteHosts {
        template: template.to_owned(),
        hosts: hosts.collect(),
        input: Secret::new(""),
    };
    let arguments = format!("rotate {}", credential.name());
    let states = states_of(&remotes, &arguments)?;
    let mut pending = None;
    if let Some(holder) = holder_of_new_token(credential, &member.pair, &states) {
        let mut remote = remotes.clone();
        remote.hosts.retain(|id, _| *id == holder);
        let reports =
            remote.dry_run::<MemberRotationFacts>(&format!("{arguments} --send-new-token"))?;
        pending = reports[&holder].found.new_token.as_deref().map(Secret::new);
    }
    let mut plan = describe(member, is_finish, pending.as_ref());
    let fresh = pending.unwrap_or_else(random_secret);
    for Round { pair, purpose } in rounds(credential, is_finish, &member.pair, &states, &fresh)? {
        remotes.input =
            Secret::new(&json!(Vec::from_iter(pair.values().map(Secret::reveal))).to_string());
        plan.add_all(remote_step(&remotes, remotes.ids(), &arguments, purpose));
    }
    plan.recheck = Some(Box::new(move || {
        if states_of(&remotes, &arguments)? != states {
            return Err(changed_meanwhile(credential));
        }
        Ok(())
    }));
    Ok(plan)
}

fn states_of(
    remotes: &RemoteHosts,
    arguments: &str,
) -> Result<BTreeMap<u64, Fingerprints>, CtlError> {
    let reports: MemberReports<MemberRotationFacts> = remotes.dry_run(arguments)?;
    Ok(reports
        .into_iter()
        .map(|(id, report)| (id, report.found.values))
        .collect())
}

fn changed_meanwhile(credential: Credential) -> CtlError {
    let reason = "another command has changed it meanwhile. Run this one again".to_owned();
    Refusal::NotRotatable(credential.key(), reason).into()
}

/// A dry run only reports which values the member has.
fn run_as_member(options: &RotateOptions, id: u64, json: bool) -> Result<bool, CtlError> {
    let (credential, consent) = (options.credential, &options.consent);
    let _lock = take_host(consent)?;
    let member = RotatingMember::read(
        OwnService::with_id(&HostFacts::read(None)?, id)?,
        credential,
    )?;
    let mut plan = Plan::default();
    let second = member.pair.second.as_ref();
    let mut found = MemberRotationFacts {
        values: Fingerprints::of(credential, &member.pair),
        new_token: None,
    };
    if options.send_new_token {
        found.new_token = second.map(|token| token.reveal().to_owned());
    }
    plan.found.add_fields(json!(found));
    if !consent.dry_run {
        let pair = read_pair()?;
        let drops_new_token = credential != Credential::Secret
            && second.is_some_and(|new| pair.values().all(|value| value != new));
        if drops_new_token || !member.pair.values().any(|value| *value == pair.current) {
            return Err(changed_meanwhile(credential));
        }
        plan.add_all(member.steps(&member.pair, &pair));
    }
    plan.carry_out(consent, json, FactSheet::default)
}

/// A JSON list of the current value and the second one. Input that was cut short is no such list.
fn read_pair() -> Result<CredentialPair, CtlError> {
    let mut text = String::new();
    let read = std::io::stdin()
        .take(super::MAX_TEXT_BYTES)
        .read_to_string(&mut text);
    read.map_err(CtlError::file("read", Path::new("standard input")))?;
    let values: Vec<Secret> = serde_json::from_str(&text).unwrap_or_default();
    let reason = "the command of --via must pass its standard input on; do not use ssh -n";
    let current = values
        .first()
        .ok_or_else(|| CtlError::Usage(reason.to_owned()))?;
    Ok(CredentialPair::new(current, values.get(1)))
}

/// A plan without steps. `pending` is a new token that only other members have.
fn describe(member: &RotatingMember, is_finish: bool, pending: Option<&Secret>) -> Plan {
    let new_token = member.pair.second.as_ref().or(pending);
    let key = member.credential.key();
    let mut plan = Plan {
        found: FactSheet::new(match (member.credential, is_finish, new_token) {
            (Credential::Secret, ..) => {
                format!("The members get a new {key}. No node is restarted.")
            }
            (_, false, None) => {
                format!("The members get a new {key} beside the old one. No node is restarted.")
            }
            (_, false, Some(_)) => {
                format!("A rotation of {key} has begun already. Its new token stays.")
            }
            (_, true, Some(_)) => format!("The old {key} will be revoked. No node is restarted."),
            (_, true, None) => {
                format!("This node has no second {key}. The members keep only the one that it has.")
            }
        }),
        after_failure: "The cluster serves on. Remove the cause, and run the command again."
            .to_owned(),
        spares_nodes: true,
        ..Plan::default()
    };
    if is_finish && member.pair.second.is_some() {
        plan.warnings
            .push("Clients that still use the old token will get 401.".to_owned());
    }
    plan
}

fn summary(member: &RotatingMember, options: &RotateOptions) -> FactSheet {
    let credential = member.credential;
    let key = credential.key();
    let file_of = |key| member.own.service.credential(key).display().to_string();
    let mut sheet;
    if credential == Credential::Secret {
        sheet = FactSheet::new(format!(
            "Done. The members use the new {key}, and refuse the old one."
        ));
    } else if options.finish {
        sheet = FactSheet::new(format!(
            "Done. The members accept one {key}, and refuse each earlier one."
        ));
        sheet.add("token", &file_of(key), json!({"token_file": file_of(key)}));
    } else {
        sheet = FactSheet::new(format!(
            "Done. The members accept the old and the new {key}."
        ));
        let file = file_of(credential.second_key());
        sheet.add("new token", &file, json!({"token_file": file}));
        let mut next = format!("aspenctl rotate {} --finish", credential.name());
        for (option, value) in [("--unit", &options.unit), ("--via", &options.via)] {
            next.extend(
                value
                    .iter()
                    .map(|value| format!(" {option} {}", shell_quote::word(value))),
            );
        }
        sheet.add(
            "next",
            &format!("give it to all clients, and then run: {next}"),
            json!({"next": next}),
        );
        return sheet;
    }
    if member.file.is_some() {
        let text = "each member's cluster file is current; replace other copies with aspenctl cluster-file FILE";
        sheet.add("copies", text, json!({}));
    }
    sheet
}
