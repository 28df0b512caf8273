//! The service's settings as a member, checked against its variables and credentials.

use std::net::SocketAddr;

use super::decision::{JoinAction, JoinDecision};
use crate::error::CtlError;
use crate::host::cluster::credentials::{self, Credential};
use crate::host::cluster::file::copy_of;
use crate::host::cluster::history::values_of;
use crate::host::cluster::{http_of, listen_address};
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::service::PACKAGED_CONFIG;
use crate::host::setup::member_setup::{MemberSetup, initial_member, require_no_override};
use crate::host::setup::own_service::OwnService;
use crate::host::steps::{ExpectedCredentials, FileStep};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::rewrite::{self, NewSetting, with_settings};
use aspen_base::config::settings::Settings;
use aspen_base::config::{ConfigError, LoadedConfig, id_file};
use aspen_base::fs::durable;

/// The service's settings as a member, and the steps that write them.
pub(super) struct MemberConfig {
    pub(super) settings: Settings,
    pub(super) needs_restart: bool,
    /// Whether the node runs with these settings, and no file has to change but the copy of the cluster file.
    pub(super) is_in_force: bool,
    pub(super) has_current_copy: bool,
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
    let is_template = own.loaded.as_ref().is_some_and(LoadedConfig::uses_id_file);
    let mut listen = listen_address(&http_of(file, line));
    // An operator may have narrowed it to one of the machine's addresses, or widened it to IPv6.
    if let Some(own) = present.map(|it| it.http.listen)
        && can_serve(own, listen)
        && (is_template || own.is_ipv6() || !own.ip().is_unspecified() || listen.ip().is_loopback())
    {
        listen = own;
    }
    let setup = MemberSetup::of(file, line, listen, &own.service, present)?;
    let mut settings = setup.settings;
    for id in &decision.overridden {
        settings.extend(initial_member(&decision.file, *id));
    }
    let has_joined = decision.action == JoinAction::Join
        || decision.id != line
        || present.is_some_and(|it| it.cluster.join);
    let mut identity = vec![NewSetting::number("node.id", decision.id)];
    identity.extend(has_joined.then(|| NewSetting::boolean("cluster.join", true)));
    let path = own.config_file();
    let mut text = match present {
        Some(_) => rewrite::text_of(&path),
        None => {
            settings.push(NewSetting::path("log.file", &own.service.log_file()));
            PACKAGED_CONFIG.to_owned()
        }
    };
    if is_template {
        // Only for the checks below: the ID file has the same effect.
        text = with_settings(&text, &identity)?;
        let peer_listen = listen_address(&file.members[&line].peer);
        if present.is_some_and(|it| can_serve(it.cluster.peer_listen, peer_listen)) {
            settings.retain(|it| it.key != "cluster.peer_listen");
        }
    } else {
        settings.extend(identity);
    }
    let new_text = with_settings(&text, &settings)?;

    let unit = own.service.unit();
    let mut launch = own.launch.clone();
    launch.variables.extend(setup.variables);
    let (mut loaded, conflicts) = launch
        .load(Some((&path, &new_text)))
        .map_err(|it| Refusal::settings(&unit, &it))?;
    if !conflicts.is_empty() {
        return Err(Refusal::settings(&unit, &ConfigError::Invalid(conflicts)).into());
    }
    require_no_override(&loaded, &unit)?;

    let mut steps = setup.steps;
    if present.is_none() {
        let purpose = format!("Write {}", path.display());
        steps.push(FileStep::write_with_mode(
            path.clone(),
            new_text,
            0o640,
            &purpose,
        ));
    } else if !launch
        .load(Some((&path, &text)))
        .is_ok_and(|(it, _)| it.settings == loaded.settings)
    {
        // The values count, and not their spelling: a template would undo each edit.
        let file = path.clone();
        steps.push(FileStep::Configure { file, settings });
    }
    let id_path = id_file::path(&path);
    let id_text = id_file::text(decision.id, has_joined);
    if is_template && read_text(&id_path).as_ref() != Some(&id_text) {
        let purpose = format!("Write the node's ID to {}", id_path.display());
        steps.push(FileStep::write(id_path, id_text, &purpose));
    }
    steps.extend(remove_stale_credentials(
        own,
        decision,
        &mut loaded.settings,
    ));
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
    let copy = own.service.cluster_file();
    let is_done = |step: &FileStep| match step {
        FileStep::Install { files, .. } => {
            files.iter().all(|it| it.path == copy || it.is_installed())
        }
        _ => false,
    };
    // A run that was interrupted may have written the files, and not reloaded the node.
    let expected = ExpectedCredentials {
        unit,
        settings: loaded.settings,
        former: None,
    };
    Ok(MemberConfig {
        is_in_force: decision.is_in_place
            && !needs_restart
            && steps.iter().all(is_done)
            && expected.check().is_ok(),
        has_current_copy: copy_of(&own.service)
            .is_some_and(|it| says_the_same(&it, &decision.file)),
        needs_restart,
        has_own_certificate: setup.has_own_certificate,
        warning: setup.warning,
        settings: expected.settings,
        steps,
    })
}

/// Whether other machines can reach a listener on `own` at the port of `usual`.
fn can_serve(own: SocketAddr, usual: SocketAddr) -> bool {
    own.port() == usual.port() && !own.ip().is_loopback()
}

/// A founder's `copy` lacks the cluster's ID, and may leave out default ports. That is no reason to write it.
fn says_the_same(copy: &ClusterFile, file: &ClusterFile) -> bool {
    values_of(copy) == values_of(file)
        && credentials::by_key(copy) == credentials::by_key(file)
        && copy.history.is_superset(&file.history)
        && (copy.cluster_id.is_none() || copy.cluster_id == file.cluster_id)
}

/// A machine that joins may have credentials from an earlier membership, and a member has the second token
/// of a rotation that ends. A founder keeps the tokens that the operator has prepared.
fn remove_stale_credentials(
    own: &OwnService,
    decision: &JoinDecision,
    settings: &mut Settings,
) -> Vec<FileStep> {
    let wanted = credentials::by_key(&decision.file);
    let mut steps = Vec::new();
    for credential in Credential::ALL {
        let keys: &[_] = match decision.action {
            // A second value without a first one is an error, so it goes first.
            JoinAction::Join => &[credential.second_key(), credential.key()],
            JoinAction::Keep if credential != Credential::Secret => &[credential.second_key()],
            JoinAction::Keep | JoinAction::Found => &[],
        };
        for key in keys {
            let path = own.service.credential(key);
            if !wanted.contains_key(key) && durable::exists(&path) {
                steps.push(FileStep::remove(path));
                credential.set_in_settings(settings, credential.of_file(&decision.file));
            }
        }
    }
    steps
}
