//! The configuration with which a packaged service takes over from a legacy node.

use std::path::Path;

use super::{legacy_node, member};
use crate::config::launch::Launch;
use crate::config::rewrite::{self, NewSetting, with_settings};
use crate::config::{ConfigError, LoadedConfig};
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::member_setup::MemberSetup;
use crate::ctl::machine::facts::unit_command;
use crate::ctl::machine::note::UpgradeNote;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::Step;
use crate::fs::durable;
use crate::fs::names::with_suffix;
use crate::http::ListenerAccess;
use crate::telemetry::Chain;

/// The settings, and the steps that put them in place.
pub(super) struct SettledConfig {
    pub(super) loaded: LoadedConfig,
    /// For the secrets and the certificate of a member.
    pub(super) secret_steps: Vec<Step>,
    pub(super) steps: Vec<Step>,
}

/// A file that an earlier run has written stays, with the operator's corrections.
pub(super) fn settle(
    note: &mut UpgradeNote,
    is_new: bool,
    is_live: bool,
    warnings: &mut Vec<String>,
) -> Result<SettledConfig, CtlError> {
    let file = note.service.config_file();
    let rolled_back = with_suffix(&file, &note.service_suffix());
    let mut steps = Vec::from_iter(note.displaced(&file).and_then(Step::set_aside));
    let mut launch = launch_of(note);
    let unit = note.service.unit();

    let mut written = None;
    if !is_new && note.is_of_service(&file) {
        written = Some(rewrite::text_of(&file));
    } else if !is_new && durable::exists(&rolled_back) {
        let text = rewrite::text_of(&rolled_back);
        // A mistake in it must be reported under the name that it has now.
        launch
            .load(Some((&rolled_back, &text)))
            .map_err(|it| legacy_node::settings_refusal(&unit, &it))?;
        written = Some(text);
        steps.push(Step::Rename {
            from: rolled_back,
            to: file.clone(),
        });
    }
    let text = written.as_ref().unwrap_or(&note.config).clone();

    let mut settings = Vec::new();
    let mut secret_steps = Vec::new();
    if is_live {
        settings.push(NewSetting::text("migration.mode", "live"));
    }
    if let Some(cluster) = note.cluster_file() {
        let setup = MemberSetup::of(&cluster, note.node_id, note.listen, &note.service)?;
        settings.extend(setup.settings);
        launch.variables.extend(setup.variables);
        secret_steps = setup.steps;
        if note.must_rejoin() {
            settings.push(NewSetting::boolean("cluster.join", true));
        }
        warnings.extend(setup.warning.map(str::to_owned));
    } else if let Ok((_, conflicts)) = launch.load(Some((&file, &text)))
        && conflicts
            .iter()
            .any(|it| it.key.as_deref() == Some("http.listen"))
    {
        settings.push(NewSetting::boolean("http.insecure", true));
        warnings.push(open_port_warning(note));
    }
    let changed = with_settings(&text, &settings)?;
    let loaded = load_checked(note, &launch, &file, &changed)?;
    if written.is_none() {
        let purpose = format!("Write the same settings to {}", file.display());
        note.config.clone_from(&changed);
        steps.push(Step::write_with_mode(file, changed, 0o640, &purpose));
    } else if changed != text {
        steps.push(Step::Configure { file, settings });
    }
    Ok(SettledConfig {
        loaded,
        secret_steps,
        steps,
    })
}

fn load_checked(
    note: &UpgradeNote,
    launch: &Launch,
    file: &Path,
    text: &str,
) -> Result<LoadedConfig, Refusal> {
    let unit = note.service.unit();
    let refuse = |error| legacy_node::settings_refusal(&unit, &error);
    let (loaded, conflicts) = launch.load(Some((file, text))).map_err(refuse)?;
    if !conflicts.is_empty() {
        return Err(refuse(ConfigError::Invalid(conflicts)));
    }
    if note.member.is_some() {
        // Its certificate is still to be made.
        member::require_no_override(&loaded, &unit)?;
    } else if let Err(error) = ListenerAccess::from_section(&loaded.settings.http) {
        return Err(Refusal::Start {
            why: Chain(&error).to_string(),
            exit: error.exit(),
        });
    }
    Ok(loaded)
}

/// How the packaged unit starts the node.
fn launch_of(note: &UpgradeNote) -> Launch {
    let mut variables = unit_command::variables_in(&note.service.environment_files());
    variables.retain(|name, _| !note.hidden_variables.contains(name));
    Launch {
        variables,
        directory: "/".into(),
        ..Launch::default()
    }
}

fn open_port_warning(note: &UpgradeNote) -> String {
    format!(
        "Other machines can reach {} without TLS, as they could with the legacy node. If you go on, \
         you accept that: http.insecure is set. To protect the API, first put a certificate and a \
         token into {}.",
        note.listen,
        note.service.config_file().display()
    )
}
