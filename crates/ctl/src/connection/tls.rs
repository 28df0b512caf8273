//! TLS for `aspenctl`, and which certificates it trusts.
//!
//! If the user names no endpoint, `aspenctl` reads the address and the certificate of the local
//! node from that node's configuration. The node must present exactly that certificate. It is
//! accepted even if it has expired, so that the node can still be operated; `status` reports that.
//! Its host names are not checked, because they seldom include `127.0.0.1`. Every other node needs
//! that same certificate, or one that has the node's host name and that a trusted certificate
//! authority (CA) has signed. The CAs in the local node's chain are trusted too.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use aspen_client::internal::tls::{Trust, to_ureq_error};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
};
use time::OffsetDateTime;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;

use crate::error::CtlError;
use crate::output;
use aspen_base::input::encoding;
use aspen_base::input::standard_stream::or_standard_input;
use aspen_base::model::rfc3339;
use aspen_base::net::certificate;

/// Which certificates `aspenctl` accepts.
#[derive(Clone, Debug)]
pub(crate) struct ClientTls {
    remote: Arc<RemoteTrust>,
    local: Option<LocalCertificate>,
}

/// What all nodes but the local one are checked against.
#[derive(Debug)]
struct RemoteTrust {
    roots: RootCertStore,
    trusts_system: bool,
    own_certificate: Option<CertificateDer<'static>>,
    /// Made at the first use: the system's CAs are hundreds of files, and most commands need none.
    config: OnceLock<Result<Arc<ClientConfig>, rustls::Error>>,
}

/// The address of the node on this machine, and the certificate that this node must present.
#[derive(Clone, Debug)]
pub(crate) struct LocalCertificate {
    /// Host and port, as in the node's URL.
    pub(crate) address: String,
    /// The file of the certificate.
    pub(crate) certificate: PathBuf,
}

impl ClientTls {
    /// Trusts the CAs in the PEM file `authorities`, or the system's CAs if it is `None`. Malformed
    /// certificates are skipped. `own_authority` is that of a cluster file.
    pub(crate) fn new(
        authorities: Option<&Path>,
        local: Option<LocalCertificate>,
        own_authority: Option<CertificateDer<'static>>,
    ) -> Result<Self, CtlError> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = authorities {
            read_authorities(path, &mut roots)?;
        }
        // If the file cannot be read, the connection to the local node says so.
        let chain = local.as_ref().and_then(|local| local.chain().ok());
        let mut chain = chain.unwrap_or_default().into_iter();
        let own_certificate = chain.next();
        roots.add_parsable_certificates(chain.chain(own_authority));
        let remote = Arc::new(RemoteTrust {
            roots,
            trusts_system: authorities.is_none(),
            own_certificate,
            config: OnceLock::new(),
        });
        Ok(Self { remote, local })
    }

    /// The certificate that `host` presents on `socket`, if it is trusted.
    pub(crate) fn certificate_of(
        &self,
        host: &str,
        mut socket: TcpStream,
    ) -> Option<CertificateDer<'static>> {
        let name = ServerName::try_from(host.to_owned()).ok()?;
        let mut connection = ClientConnection::new(self.config_for(host).ok()?, name).ok()?;
        connection.complete_io(&mut socket).ok()?;
        connection.peer_certificates()?.first().cloned()
    }
}

impl Trust for ClientTls {
    fn config_for(&self, address: &str) -> Result<Arc<ClientConfig>, ureq::Error> {
        let Some(local) = self.local.as_ref().filter(|local| local.address == address) else {
            let config = self.remote.config.get_or_init(|| self.remote.make_config());
            return config.clone().map_err(to_ureq_error);
        };
        // Read the certificate each time: it may be renewed while a command runs.
        let mut chain = local
            .chain()
            .map_err(|error| ureq::Error::Other(error.into()))?;
        let verifier = PinnedCertificate {
            certificate: Some(chain.swap_remove(0)),
            algorithms: certificate::crypto_provider().signature_verification_algorithms,
            otherwise: None,
            mismatch: Some(CertificateError::ApplicationVerificationFailure),
        };
        verifier.into_config().map_err(to_ureq_error)
    }
}

/// For a request that carries no secret, and whose response decides nothing about data.
#[derive(Debug)]
pub(super) struct AnyCertificate;

impl Trust for AnyCertificate {
    fn config_for(&self, _address: &str) -> Result<Arc<ClientConfig>, ureq::Error> {
        let verifier = PinnedCertificate {
            certificate: None,
            algorithms: certificate::crypto_provider().signature_verification_algorithms,
            otherwise: None,
            mismatch: None,
        };
        verifier.into_config().map_err(to_ureq_error)
    }
}

impl RemoteTrust {
    fn make_config(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let mut roots = self.roots.clone();
        if self.trusts_system {
            // Unreadable certificates are skipped: a connection that needs one fails with an error.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let provider = certificate::crypto_provider();
        let verifier = PinnedCertificate {
            certificate: self.own_certificate.clone(),
            algorithms: provider.signature_verification_algorithms,
            // It cannot be built without a CA.
            otherwise: WebPkiServerVerifier::builder_with_provider(roots.into(), provider)
                .build()
                .ok(),
            mismatch: Some(CertificateError::UnknownIssuer),
        };
        verifier.into_config()
    }
}

impl LocalCertificate {
    /// Never empty.
    fn chain(&self) -> Result<Vec<CertificateDer<'static>>, certificate::TlsError> {
        certificate::read_chain(&self.certificate, "http.tls_certificate")
    }

    /// Says so if the certificate has expired or is not valid yet, and what to do.
    pub(super) fn validity_problem(&self) -> Option<String> {
        let certificate = Certificate::from_der(self.chain().ok()?.first()?).ok()?;
        let validity = certificate.tbs_certificate().validity();
        let not_before = UnixTime::since_unix_epoch(validity.not_before.to_unix_duration());
        let not_after = UnixTime::since_unix_epoch(validity.not_after.to_unix_duration());
        let now = UnixTime::now();
        if now > not_after {
            Some(explain_validity(EXPIRED, not_after, now))
        } else if now < not_before {
            Some(explain_validity(NOT_VALID_YET, not_before, now))
        } else {
            None
        }
    }
}

/// How much of a file of authorities is read; the rest is ignored. This is many times the size of a
/// machine's trust store.
const MAX_CA_FILE_BYTES: u64 = 16 << 20;

#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
fn read_authorities(path: &Path, roots: &mut RootCertStore) -> Result<(), CtlError> {
    let failed = CtlError::file("read the authorities in", path);
    let mut bytes = Vec::new();
    let file = File::open(or_standard_input(path)).map_err(failed)?;
    let read = file.take(MAX_CA_FILE_BYTES).read_to_end(&mut bytes);
    read.map_err(failed)?;
    let pem = encoding::pem(&bytes);
    let added = CertificateDer::pem_slice_iter(&pem).map(|der| roots.add(der.ok()?).ok());
    let corrupt = added.filter(Option::is_none).count();
    // Windows exports a certificate as DER, unless told otherwise.
    if roots.is_empty() && roots.add(bytes.into()).is_err() {
        return Err(failed(io::Error::other(match corrupt {
            0 => "there is no certificate in it",
            _ => "its certificate is corrupt or cut short; copy the file again",
        })));
    }
    if corrupt > 0 {
        let path = path.display();
        output::stderr_line(&format!(
            "aspenctl: {corrupt} of the certificates in {path} are corrupt, and are not used"
        ));
    }
    Ok(())
}

/// Accepts one certificate as it is. As always, the server must prove that it has the private key.
#[derive(Debug)]
struct PinnedCertificate {
    certificate: Option<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Judges any other certificate. Without it, that is refused with `mismatch`, if there is one.
    otherwise: Option<Arc<WebPkiServerVerifier>>,
    mismatch: Option<CertificateError>,
}

impl PinnedCertificate {
    fn into_config(self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(certificate::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions()?.dangerous();
        let builder = builder.with_custom_certificate_verifier(Arc::new(self));
        Ok(Arc::new(builder.with_no_client_auth()))
    }
}

impl ServerCertVerifier for PinnedCertificate {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self
            .certificate
            .as_ref()
            .is_some_and(|own| own == presented)
        {
            return Ok(ServerCertVerified::assertion());
        }
        match (&self.otherwise, &self.mismatch) {
            (Some(other), _) => {
                other.verify_server_cert(presented, intermediates, name, ocsp_response, now)
            }
            (None, Some(mismatch)) => Err(mismatch.clone().into()),
            (None, None) => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

const EXPIRED: &str = "has a certificate that expired at";
const NOT_VALID_YET: &str = "has a certificate that is not valid before";

/// Whether `error` is about an expired or not yet valid certificate.
pub(super) fn is_validity_problem(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }
        )
    )
}

fn explain_validity(problem: &str, limit: UnixTime, now: UnixTime) -> String {
    let [limit, now] = [limit, now].map(|time| {
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        OffsetDateTime::from_unix_timestamp(seconds).map_or_else(|_| seconds.to_string(), rfc3339)
    });
    format!(
        "{problem} {limit}, and this machine's clock says {now}. If the clock is right, renew the \
         certificate: run aspenctl renew on that member if Aspen generated it; otherwise install a \
         new one there and run systemctl reload aspen-node"
    )
}

/// Explains a failed connection to a node, and what to do.
pub(super) fn explain_error(error: &rustls::Error) -> String {
    if let Some(signature) = certificate::unsupported_signature(error) {
        return format!("has a certificate with {signature}");
    }
    match error {
        rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
            "presents a certificate that differs from http.tls_certificate on this machine; if that \
             file is newer, run systemctl reload aspen-node, or send the node SIGHUP. If the node \
             refuses the file, aspen-node --check-config says why"
                .to_owned()
        }
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => {
            explain_validity(EXPIRED, *not_after, *time)
        }
        rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
            time,
            not_before,
        }) => explain_validity(NOT_VALID_YET, *not_before, *time),
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) => {
            "presents a CA certificate as its own; give the node a certificate with \
             basicConstraints = CA:false"
                .to_owned()
        }
        rustls::Error::InvalidCertificate(reason) => format!(
            "has a certificate that is not accepted ({reason}); --cacert names the authority to trust, \
             and the URL's host must match the certificate"
        ),
        rustls::Error::InvalidMessage(_) => "does not use TLS; start its URL with http://".to_owned(),
        error => format!("cannot be reached by TLS: {error}"),
    }
}
