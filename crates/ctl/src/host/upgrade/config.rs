//! The configuration with which a packaged service takes over from a legacy node.

use std::path::{Path, PathBuf};

use super::sandbox::has_legacy_logs;
use super::stage::{UpgradeStage, is_lost};
use crate::error::CtlError;
use crate::host::cluster::file::random_secret;
use crate::host::facts::files::FileListing;
use crate::host::facts::nodes::FoundNode;
use crate::host::plan::summary::modified;
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins::settings_of_operator;
use crate::host::service::{PACKAGED_CONFIG, PackagedService, owner};
use crate::host::setup::member_setup::{MemberSetup, require_no_override};
use crate::host::steps::{FileStep, legacy_files};
use crate::host::upgrade_record::{SERVICE_SUFFIX, UpgradeRecord};
use aspen_base::config::launch::Launch;
use aspen_base::config::rewrite::{self, NewSetting, with_settings};
use aspen_base::config::translate::{self, Translation};
use aspen_base::config::unit_credentials::CredentialSource;
use aspen_base::config::{ConfigError, LoadedConfig};
use aspen_base::fs::durable;
use aspen_base::fs::names::{DataDir, with_suffix};
use aspen_base::telemetry::Chain;
use aspen_node::http::ListenerAccess;

/// The service's configuration after the upgrade.
pub(super) struct ServiceConfig {
    pub(super) loaded: LoadedConfig,
    pub(super) origin: ConfigOrigin,
    pub(super) text: String,
    /// What this run changes in a file that an earlier one has written.
    pub(super) changes: Vec<NewSetting>,
    /// The steps that install the secrets, and the certificate of a member.
    pub(super) secrets: Vec<FileStep>,
    pub(super) warnings: Vec<String>,
}

/// A file that an earlier run has written stays, with the operator's corrections.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConfigOrigin {
    Record,
    InPlace,
    /// An unfinished rollback has given it this name.
    SetAside(PathBuf),
}

impl ServiceConfig {
    /// `launch` is how systemd would start the service.
    pub(super) fn read(
        record: &UpgradeRecord,
        files: &FileListing,
        mut launch: Launch,
        stage: UpgradeStage,
        is_live: bool,
    ) -> Result<Self, CtlError> {
        let is_new = stage == UpgradeStage::New;
        let file = record.service.config_file();
        let aside = with_suffix(&file, &record.service_suffix());
        let mut origin = ConfigOrigin::Record;
        let mut former_text = record.config.clone();
        if !is_new && record.is_of_service(&file, files) && !is_lost(&file) {
            origin = ConfigOrigin::InPlace;
            former_text = rewrite::text_of(&file);
        } else if !is_new && files.has(&aside) {
            former_text = rewrite::text_of(&aside);
            // A mistake in it must be reported under the name that it has now.
            let loaded = launch.load(Some((&aside, &former_text)));
            loaded.map_err(|error| Refusal::settings(&record.service.unit(), &error))?;
            origin = ConfigOrigin::SetAside(aside);
        }

        let mut changes = Vec::new();
        let mut warnings = Vec::new();
        let mut secrets = Vec::new();
        if is_live {
            changes.push(NewSetting::text("migration.mode", "live"));
        }
        // A member that was replaced has a new id. The files of an unfinished rollback have its legacy one.
        let dir = DataDir::new(&record.data_dir);
        let has_legacy_files =
            legacy_files::is_swapping(&dir) || legacy_files::suits_legacy_node(&dir);
        if record.member.is_some() && origin != ConfigOrigin::Record && has_legacy_files {
            changes.push(NewSetting::number("node.id", record.node_id));
        }
        // A member's secrets are installed before its configuration. The operator may have rotated them
        // since, so the cluster file in the record counts only until that is written for the first time.
        let is_first_config = origin == ConfigOrigin::Record && stage != UpgradeStage::Disturbed;
        if let Some(cluster) = record.cluster_file()
            && is_first_config
        {
            let setup = MemberSetup::of(
                &cluster,
                record.node_id,
                record.listen,
                &record.service,
                None,
            )?;
            changes.extend_from_slice(&setup.settings);
            launch.variables.extend(setup.variables.clone());
            if record.must_rejoin() {
                changes.push(NewSetting::boolean("cluster.join", true));
            }
            warnings.extend(setup.warning.map(str::to_owned));
            secrets = setup.steps;
        } else if record.member.is_none()
            && let Ok((_, conflicts)) = launch.load(Some((&file, &former_text)))
            && conflicts
                .iter()
                .any(|conflict| conflict.key.as_deref() == Some("http.listen"))
        {
            changes.push(NewSetting::boolean("http.insecure", true));
            warnings.push(open_port_warning(record));
        }
        let text = with_settings(&former_text, &changes)?;
        if text == former_text {
            changes.clear();
        }
        let mut loaded = load_checked(record, &launch, &file, &text)?;
        let http = &mut loaded.settings.http;
        let is_reachable = http.insecure && !http.listen.ip().to_canonical().is_loopback();
        // The token also protects the node if it goes back to a release that opens /admin without one.
        if is_first_config && record.member.is_none() && is_reachable && http.admin_token.is_none()
        {
            let path = record.service.credential("http.admin_token");
            let purpose = format!("Make an admin token in {}", path.display());
            let token = http.admin_token.insert(random_secret());
            secrets.push(FileStep::write_private(
                path,
                format!("{}\n", token.reveal()),
                &purpose,
            ));
        }
        Ok(Self {
            loaded,
            origin,
            text,
            changes,
            secrets,
            warnings,
        })
    }
}

fn load_checked(
    record: &UpgradeRecord,
    launch: &Launch,
    file: &Path,
    text: &str,
) -> Result<LoadedConfig, Refusal> {
    let unit = record.service.unit();
    let refuse = |error| Refusal::settings(&unit, &error);
    let (loaded, conflicts) = launch.load(Some((file, text))).map_err(refuse)?;
    if !conflicts.is_empty() {
        return Err(refuse(ConfigError::Invalid(conflicts)));
    }
    let data_dir = &loaded.settings.node.data_dir;
    if *data_dir != record.data_dir && !durable::is_same_dir(data_dir, &record.data_dir) {
        let reason = format!(
            "they lead to the data directory {}, but the data is in {}; systemctl cat {unit} shows what may choose that",
            data_dir.display(),
            record.data_dir.display()
        );
        return Err(Refusal::Settings { unit, reason });
    }
    if record.member.is_some() {
        // Its certificate is still to be made.
        require_no_override(&loaded, &unit)?;
    } else if let Err(error) = ListenerAccess::from_section(&loaded.settings.http) {
        return Err(Refusal::Start {
            reason: Chain(&error).to_string(),
            exit: error.exit(),
        });
    }
    Ok(loaded)
}

/// Fails if `node` has a token in its own unit that it would lack as `service`, with the configuration `new`.
pub(super) fn require_same_protection(
    node: &FoundNode,
    new: &LoadedConfig,
    service: &PackagedService,
) -> Result<(), Refusal> {
    if !node.is_in_own_unit() {
        return Ok(());
    }
    let unit = &node.unit.name;
    let old = node.launch().load(None).ok();
    let mut keys = Vec::from_iter(old.iter().flat_map(|(old, _)| old.secret_keys()));
    // systemd loads the credentials of a unit only while it runs.
    for settings in [settings_of_operator(&node.unit), node.unit.settings()] {
        let has_file = |key: &&str| {
            CredentialSource::of(&settings, unit, key)
                .is_some_and(|it| matches!(it.file(), Ok(Some(_))))
        };
        keys.extend(
            ["http.token", "http.admin_token"]
                .into_iter()
                .filter(has_file),
        );
    }
    let mut lost = keys.into_iter().find(|key| !new.is_given(key));
    if let Some((old, _)) = &old {
        let (old, new) = (&old.settings.http, &new.settings.http);
        for (key, old, new) in [
            ("http.token", &old.token, &new.token),
            ("http.admin_token", &old.admin_token, &new.admin_token),
        ] {
            lost = lost.or((old.is_some() && old != new).then_some(key));
        }
    }
    let Some(key) = lost else {
        return Ok(());
    };
    let reason = format!(
        "{} would lack the node's present {key}. Put that secret into {}, or a client into {}",
        service.unit(),
        service.credential(key).display(),
        service.config_file().display()
    );
    Err(Refusal::needs_own_unit(unit, &reason))
}

fn open_port_warning(record: &UpgradeRecord) -> String {
    format!(
        "Other machines can get and set keys at {} without TLS, as they could with the legacy node. If \
         you go on, you accept that: http.insecure is set. Everything else needs a token. To protect the \
         keys too, first put a certificate and a token into {}.",
        record.listen,
        record.service.config_file().display()
    )
}

/// The legacy node's settings in the file that the service has now, which may hold the operator's TLS
/// and tokens. If it is the legacy node's own file, they go into the packaged one.
pub(super) fn first_text(
    record: &UpgradeRecord,
    translation: &Translation,
    warnings: &mut Vec<String>,
) -> Result<String, CtlError> {
    let service = &record.service;
    let file = service.config_file();
    let mut settings = Vec::new();
    let mut text = rewrite::text_of(&file);
    let is_legacy = translate::is_legacy_file(&text) || translation.file.as_ref() == Some(&file);
    // The tokens of the service have outlived a rollback, so its TLS must too.
    let former = rolled_back_config(&file).filter(|it| is_legacy || modified(it) > modified(&file));
    if let Some(former) = former {
        text = rewrite::text_of(&former);
        warnings.push(format!(
            "The service gets its former settings again, from {}.",
            former.display()
        ));
    } else if text.is_empty() || is_legacy {
        text = PACKAGED_CONFIG.to_owned();
        settings.push(NewSetting::path("log.file", &service.log_file()));
    }
    let has_usual_log =
        !settings.is_empty() || text.contains(&*service.log_file().to_string_lossy());
    if has_usual_log && has_legacy_logs(service, owner()?) {
        let log = service.spare_log_file();
        warnings.push(format!(
            "The service logs to {}, because the legacy node has the usual directory.",
            log.display()
        ));
        settings = vec![NewSetting::path("log.file", &log)];
    }
    settings.extend([
        NewSetting::number("node.id", record.node_id),
        NewSetting::path("node.data_dir", &record.data_dir),
        NewSetting::text("http.listen", &record.listen.to_string()),
        NewSetting::text("cluster.storage_backend", "sqlite"),
    ]);
    settings.extend_from_slice(&translation.others);
    with_settings(&text, &settings).map_err(|error| {
        let reason = format!("{}: {error}", file.display());
        Refusal::Settings {
            unit: service.unit(),
            reason,
        }
        .into()
    })
}

/// The configuration that the last rollback has set aside.
fn rolled_back_config(file: &Path) -> Option<PathBuf> {
    let dir = durable::parent(file);
    let prefix = format!("{}{SERVICE_SUFFIX}", file.file_name()?.display());
    let names = durable::list(dir).ok()?.into_iter();
    let newest = names
        .filter(|name| name.to_string_lossy().starts_with(&prefix))
        .max()?;
    Some(dir.join(newest))
}
