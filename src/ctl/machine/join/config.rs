//! The service's settings as a member, checked against its variables and credentials.

use super::decision::{JoinAction, JoinDecision};
use crate::config::ConfigError;
use crate::config::cluster_file::ClusterFile;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::sections::Sections;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::{file, listen_address};
use crate::ctl::machine::member_setup::{MemberSetup, require_no_override};
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::PACKAGED_CONFIG;
use crate::ctl::machine::steps::FileStep;

/// The service's settings as a member, and the steps that write them.
pub(super) struct MemberConfig {
    pub(super) settings: Sections,
    pub(super) needs_restart: bool,
    pub(super) warning: Option<&'static str>,
    pub(super) steps: Vec<FileStep>,
}

pub(super) fn read(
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
    if decision.action == JoinAction::Join {
        settings.push(NewSetting::boolean("cluster.join", true));
    }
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
    let (loaded, conflicts) = launch
        .load(Some((&path, &text)))
        .map_err(|it| Refusal::settings(&unit, &it))?;
    if !conflicts.is_empty() {
        return Err(Refusal::settings(&unit, &ConfigError::Invalid(conflicts)).into());
    }
    require_no_override(&loaded, &unit)?;
    Ok(MemberConfig {
        needs_restart: present
            .is_none_or(|it| !it.changes_that_need_a_restart(&loaded.settings).is_empty()),
        warning: setup.warning,
        settings: loaded.settings,
        steps,
    })
}
