//! Applies a newer configuration to a running node. All of this reads files, so it must not run on
//! the event loop.

use std::time::SystemTime;

use parking_lot::Mutex;

use super::NodeArguments;
use crate::certificate;
use crate::config::Loaded;
use crate::config::settings::{ClusterSettings, HttpSettings, Protection, Settings};
use crate::http::ListenerAccess;
use crate::raft::Node;
use crate::telemetry::{self, Chain, counters, events};

/// The arguments and configuration of the start, and the components that a reload updates.
pub(super) struct Configuration {
    pub(super) arguments: NodeArguments,
    pub(super) loaded: Loaded,
    pub(super) access: ListenerAccess,
    pub(super) log: telemetry::LoggingHandle,
    /// Whether the file has ever set a value. Locked during a reload, so that the newest
    /// configuration is applied last.
    pub(super) file_had_values: Mutex<bool>,
}

impl Configuration {
    /// Applies the settings that can change while the node runs, and logs those that need a
    /// restart. Errors are logged and returned.
    pub(super) fn reload(&self, node: Option<&Node>) -> Vec<String> {
        let mut file_had_values = self.file_had_values.lock();
        self.reopen_log();
        let file = self.loaded.file.as_ref();
        let file = file.map(|file| file.display().to_string());
        let loaded = match self.load_current(&mut file_had_values) {
            Ok(loaded) => loaded,
            Err(why) => {
                tracing::error!(
                    MESSAGE_ID = events::NOT_RELOADED,
                    ASPEN_CONFIG = file,
                    "Not reloaded, the running configuration stays: {why}"
                );
                return vec![why];
            }
        };
        if let Err(error) = self.log.set_filter(&loaded.settings.log.filter) {
            let why = format!("The log filter was not reloaded: {}", Chain(&error));
            tracing::error!(
                MESSAGE_ID = events::NOT_RELOADED,
                ASPEN_CONFIG = file,
                "{why}"
            );
            return vec![why];
        }
        let http_error = self.reload_tls_and_auth(&loaded.settings.http);
        let peer_error =
            node.and_then(|node| self.reload_peer_credentials(node, &loaded.settings.cluster));
        let (old, new) = (&self.loaded.settings, &loaded.settings);
        let mut needs_restart = old.changes_that_need_a_restart(new);
        if node.is_none() && old.cluster != new.cluster && !needs_restart.contains(&"[cluster]") {
            // A node that is still starting uses the secret and certificates of the old settings.
            needs_restart.push("[cluster]");
        }
        let restart_note = match needs_restart.is_empty() {
            true => "nothing needs a restart".to_owned(),
            false => format!("a restart is needed for {}", needs_restart.join(", ")),
        };
        tracing::info!(
            MESSAGE_ID = events::RELOADED,
            ASPEN_CONFIG = loaded.file.as_ref().map(|file| file.display().to_string()),
            "Reloaded: log filter {:?}, log file, secrets and certificates; {restart_note}",
            loaded.settings.log.filter
        );
        http_error.into_iter().chain(peer_error).collect()
    }

    /// Loads the current configuration, or returns why it cannot be used. If the file used at the
    /// start is gone, it is being edited or was removed by mistake. Falling back to the defaults
    /// would remove its tokens.
    fn load_current(&self, file_had_values: &mut bool) -> Result<Loaded, String> {
        let newer = self.arguments.load();
        let newer = newer.map_err(|error| Chain(&error).to_string())?;
        match (&self.loaded.file, &newer.file) {
            (Some(file), None) => Err(format!(
                "the configuration file {} no longer exists; restore it, or restart the node to run without it",
                file.display()
            )),
            // An editor may be writing it.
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

    /// Reopens the log file by its name, after a rotation.
    pub(super) fn reopen_log(&self) {
        if let Err(error) = self.log.reopen_file() {
            let file = self.loaded.settings.log.file.as_ref();
            tracing::warn!(
                MESSAGE_ID = events::LOG_FILE_UNAVAILABLE,
                ASPEN_LOG_FILE = file.map(|file| file.display().to_string()),
                "{}",
                Chain(&error)
            );
        }
    }

    /// Applies the new certificate, tokens and limits, if nothing else in `[http]` has changed.
    /// Returns the error message, if any.
    fn reload_tls_and_auth(&self, newer: &HttpSettings) -> Option<String> {
        if self.loaded.settings.http.needs_a_restart_for(newer) {
            return None;
        }
        match self.access.reload(newer) {
            Ok(warnings) => {
                warn_of_certificate(newer, &warnings);
                None
            }
            Err(error) => {
                let why = format!("The certificate in use stays: {}", Chain(&error));
                tracing::error!(
                    MESSAGE_ID = events::CERTIFICATE_KEPT,
                    ASPEN_CERTIFICATE = newer.tls().map(|(path, _)| path.display().to_string()),
                    "{why}"
                );
                Some(why)
            }
        }
    }

    /// Applies new peer certificates or a new secret. Switching between certificates and a secret
    /// needs a restart. Returns the error message, if any.
    fn reload_peer_credentials(&self, node: &Node, newer: &ClusterSettings) -> Option<String> {
        let own = self.loaded.settings.cluster.protection()?;
        let newer = newer.protection()?;
        if std::mem::discriminant(&own) != std::mem::discriminant(&newer) {
            return None;
        }
        let error = node.renew(&newer).err()?;
        let certificate = match &newer {
            Protection::Certificates(files) => Some(files.certificate.display().to_string()),
            Protection::Secret { .. } => None,
        };
        let why = format!(
            "The peer certificate or secret in use stays: {}",
            Chain(&error)
        );
        tracing::error!(
            MESSAGE_ID = events::CERTIFICATE_KEPT,
            ASPEN_CERTIFICATE = certificate,
            "{why}"
        );
        Some(why)
    }
}

/// Warns about certificates in use that have come close to expiry while the node ran.
pub(super) fn warn_of_expiry(settings: &Settings) {
    let (http, peers) = (settings.http.tls(), settings.cluster.tls());
    let own = http.map(|(path, _)| (path.to_owned(), counters::CERTIFICATE_EXPIRY.get()));
    let peer_certificate =
        peers.map(|files| (files.certificate, counters::PEER_CERTIFICATE_EXPIRY.get()));
    for (path, expiry) in own.into_iter().chain(peer_certificate) {
        let warning = certificate::expiry_warning(&path, expiry, SystemTime::now());
        if let Some(warning) = warning.filter(|_| expiry > 0) {
            tracing::warn!(
                MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
                ASPEN_CERTIFICATE = %path.display(),
                "{warning}"
            );
        }
    }
}

/// Logs the warnings of [`ListenerAccess`](crate::http::ListenerAccess).
pub(super) fn warn_of_certificate(http: &HttpSettings, warnings: &[String]) {
    for warning in warnings {
        tracing::warn!(
            MESSAGE_ID = events::CERTIFICATE_DOUBTFUL,
            ASPEN_CERTIFICATE = http.tls().map(|(path, _)| path.display().to_string()),
            "{warning}"
        );
    }
}
