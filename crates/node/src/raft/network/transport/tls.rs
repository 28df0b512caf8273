//! The channel between nodes: TLS 1.3, in which both ends show a certificate.
//!
//! Certificates come from files, or from the secret: every node derives the same certificate
//! authority from the secret, and signs a certificate for itself. Such a certificate proves that
//! the node knows the secret. In all other ways it works like one from a file. For the reasons, see
//! `docs/internals/cluster.md`.
//!
//! Invariants:
//!
//! - A certificate is for one node: it holds the name of that node ([`name_of`]), and is valid for
//!   servers and clients.
//! - Newer secrets and certificates also apply to existing connections:
//!   [`PeerTls::until_distrusted`] finds the connections that would be refused now.
//! - TLS sessions are never resumed: a session ticket would stay valid after its certificate is no
//!   longer trusted.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, RootCertStore,
    ServerConfig, ServerConnection, StreamOwned,
};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificate_from_secret;
use super::tcp::Connection;
use aspen_base::config::values::{PeerFiles, Protection, Secret};
use aspen_base::net::certificate::{self, OwnCertificate, SettingNames, TlsError};
use aspen_base::telemetry::counters;

/// The configuration keys of this node's own certificate, for errors.
const NAMES: SettingNames = SettingNames {
    certificate: "cluster.tls_certificate",
    key: "cluster.tls_key",
};
/// What the file of the CAs holds, and its configuration key, for errors.
const AUTHORITIES: (&str, &str) = ("certificate", "cluster.tls_ca");
/// What the file of revocation lists holds, and its configuration key, for errors.
const REVOKED: (&str, &str) = ("certificate revocation list", "cluster.tls_crl");

/// The name of node `id` in its certificate.
pub(crate) fn name_of(id: u64) -> String {
    format!("node-{id}.aspen")
}

/// The TLS configuration for both directions; it can be replaced while connections are served.
pub struct PeerTls {
    id: u64,
    /// Whether the certificates are derived from the secret, and not read from files.
    by_secret: bool,
    current: watch::Sender<Arc<Current>>,
}

/// The configuration that is in use; a reload replaces it.
struct Current {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// A connection, and the peer's certificates if the connection uses TLS.
pub(crate) type Secured = (Box<dyn Connection>, Option<PeerCertificates>);

/// The certificates that a peer has shown, and when.
#[derive(Clone)]
pub(crate) struct PeerCertificates {
    chain: Arc<[CertificateDer<'static>]>,
    shown_at: UnixTime,
}

impl PeerCertificates {
    fn new(chain: Option<&[CertificateDer<'_>]>) -> Self {
        let chain = chain.unwrap_or_default();
        Self {
            chain: chain.iter().map(|der| der.clone().into_owned()).collect(),
            shown_at: UnixTime::now(),
        }
    }

    /// Whether the peer's own certificate, the first of the chain, is valid for node `id`.
    pub(crate) fn is_for_node(&self, id: u64) -> bool {
        self.chain.first().is_some_and(|own| is_for_node(own, id))
    }
}

impl PeerTls {
    /// Reads the files, if there are any. Returns warnings about them, one sentence each.
    pub fn load(id: u64, protection: &Protection) -> Result<(Self, Vec<String>), TlsError> {
        let (current, warnings) = read(id, protection)?;
        let current = watch::Sender::new(Arc::new(current));
        let by_secret = matches!(protection, Protection::Secret { .. });
        let tls = Self {
            id,
            by_secret,
            current,
        };
        Ok((tls, warnings))
    }

    /// Loads the configuration again, like [`Self::load`]. New connections use it, and
    /// [`Self::until_distrusted`] checks existing connections against it.
    pub(crate) fn reload(&self, protection: &Protection) -> Result<Vec<String>, TlsError> {
        let (current, warnings) = read(self.id, protection)?;
        self.current.send_replace(Arc::new(current));
        Ok(warnings)
    }

    /// Protects a connection to node `id`.
    pub(crate) async fn connect(
        &self,
        stream: Box<dyn Connection>,
        id: u64,
    ) -> io::Result<Secured> {
        let name = ServerName::try_from(name_of(id)).map_err(io::Error::other)?;
        let connector = self.current.borrow().connector.clone();
        let stream = connector.connect(name, stream).await?;
        let certificates = PeerCertificates::new(stream.get_ref().1.peer_certificates());
        Ok((Box::new(stream), Some(certificates)))
    }

    /// Protects a connection from another node.
    pub(crate) async fn accept(&self, stream: Box<dyn Connection>) -> io::Result<Secured> {
        let acceptor = self.current.borrow().acceptor.clone();
        let stream = acceptor.accept(stream).await?;
        let certificates = PeerCertificates::new(stream.get_ref().1.peer_certificates());
        Ok((Box::new(stream), Some(certificates)))
    }

    /// Like [`Self::connect`], without an event loop. The first write does the handshake.
    pub fn connect_blocking(
        &self,
        socket: TcpStream,
        id: u64,
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let name = ServerName::try_from(name_of(id)).map_err(io::Error::other)?;
        let config = Arc::clone(self.current.borrow().connector.config());
        let connection = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, socket))
    }

    /// Like [`Self::accept`], without an event loop. The first read does the handshake.
    pub fn accept_blocking(
        &self,
        socket: TcpStream,
    ) -> io::Result<StreamOwned<ServerConnection, TcpStream>> {
        let config = Arc::clone(self.current.borrow().acceptor.config());
        let connection = ServerConnection::new(config).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, socket))
    }

    /// Explains a failed TLS handshake to the operator; "it" in the text is the peer. `None` if
    /// `error` is not a TLS error.
    pub fn explain(&self, error: &io::Error) -> Option<&'static str> {
        let inner = error.get_ref()?.downcast_ref::<rustls::Error>()?;
        Some(match (inner, self.by_secret) {
            (rustls::Error::InvalidCertificate(reason), by_secret) => match (reason, by_secret) {
                (CertificateError::NotValidForNameContext { .. }, _) => {
                    "another node answers there; look at the members' addresses"
                }
                (_, true) => "it does not know this node's cluster.secret",
                (CertificateError::UnknownIssuer, false) => {
                    "its certificate is not signed by an authority in this node's cluster.tls_ca"
                }
                _ => "its certificate is not accepted",
            },
            // With a secret, this alert can only mean that the name in the certificate is wrong.
            (rustls::Error::AlertReceived(AlertDescription::BadCertificate), true) => {
                "it looks for another node at this node's address; look at the members' addresses"
            }
            (rustls::Error::AlertReceived(_), true) => {
                "it does not accept this node: cluster.secret differs; give all nodes the same \
                 secret"
            }
            (rustls::Error::AlertReceived(_), false) => {
                "it does not accept this node's certificate; its log messages have the reason"
            }
            _ => {
                "it does not speak TLS 1.3 as nodes do: it has no cluster.secret \
                 and no certificate, or is no node"
            }
        })
    }

    /// Resolves once a peer with this certificate would be refused. Expiry alone does not count:
    /// the certificate is verified for the time at which the peer showed it.
    pub(crate) fn until_distrusted(
        &self,
        certificates: PeerCertificates,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut current = self.current.subscribe();
        async move {
            let refuses = |now: &Arc<Current>| match &*certificates.chain {
                [own, rest @ ..] => now
                    .verifier
                    .verify_client_cert(own, rest, certificates.shown_at)
                    .is_err(),
                [] => true,
            };
            if current.wait_for(refuses).await.is_err() {
                // The sender is gone, so the configuration cannot change any more.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Whether a certificate names node `id`, and is for servers and clients.
fn is_for_node(certificate: &CertificateDer<'_>, id: u64) -> bool {
    let named = || {
        let name = ServerName::try_from(name_of(id)).ok()?;
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        verify_server_name(&parsed, &name).ok()
    };
    named().is_some() && certificate::allows_server_and_client_auth(certificate)
}

/// Loads the secret or the certificates of node `id`, as a start or a reload would. Returns warnings
/// about them, one sentence each.
pub(crate) fn check_protection(id: u64, protection: &Protection) -> Result<Vec<String>, TlsError> {
    read(id, protection).map(|(_, warnings)| warnings)
}

fn read(id: u64, protection: &Protection) -> Result<(Current, Vec<String>), TlsError> {
    let (own, verifiers) = match protection {
        Protection::Secret { own, second } => from_secret(id, own, second.as_ref())?,
        Protection::Certificates(files) => from_files(id, files)?,
    };
    let (expiry, warnings) = (own.expiry, own.warnings.clone());
    let current = configure(own, verifiers).map_err(|source| match protection {
        Protection::Certificates(files) => TlsError::Unusable {
            certificate: files.certificate.clone(),
            key: files.key.clone(),
            source,
        },
        Protection::Secret { .. } => TlsError::Derived(source),
    })?;
    counters::PEER_CERTIFICATE_EXPIRY.set(expiry);
    Ok((current, warnings))
}

fn from_files(id: u64, files: &PeerFiles) -> Result<(OwnCertificate, Verifiers), TlsError> {
    let mut own = certificate::read_own(&files.certificate, &files.key, NAMES, SystemTime::now())?;
    if !own.chain.first().is_some_and(|own| is_for_node(own, id)) {
        return Err(TlsError::NotThisNode {
            path: files.certificate.clone(),
            name: name_of(id),
        });
    }
    let mut authorities = RootCertStore::empty();
    for authority in certificate::read_all(&files.ca, AUTHORITIES)? {
        let added = authorities.add(authority);
        added.map_err(|source| TlsError::Authority {
            path: files.ca.clone(),
            source,
        })?;
    }
    let revoked = match &files.crl {
        Some(path) => certificate::read_all(path, REVOKED)?,
        None => Vec::new(),
    };
    let path = || files.crl.clone().unwrap_or_default();
    if certificate::share_an_issuer(&revoked) {
        return Err(TlsError::RevokedTwice(path()));
    }
    let unusable = |source| TlsError::Revoked {
        path: path(),
        source,
    };
    let (_, without_lists) = verifiers(authorities.clone(), Vec::new()).map_err(unusable)?;
    let (servers, clients) = verifiers(authorities, revoked).map_err(unusable)?;
    // Verify this node's own certificate as the other nodes will, if they have the same files.
    let refusal = |verifier: &dyn ClientCertVerifier| {
        let (first, rest) = own.chain.split_first()?;
        verifier
            .verify_client_cert(first, rest, UnixTime::now())
            .err()
    };
    let refusal_without_lists = refusal(&*without_lists);
    // If the lists make a valid certificate fail without revoking it, a list is wrong: it names the
    // certificate's CA, but that CA has not signed it.
    if refusal_without_lists.is_none()
        && refusal(&*clients).is_some_and(|reason| reason != CertificateError::Revoked.into())
    {
        return Err(TlsError::RevokedByOther(path()));
    }
    if let Some(signature) = refusal_without_lists
        .as_ref()
        .and_then(certificate::unsupported_signature)
    {
        let path = files.certificate.display();
        own.warnings.push(format!(
            "the other nodes refuse the certificate in {path}: it has {signature}"
        ));
    }
    // Warn now if no trusted CA has signed this node's certificate. Existing connections
    // stay open, so the operator would otherwise notice only when a node restarts.
    if let Some(rustls::Error::InvalidCertificate(
        CertificateError::UnknownIssuer | CertificateError::BadSignature,
    )) = refusal_without_lists
    {
        own.warnings.push(format!(
            "no authority in {} has signed {}: nodes with the same cluster.tls_ca refuse every new \
             connection of this node",
            files.ca.display(),
            files.certificate.display()
        ));
    }
    Ok((own, (servers, clients)))
}

/// Derives the certificates from the secrets. Like a secret, they do not expire.
fn from_secret(
    id: u64,
    secret: &Secret,
    second: Option<&Secret>,
) -> Result<(OwnCertificate, Verifiers), TlsError> {
    let mut authorities = RootCertStore::empty();
    let own = certificate_from_secret::make(&name_of(id), id, secret, second, &mut authorities);
    let own = own.map_err(derivation_error)?;
    let verifiers = verifiers(authorities, Vec::new()).map_err(derivation_error)?;
    Ok((own, verifiers))
}

/// Wraps an error from deriving the certificates. This cannot happen with a secret that the
/// configuration accepts.
fn derivation_error(error: impl std::fmt::Display) -> TlsError {
    TlsError::Derived(rustls::Error::General(error.to_string()))
}

/// Two verifiers of certificates: one for peers that listen, one for peers that connect.
type Verifiers = (Arc<WebPkiServerVerifier>, Arc<dyn ClientCertVerifier>);

/// Builds both verifiers. A revocation list covers one CA. A CA without a list has
/// no revoked certificates.
fn verifiers(
    authorities: RootCertStore,
    revoked: Vec<CertificateRevocationListDer<'static>>,
) -> Result<Verifiers, VerifierBuilderError> {
    let (roots, provider) = (Arc::new(authorities), certificate::crypto_provider());
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
        .with_crls(revoked.clone())
        .allow_unknown_revocation_status()
        .build()?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider)
        .with_crls(revoked)
        .allow_unknown_revocation_status()
        .build()?;
    Ok((servers, clients))
}

fn configure(own: OwnCertificate, verifiers: Verifiers) -> Result<Current, rustls::Error> {
    let (servers, clients) = verifiers;
    let provider = certificate::crypto_provider();
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(clients.clone())
        .with_single_cert(own.chain.clone(), own.key.clone_key())?;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(servers)
        .with_client_auth_cert(own.chain, own.key)?;
    client.resumption = Resumption::disabled();
    // SNI would send the server's name unencrypted.
    client.enable_sni = false;
    Ok(Current {
        acceptor: Arc::new(server).into(),
        connector: Arc::new(client).into(),
        verifier: clients,
    })
}
