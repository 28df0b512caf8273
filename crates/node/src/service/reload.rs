//! Applies a newer configuration to a running node. All of this reads files, so it must not run on
//! the event loop.
//!
//! If `http.listen` or `http.insecure` has changed, or TLS was turned on or off, a reload still applies the
//! tokens, but the certificate waits for the restart.

use std::mem::discriminant;
use std::path::PathBuf;
use std::slice;
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{NodeArguments, api_protection, own_credentials};
use crate::http::{AppState, ListenerAccess};
use crate::raft::{self, Node};
use aspen_base::config::LoadedConfig;
use aspen_base::config::settings::{HttpSection, MigrationSection, Settings};
use aspen_base::config::values::Protection;
use aspen_base::fs::{durable, names};
use aspen_base::net::certificate;
use aspen_base::os::throttle::Throttle;
use aspen_base::protocol::member_settings::ApiProtection;
use aspen_base::telemetry::{self, Chain, counters, events};
use aspen_migration::migration::history;

/// The arguments and configuration of the start, and the components that a reload updates.
pub(super) struct Configuration {
    arguments: NodeArguments,
    pub(super) loaded: LoadedConfig,
    pub(super) access: ListenerAccess,
    /// What `access` has applied, for the other members.
    pub(super) api_protection: watch::Sender<ApiProtection>,
    log: telemetry::LoggingHandle,
    /// Of a live migration.
    pub(super) throttle: Throttle,
    /// Whether the file has ever set a value. Locked during a reload, so that the newest
    /// configuration is applied last.
    file_had_values: Mutex<bool>,
}

impl Configuration {
    pub(super) fn new(
        arguments: NodeArguments,
        loaded: LoadedConfig,
        access: ListenerAccess,
        log: telemetry::LoggingHandle,
    ) -> Self {
        let http = &loaded.settings.http;
        let marker = keys_closed_file(&loaded.settings);
        if http.insecure
            && !http.open_keys
            && !http.has_token_for_keys()
            && durable::exists(&marker)
        {
            access.auth().close();
            tracing::warn!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = "http.token",
                "Configuration: the keys of this node have needed a token before, so they still do. \
                 To open them to legacy clients again, remove {} and restart the node",
                marker.display()
            );
        }
        if history::has_legacy_data(&names::DataDir::new(&loaded.settings.node.data_dir)) {
            access.set_has_legacy_data();
        }
        let protection = api_protection::summarize(http, &access);
        Self {
            api_protection: watch::Sender::new(protection),
            throttle: Throttle::new(loaded.settings.migration.share_percent),
            file_had_values: Mutex::new(loaded.has_file_values()),
            arguments,
            loaded,
            access,
            log,
        }
    }

    /// Applies the settings that can change while the node runs, and logs those that need a
    /// restart. `node` is `None` during the start. Errors are logged and returned, except a failure
    /// to reopen the log file, which is only logged. `app_state` gets the result before the log does.
    pub(super) fn reload(&self, node: Option<&Node>, app_state: &AppState) -> Vec<String> {
        let mut file_had_values = self.file_had_values.lock();
        let is_log_reopened = self.reopen_log();
        let file = self.loaded.file.as_ref();
        let file = file.map(|file| file.display().to_string());
        let loaded = match self.load_current(&mut file_had_values) {
            Ok(loaded) => loaded,
            Err(reason) => {
                app_state.set_reload_errors(slice::from_ref(&reason));
                tracing::error!(
                    target: "aspen::service::reload",
                    MESSAGE_ID = events::NOT_RELOADED,
                    ASPEN_CONFIG = file,
                    "Not reloaded, the running configuration stays: {reason}"
                );
                return vec![reason];
            }
        };
        super::private_files::close_secrets(&loaded);
        if let Err(error) = self.log.set_filter(&loaded.settings.log.filter) {
            let reason = format!("The log filter was not reloaded: {}", Chain(&error));
            app_state.set_reload_errors(slice::from_ref(&reason));
            tracing::error!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::NOT_RELOADED,
                ASPEN_CONFIG = file,
                "{reason}"
            );
            return vec![reason];
        }
        self.throttle.set(loaded.settings.migration.share_percent);
        self.reload_tokens(&loaded.settings.http);
        app_state.set_open_api(api_protection::open_api_notice(&self.loaded, &self.access));
        if node.is_some() {
            self.record_closed_keys(&loaded.settings.http);
        }
        let http = self.reload_certificate(&loaded.settings.http);
        let peers = self.reload_peer_credentials(node, &loaded.settings);
        let mut errors = Vec::from_iter(http.clone().err().into_iter().chain(peers.clone().err()));
        let old = &self.loaded.settings;
        let new = &loaded.settings;
        let mut needs_restart = old.changes_that_need_a_restart(new);
        if node.is_none() && old.cluster != new.cluster && !needs_restart.contains(&"[cluster]") {
            // A node that is still starting uses the secret and certificates of the old settings.
            needs_restart.push("[cluster]");
        }
        let outdated = own_credentials::require_current(&loaded).err();
        // A restart is the fix for those, so they must not count as a reason against it.
        needs_restart.extend(outdated.is_some().then_some("the unit's credentials"));
        app_state.set_restart_needed(&needs_restart);
        app_state.set_reload_errors(&errors);
        if let Some(error) = outdated {
            tracing::error!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::NOT_RELOADED,
                ASPEN_CONFIG = file,
                "Reloaded only in part. {error}"
            );
            errors.push(error.to_string());
            return errors;
        }
        let log_file = match self.loaded.settings.log.file {
            Some(_) if is_log_reopened => ", log file",
            _ => "",
        };
        let has_peer_credentials = self.loaded.settings.cluster.protection().is_some();
        let credentials = match (&http, &peers) {
            (Ok(true), Ok(true)) => ", secrets and certificates",
            (Ok(true), _) => ", secrets and certificates for clients only",
            (_, Ok(true)) if has_peer_credentials => {
                ", tokens, and secrets and certificates for peers"
            }
            _ => ", tokens",
        };
        let share = if node.is_some_and(Node::is_migrating) {
            format!(
                ", a share of {} % for the migration",
                new.migration.share_percent
            )
        } else {
            String::new()
        };
        let restart_note = if needs_restart.is_empty() {
            "nothing needs a restart".to_owned()
        } else {
            format!("a restart is needed for {}", needs_restart.join(", "))
        };
        tracing::info!(
            target: "aspen::service::reload",
            MESSAGE_ID = events::RELOADED,
            ASPEN_CONFIG = loaded.file.as_ref().map(|file| file.display().to_string()),
            "Reloaded: log filter {:?}{log_file}{credentials}{share}; {restart_note}",
            loaded.settings.log.filter
        );
        errors
    }

    /// `[migration]` as a restart would find it; as it was, if the configuration is now invalid.
    pub(super) fn current_migration(&self) -> MigrationSection {
        let now = self.load_current(&mut self.file_had_values.lock());
        now.as_ref()
            .unwrap_or(&self.loaded)
            .settings
            .migration
            .clone()
    }

    /// Loads the current configuration, or returns why it cannot be used. Fails if the file that
    /// was read at the start is gone, or no longer sets any value. Probably an editor is saving the
    /// file, or it was removed by mistake. Using the defaults instead would remove the file's
    /// tokens from the running node.
    fn load_current(&self, file_had_values: &mut bool) -> Result<LoadedConfig, String> {
        let newer = self.arguments.load(self.loaded.adopted_id);
        let newer = newer.map_err(|error| Chain(&error).to_string())?;
        match (&self.loaded.file, &newer.file) {
            (Some(file), None) => Err(format!(
                "the configuration file {} no longer exists; restore it, or restart the node to run without it",
                file.display()
            )),
            // An editor may have truncated the file, and not yet written the new content.
            (_, Some(file)) if *file_had_values && !newer.has_file_values() => Err(format!(
                "the configuration file {} sets no value any more; restore it, or restart the node to use the defaults",
                file.display()
            )),
            _ => {
                *file_had_values |= newer.has_file_values();
                Ok(newer)
            }
        }
    }

    /// Reopens the log file, if there is one, after a rotation. Returns false if that failed.
    pub(super) fn reopen_log(&self) -> bool {
        let reopened = self.log.reopen_file();
        if let Err(error) = &reopened {
            let file = self.loaded.settings.log.file.as_ref();
            tracing::warn!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::LOG_FILE_UNAVAILABLE,
                ASPEN_LOG_FILE = file.map(|file| file.display().to_string()),
                "{}",
                Chain(error)
            );
        }
        reopened.is_ok()
    }

    /// Tokens apply even while other keys of `[http]` wait for a restart, or a revoked one would stay
    /// valid.
    fn reload_tokens(&self, newer: &HttpSection) {
        let running = &self.loaded.settings.http;
        // `open_keys` may be meant for a new address that only this machine reaches.
        let may_open_keys = !running.needs_a_restart_for(newer);
        if self.access.auth().reload(newer, may_open_keys) {
            tracing::warn!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = "http.token",
                "Configuration: requests that needed a token still need one, because a reload opens \
                 nothing. A restart may open them; set http.token to prevent that"
            );
        }
        self.access.set_limit(newer);
        let protection = api_protection::summarize(newer, &self.access);
        self.api_protection.send_replace(protection);
    }

    /// `http.insecure` allows a missing certificate as well as a missing token. An operator who needs
    /// only the former must not open the keys by revoking the last client, not even at the next start.
    /// Only a node that holds its data directory may call this.
    pub(super) fn record_closed_keys(&self, http: &HttpSection) {
        let marker = keys_closed_file(&self.loaded.settings);
        if !http.insecure || !http.has_token_for_keys() || durable::exists(&marker) {
            return;
        }
        if let Err(error) =
            durable::create_new(&marker).and_then(|_| durable::fsync_parent(&marker))
        {
            tracing::warn!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::CONFIG_DOUBTFUL,
                ASPEN_SETTING = "http.insecure",
                "Configuration: a start without a token for keys would open them: {}",
                Chain(&error)
            );
        }
    }

    /// Applies the certificate, or only checks it if a change in `[http]` needs a restart. Returns whether
    /// it was applied, or the error message.
    fn reload_certificate(&self, newer: &HttpSection) -> Result<bool, String> {
        let applies = !self.loaded.settings.http.needs_a_restart_for(newer);
        let read = if applies {
            self.access.reload_certificate(newer)
        } else {
            ListenerAccess::check_certificate(newer)
        };
        match read {
            Ok(warnings) => {
                warn_of_certificate(newer, &warnings);
                Ok(applies)
            }
            Err(error) => {
                let reason = format!("The certificate in use stays: {}", Chain(&error));
                tracing::error!(
                    target: "aspen::service::reload",
                    MESSAGE_ID = events::CERTIFICATE_KEPT,
                    ASPEN_CERTIFICATE = newer.tls().map(|(path, _)| path.display().to_string()),
                    "{reason}"
                );
                Err(reason)
            }
        }
    }

    /// Applies new peer certificates or a new secret. Switching between certificates and a secret
    /// needs a restart, and certificates that wait for it are only checked. Returns whether the node now
    /// uses what `settings` say, or the error message.
    fn reload_peer_credentials(
        &self,
        node: Option<&Node>,
        settings: &Settings,
    ) -> Result<bool, String> {
        let old = self.loaded.settings.cluster.protection();
        let read = match (node, old, settings.cluster.protection()) {
            (_, None, None) => Ok(true),
            (Some(node), Some(old), Some(newer)) if discriminant(&old) == discriminant(&newer) => {
                node.renew(&newer).map(|()| true)
            }
            (_, _, Some(newer @ Protection::Certificates(_))) => {
                raft::check_protection(settings.node.id, &newer).map(|_| false)
            }
            _ => Ok(false),
        };
        let error = match read {
            Ok(is_applied) => return Ok(is_applied),
            Err(error) => error,
        };
        let certificate = settings.cluster.tls_certificate.as_ref();
        let certificate = certificate.map(|file| file.display().to_string());
        let reason = format!(
            "The peer certificate or secret in use stays: {}",
            Chain(&error)
        );
        tracing::error!(
            target: "aspen::service::reload",
            MESSAGE_ID = events::CERTIFICATE_KEPT,
            ASPEN_CERTIFICATE = certificate,
            "{reason}"
        );
        Err(reason)
    }
}

fn keys_closed_file(settings: &Settings) -> PathBuf {
    settings.node.data_dir.join(names::KEYS_CLOSED)
}

/// Warns about certificates in use that have come close to expiry while the node ran.
pub(super) fn warn_of_expiry(settings: &Settings) {
    let (http, peers) = (settings.http.tls(), settings.cluster.tls());
    let http_certificate =
        http.map(|(path, _)| (path.to_owned(), counters::CERTIFICATE_EXPIRY.get()));
    let peer_certificate =
        peers.map(|files| (files.certificate, counters::PEER_CERTIFICATE_EXPIRY.get()));
    for (path, expiry) in http_certificate.into_iter().chain(peer_certificate) {
        let warning = certificate::expiry_warning(&path, expiry, SystemTime::now());
        if let Some(warning) = warning.filter(|_| expiry > 0) {
            tracing::warn!(
                target: "aspen::service::reload",
                MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
                ASPEN_CERTIFICATE = %path.display(),
                "{warning}"
            );
        }
    }
}

/// Logs the warnings of [`ListenerAccess`].
pub(super) fn warn_of_certificate(http: &HttpSection, warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(
            target: "aspen::service::reload",
            MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
            ASPEN_CERTIFICATE = http.tls().map(|(path, _)| path.display().to_string()),
            "{warning}"
        );
    }
}
