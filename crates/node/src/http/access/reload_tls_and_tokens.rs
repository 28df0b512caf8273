//! The protection of the API, which can change while the node serves: TLS, tokens, limits.
//!
//! A reload that takes a permission away ends watches, but no other running request, such as the download of
//! a backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::authorization::Auth;
use super::tls::{ListenerTls, TlsError};
use aspen_base::config::settings::HttpSection;

/// TLS, tokens and the connection limit of one listener. Clones share them.
#[derive(Clone)]
pub struct ListenerAccess(Arc<AccessRules>);

struct AccessRules {
    tls: Option<ListenerTls>,
    auth: Auth,
    max_connections: AtomicUsize,
    has_legacy_data: AtomicBool,
}

impl ListenerAccess {
    /// Applies the settings of `[http]`. Returns warnings about the certificate and its key, too,
    /// one sentence each.
    ///
    /// # Errors
    /// When the certificate or its key cannot be used.
    pub fn from_section(settings: &HttpSection) -> Result<(Self, Vec<String>), TlsError> {
        let (tls, warnings) = match settings.tls() {
            Some((certificate, key)) => {
                let (tls, warnings) = ListenerTls::load(certificate, key)?;
                (Some(tls), warnings)
            }
            None => (None, Vec::new()),
        };
        let access = Self(Arc::new(AccessRules {
            tls,
            auth: Auth::default(),
            max_connections: AtomicUsize::default(),
            has_legacy_data: AtomicBool::default(),
        }));
        access.0.auth.set(settings);
        access.set_limit(settings);
        Ok((access, warnings))
    }

    /// Reads the certificate again. Returns warnings as [`Self::from_section`] does. After an error, the
    /// current certificate stays in use.
    pub(crate) fn reload_certificate(
        &self,
        settings: &HttpSection,
    ) -> Result<Vec<String>, TlsError> {
        match (&self.0.tls, settings.tls()) {
            (Some(tls), Some((certificate, key))) => tls.reload(certificate, key),
            _ => Ok(Vec::new()),
        }
    }

    /// Like [`Self::reload_certificate`], but for a listener that only a restart creates.
    pub(crate) fn check_certificate(settings: &HttpSection) -> Result<Vec<String>, TlsError> {
        match settings.tls() {
            Some((certificate, key)) => ListenerTls::check(certificate, key),
            None => Ok(Vec::new()),
        }
    }

    pub(crate) fn set_limit(&self, settings: &HttpSection) {
        // A limit that does not fit into `usize` is the same as no limit.
        let limit = usize::try_from(settings.max_connections).unwrap_or(usize::MAX);
        self.0.max_connections.store(limit, Ordering::Relaxed);
    }

    /// Records that the node's data comes from a legacy node, whose clients it then serves.
    pub(crate) fn set_has_legacy_data(&self) {
        self.0.has_legacy_data.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_legacy_data(&self) -> bool {
        self.0.has_legacy_data.load(Ordering::Relaxed)
    }

    /// `http` or `https`.
    #[must_use]
    pub(crate) fn scheme(&self) -> &'static str {
        match self.0.tls {
            Some(_) => "https",
            None => "http",
        }
    }

    pub(crate) fn tls(&self) -> Option<&ListenerTls> {
        self.0.tls.as_ref()
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.0.auth
    }

    pub(crate) fn max_connections(&self) -> usize {
        self.0.max_connections.load(Ordering::Relaxed)
    }
}
