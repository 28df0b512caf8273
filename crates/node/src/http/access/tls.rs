//! TLS for the API: a certificate and its key from files, exchanged for newer
//! ones while connections are served.
//!
//! A reload that fails at any point leaves the certificate in use as it is. After a successful
//! reload, every handshake uses the new certificate. Existing connections keep the old one.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;

pub(crate) use aspen_base::net::certificate::TlsError;
use aspen_base::net::certificate::{self, SettingNames};
use aspen_base::telemetry::counters;

/// The TLS configuration that a listener uses for new connections.
pub(crate) struct ListenerTls(RwLock<Arc<ServerConfig>>);

impl ListenerTls {
    /// Reads a certificate (with its chain) and its key. Returns warnings about them, one sentence
    /// each.
    pub(crate) fn load(certificate: &Path, key: &Path) -> Result<(Self, Vec<String>), TlsError> {
        let (config, warnings) = read(certificate, key, SystemTime::now())?;
        Ok((Self(RwLock::new(config)), warnings))
    }

    /// Reads the files as [`Self::load`] does, and uses them for all later handshakes.
    pub(crate) fn reload(&self, certificate: &Path, key: &Path) -> Result<Vec<String>, TlsError> {
        let (config, warnings) = read(certificate, key, SystemTime::now())?;
        *self.0.write() = config;
        Ok(warnings)
    }

    /// Reads the files as [`Self::load`] does, without using them.
    pub(crate) fn check(certificate: &Path, key: &Path) -> Result<Vec<String>, TlsError> {
        Ok(certificate::read_own(certificate, key, NAMES, SystemTime::now())?.warnings)
    }

    /// An acceptor with the current certificate, for one handshake.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let config = self.0.read();
        Arc::clone(&config).into()
    }
}

const NAMES: SettingNames = SettingNames {
    certificate: "http.tls_certificate",
    key: "http.tls_key",
};

/// Returns the configuration and the warnings. Also sets the metric of the certificate's expiry.
fn read(
    certificate: &Path,
    key: &Path,
    now: SystemTime,
) -> Result<(Arc<ServerConfig>, Vec<String>), TlsError> {
    let own = certificate::read_own(certificate, key, NAMES, now)?;
    let unusable = |source| TlsError::Unusable {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        source,
    };
    // The provider is explicit, so a process-wide default set by another crate has no effect.
    let mut config = ServerConfig::builder_with_provider(certificate::crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_no_client_auth()
        .with_single_cert(own.chain, own.key)
        .map_err(unusable)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    counters::CERTIFICATE_EXPIRY.set(own.expiry);
    Ok((Arc::new(config), own.warnings))
}

#[cfg(test)]
mod tests;
