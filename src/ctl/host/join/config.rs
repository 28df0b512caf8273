//! The service's settings as a member, checked against its variables and credentials.

use super::decision::{JoinAction, JoinDecision};
use crate::config::ConfigError;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::settings::Settings;
use crate::ctl::error::CtlError;
use crate::ctl::host::cluster::credentials::{self, Credential};
use crate::ctl::host::cluster::{http_of, listen_address};
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::service::PACKAGED_CONFIG;
use crate::ctl::host::setup::member_setup::{MemberSetup, initial_member, require_no_override};
use crate::ctl::host::setup::own_service::OwnService;
use crate::ctl::host::steps::FileStep;
use crate::fs::durable;

/// The service's settings as a member, and the steps that write them.
pub(super) struct MemberConfig {
    pub(super) settings: Settings,
    pub(super) needs_restart: bool,
    pub(super) warning: Option<&'static str>,
    pub(super) has_own_certificate: bool,
    pub(super) steps: Vec<FileStep>,
}

pub(super) fn read(
    line: u64,
    own: &OwnService,
    decision: &JoinDecision,
) -> Result<MemberConfig, CtlError> {
    let present = own.loaded.as_ref().map(|it| &it.settings);
    let file = &decision.interim_file;
    let mut listen = listen_address(&http_of(file, line));
    // An operator may have narrowed it to one of the machine's addresses, or widened it to IPv6.
    if let Some(own) = present.map(|it| it.http.listen)
        && own.port() == listen.port()
        && !own.ip().is_loopback()
        && (own.is_ipv6() || !own.ip().is_unspecified() || listen.ip().is_loopback())
    {
        listen = own;
    }
    let setup = MemberSetup::of(file, line, listen, &own.service, present)?;
    let mut settings = setup.settings;
    settings.extend(decided_settings(decision));
    let path = own.config_file();
    let mut steps = setup.steps;
    let mut text = rewrite::text_of(&path);
    if present.is_none() {
        settings.push(NewSetting::path("log.file", &own.service.log_file()));
        text = with_settings(PACKAGED_CONFIG, &settings)?;
        let purpose = format!("Write {}", path.display());
        steps.push(FileStep::write_with_mode(
            path.clone(),
            text.clone(),
            0o640,
            &purpose,
        ));
    } else if with_settings(&text, &settings)? != text {
        text = with_settings(&text, &settings)?;
        steps.push(FileStep::Configure {
            file: path.clone(),
            settings,
        });
    }

    let unit = own.service.unit();
    let mut launch = own.launch.clone();
    launch.variables.extend(setup.variables);
    let (mut loaded, conflicts) = launch
        .load(Some((&path, &text)))
        .map_err(|it| Refusal::settings(&unit, &it))?;
    if !conflicts.is_empty() {
        return Err(Refusal::settings(&unit, &ConfigError::Invalid(conflicts)).into());
    }
    require_no_override(&loaded, &unit)?;
    // A founder keeps the tokens that the operator has prepared.
    if decision.action == JoinAction::Join {
        steps.extend(remove_stale_credentials(
            own,
            decision,
            &mut loaded.settings,
        ));
    }
    let mut needs_restart =
        present.is_none_or(|it| !it.changes_that_need_a_restart(&loaded.settings).is_empty());
    for credential in Credential::ALL {
        if present.and_then(|it| credential.of_settings(it))
            != credential.of_settings(&loaded.settings)
        {
            credential.require_no_variable(&own.launch, &unit)?;
            needs_restart |= own.status().is_none();
        }
    }
    Ok(MemberConfig {
        needs_restart,
        has_own_certificate: setup.has_own_certificate,
        warning: setup.warning,
        settings: loaded.settings,
        steps,
    })
}

fn decided_settings(decision: &JoinDecision) -> Vec<NewSetting> {
    let mut settings = vec![NewSetting::number("node.id", decision.id)];
    if decision.action == JoinAction::Join {
        settings.push(NewSetting::boolean("cluster.join", true));
    }
    for id in &decision.overridden {
        settings.extend(initial_member(&decision.file, *id));
    }
    settings
}

/// The machine may have credentials from an earlier membership that its cluster does not have.
fn remove_stale_credentials(
    own: &OwnService,
    decision: &JoinDecision,
    settings: &mut Settings,
) -> Vec<FileStep> {
    let wanted = credentials::by_key(&decision.file);
    let mut steps = Vec::new();
    for credential in Credential::ALL {
        // A second value without a first one is an error, so it goes first.
        for key in [credential.second_key(), credential.key()] {
            let path = own.service.credential(key);
            if !wanted.contains_key(key) && durable::exists(&path) {
                steps.push(FileStep::remove(path));
                credential.set_in_settings(settings, credential.of_file(&decision.file));
            }
        }
    }
    steps
}
