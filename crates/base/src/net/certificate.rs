//! Reads certificates and keys for TLS from PEM files. Both listeners use this module; each builds
//! its own TLS configuration from the result, and from `crypto_provider`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::CertificateError;
use rustls::client::VerifierBuilderError;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use x509_cert::der::oid::db::rfc5912::SECP_521_R_1;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage};

use crate::fs::{durable, shell_quote};
use crate::input::encoding;
use crate::os::exit::Exit;

/// How long before a certificate expires the warnings begin. ACME clients renew 30 days before
/// expiry, so the warnings appear only if the automatic renewal has failed.
pub const EXPIRY_WARNING_TIME: Duration = Duration::from_hours(14 * 24);

/// The maximum size of a file in bytes. Revocation lists can be long.
const MAX_BYTES: u64 = 64 << 20;

/// The keys that [`crypto_provider`] can sign and verify with.
const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// The cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum algorithms; aws-lc-rs has them, but is a much larger C library"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read the {what} {}; correct {setting}, or let the node's user read it", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
        /// The setting that names the file.
        setting: &'static str,
        /// The reason.
        source: io::Error,
    },
    /// A file is not valid PEM, or holds no item of the expected type.
    #[error("{} holds no {what} as PEM; correct {setting}, or put a {what} there", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
        /// The setting that names the file.
        setting: &'static str,
        /// The reason; `None` if the file merely has no item of that type.
        source: Option<pem::Error>,
    },
    /// The private key needs a passphrase.
    #[error(
        "the private key in {} is encrypted, and the node cannot ask for a passphrase; decrypt it with \
         `openssl pkey -in {} -out NEW.key`, and let only the node's user read the new file",
        .0.display(),
        shell_quote::path(.0)
    )]
    EncryptedKey(PathBuf),
    /// The private key is on the curve P-521.
    #[error(
        "the private key in {} is an ECDSA P-521 key, which Aspen does not support; get a certificate for \
         a new key: {SUPPORTED_KEYS}",
        .0.display()
    )]
    P521Key(PathBuf),
    /// The private key cannot be loaded for another reason.
    #[error(
        "the private key in {} is corrupt, or of a type or size that Aspen does not support; it must be \
         {SUPPORTED_KEYS}",
        .0.display()
    )]
    UnsupportedKey(PathBuf),
    /// A chain begins with a CA.
    #[error(
        "the certificate chain in {} is in reverse order; put the node's own certificate first, and then \
         those of the CAs",
        .0.display()
    )]
    ReversedChain(PathBuf),
    /// The certificate cannot be used with the key.
    #[error(
        "the certificate in {} cannot be used with the key in {}; use the private key that belongs \
         to the first certificate in that file",
        certificate.display(),
        key.display()
    )]
    Unusable {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// The reason.
        source: rustls::Error,
    },
    /// A certificate that cannot serve as a certificate authority.
    #[error("a certificate in {} cannot be used as a certificate authority; put the cluster's CA certificates there", path.display())]
    Authority {
        /// The authorities' file.
        path: PathBuf,
        /// The reason.
        source: rustls::Error,
    },
    /// The certificate for TLS between nodes does not name this node, or is not for both servers
    /// and clients.
    #[error(
        "the certificate in {} is not this node's: it has to name {name} (subjectAltName = \
         DNS:{name}), and to be for both ends of a connection (extendedKeyUsage = serverAuth, \
         clientAuth); docs/operate/security.md has the commands that make one",
        path.display()
    )]
    NotThisNode {
        /// The certificate's file.
        path: PathBuf,
        /// The DNS name that the certificate must contain.
        name: String,
    },
    /// One authority has two revocation lists. Only the first would count.
    #[error("{} holds two lists of revoked certificates of one authority; keep only the newest", .0.display())]
    RevokedTwice(PathBuf),
    /// A revocation list names this node's authority, but another key signed it. With this list,
    /// every certificate of that authority would be refused.
    #[error(
        "a list of revoked certificates in {} has the name of this node's authority, but is not signed \
         by it; give each authority a name of its own (-subj), or create the list again",
        .0.display()
    )]
    RevokedByOther(PathBuf),
    /// A list of revoked certificates that cannot be used.
    #[error(
        "the list of revoked certificates in {} cannot be used; create it again (openssl ca -gencrl)",
        path.display()
    )]
    Revoked {
        /// The list's file.
        path: PathBuf,
        /// The reason.
        source: VerifierBuilderError,
    },
    /// A bug: no certificate can be derived from the secret.
    #[error("no certificate can be derived from cluster.secret")]
    Derived(#[source] rustls::Error),
}

impl TlsError {
    /// The exit code: [`Exit::Config`], unless a file exists but cannot be read.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Read { source, .. } if source.kind() != io::ErrorKind::NotFound => {
                Exit::of_io(source)
            }
            _ => Exit::Config,
        }
    }
}

/// The settings that name the certificate's file and the private key's file, for error messages.
#[derive(Clone, Copy)]
pub struct SettingNames {
    pub certificate: &'static str,
    pub key: &'static str,
}

/// The certificate that a node presents, with its private key.
pub struct OwnCertificate {
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// When the certificate expires, in seconds since 1970; 0 if unknown.
    pub expiry: u64,
    /// Problems that do not keep the node from using the certificate, one sentence each.
    pub warnings: Vec<String>,
}

/// What a file should hold, and the setting that names the file.
type ConfiguredFile = (&'static str, &'static str);

/// Reads a certificate (with its chain) and its key, and checks that they can be used together.
pub fn read_own(
    certificate: &Path,
    key: &Path,
    settings: SettingNames,
    now: SystemTime,
) -> Result<OwnCertificate, TlsError> {
    let chain = read_chain(certificate, settings.certificate)?;
    let (mut expiry, mut warnings) = (0, Vec::new());
    // This parser is stricter than rustls, and is used only for the expiry and the warnings. So a
    // certificate that it rejects is not an error here.
    if let Some(Ok(own)) = chain.first().map(|der| Certificate::from_der(der)) {
        let validity = own.tbs_certificate().validity();
        expiry = validity.not_after.to_unix_duration().as_secs();
        warnings.extend(validity_warning(certificate, &own, now));
        warnings.extend(authority_warning(certificate, &own));
    }
    let issuers = chain
        .iter()
        .skip(1)
        .flat_map(|der| Certificate::from_der(der));
    warnings.extend(issuers.filter_map(|issuer| early_issuer_warning(certificate, &issuer, now)));
    let private = read_key(key, settings.key)?;
    let signer = crypto_provider()
        .key_provider
        .load_private_key(private.clone_key());
    let signer = signer.map_err(|_| unsupported_key(key, &private))?;
    let matches = CertifiedKey::new(chain.clone(), signer).keys_match();
    matches.map_err(|source| TlsError::Unusable {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        source,
    })?;
    warnings.extend(permission_warning(key));
    Ok(OwnCertificate {
        chain,
        key: private,
        expiry,
        warnings,
    })
}

/// Reads a node's certificate, followed by those of its CAs. The result is never empty.
pub fn read_chain(
    path: &Path,
    setting: &'static str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Vec<CertificateDer<'static>> = read_all(path, ("certificate", setting))?;
    let mut parsed = chain.iter().map(|der| Certificate::from_der(der).ok());
    if let Some(Some(first)) = parsed.next() {
        let name = first.tbs_certificate().subject();
        let is_issued_by_first = |other: Certificate| {
            let other = other.tbs_certificate();
            other.issuer() == name && other.subject() != name
        };
        if is_authority(&first) && parsed.flatten().any(is_issued_by_first) {
            return Err(TlsError::ReversedChain(path.to_owned()));
        }
    }
    Ok(chain)
}

fn read_key(path: &Path, setting: &'static str) -> Result<PrivateKeyDer<'static>, TlsError> {
    let wanted = ("private key", setting);
    let pem = read_file(path, wanted)?;
    PrivateKeyDer::from_pem_slice(&pem).map_err(|source| {
        // The marks of PKCS #8, and of OpenSSL's traditional format.
        let marks = [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----",
            "Proc-Type: 4,ENCRYPTED",
        ];
        if marks.iter().any(|mark| contains(&pem, mark.as_bytes())) {
            TlsError::EncryptedKey(path.to_owned())
        } else {
            pem_error(path, wanted, source)
        }
    })
}

/// rustls does not say why it refuses a key. Both formats of an ECDSA key hold the ID of its curve.
fn unsupported_key(path: &Path, key: &PrivateKeyDer<'_>) -> TlsError {
    if contains(key.secret_der(), SECP_521_R_1.as_bytes()) {
        TlsError::P521Key(path.to_owned())
    } else {
        TlsError::UnsupportedKey(path.to_owned())
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|found| found == part)
}

/// Describes `error` if it means that the key of a certificate's CA is not supported.
pub fn unsupported_signature(error: &rustls::Error) -> Option<String> {
    let is_unsupported = matches!(
        error,
        rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        )
    );
    is_unsupported.then(|| {
        format!(
            "a signature that Aspen cannot verify, such as one by an ECDSA P-521 key or with SHA-1. The \
             key of each CA must be {SUPPORTED_KEYS}"
        )
    })
}

/// Whether a certificate says that it is for servers and for clients.
pub fn allows_server_and_client_auth(der: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = Certificate::from_der(der) else {
        return false;
    };
    let Ok(Some((_, usages))) = parsed.tbs_certificate().get_extension::<ExtendedKeyUsage>() else {
        return false;
    };
    usages.0.contains(&ID_KP_SERVER_AUTH) && usages.0.contains(&ID_KP_CLIENT_AUTH)
}

/// Whether two of these lists name the same authority. Lists that cannot be parsed are ignored.
pub fn share_an_issuer(lists: &[CertificateRevocationListDer<'_>]) -> bool {
    let parse = |list| <x509_cert::crl::CertificateList>::from_der(list).ok();
    let mut lists = lists.iter().filter_map(|list| parse(list));
    let mut issuers = std::collections::BTreeSet::new();
    !lists.all(|list| issuers.insert(list.tbs_cert_list.issuer.to_string()))
}

/// Reads certificates or revocation lists. The file must hold at least one.
pub fn read_all<T: PemObject>(path: &Path, wanted: ConfiguredFile) -> Result<Vec<T>, TlsError> {
    let pem = read_file(path, wanted)?;
    let read = T::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    let read = read.map_err(|source| pem_error(path, wanted, source))?;
    if read.is_empty() {
        Err(pem_error(path, wanted, pem::Error::NoItemsFound))
    } else {
        Ok(read)
    }
}

fn read_file(path: &Path, (what, setting): ConfiguredFile) -> Result<Vec<u8>, TlsError> {
    let read = durable::read_regular_following_links(path, MAX_BYTES + 1).and_then(|bytes| {
        // A truncated revocation list could lack a revoked certificate.
        if bytes.len() as u64 > MAX_BYTES {
            Err(io::Error::other(format!(
                "it has more than {MAX_BYTES} bytes"
            )))
        } else {
            Ok(encoding::pem(&bytes))
        }
    });
    read.map_err(|source| TlsError::Read {
        path: path.to_owned(),
        what,
        setting,
        source,
    })
}

fn pem_error(path: &Path, (what, setting): ConfiguredFile, source: pem::Error) -> TlsError {
    TlsError::Pem {
        path: path.to_owned(),
        what,
        setting,
        source: Some(source).filter(|source| !matches!(source, pem::Error::NoItemsFound)),
    }
}

/// A warning if the certificate in use has expired or expires soon. `expiry` is in seconds since
/// 1970.
pub fn expiry_warning(path: &Path, expiry: u64, now: SystemTime) -> Option<String> {
    let expiry = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(expiry))?;
    let left = expiry.duration_since(now).unwrap_or_default();
    let path = path.display();
    match left.as_secs() / (24 * 60 * 60) {
        _ if left >= EXPIRY_WARNING_TIME => None,
        0 if left.is_zero() => Some(format!(
            "The certificate in use has expired: clients refuse it; put a newer one into {path} \
             and reload the node"
        )),
        days => Some(format!(
            "The certificate in use expires in {days} days; put a newer one into {path} and reload \
             the node"
        )),
    }
}

fn is_authority(certificate: &Certificate) -> bool {
    let extension = certificate
        .tbs_certificate()
        .get_extension::<BasicConstraints>();
    matches!(extension, Ok(Some((_, constraints))) if constraints.ca)
}

/// A warning if the certificate may sign others, like those that `openssl req -x509` makes.
fn authority_warning(path: &Path, own: &Certificate) -> Option<String> {
    is_authority(own).then(|| {
        let path = path.display();
        format!(
            "The certificate in {path} is that of an authority: many clients refuse it; make one \
             with basicConstraints = CA:false"
        )
    })
}

/// A warning if a CA in the chain is not valid yet. Not all clients check the dates of a CA that they trust.
fn early_issuer_warning(path: &Path, issuer: &Certificate, now: SystemTime) -> Option<String> {
    let from = issuer.tbs_certificate().validity().not_before;
    (now < from.to_system_time()).then(|| {
        format!(
            "A CA in the chain in {} is not valid before {from}: many clients refuse the certificate; \
             check the clock here, and on the machine that has made the CA",
            path.display()
        )
    })
}

/// A warning if the certificate has expired, expires soon or is not valid yet. The node still uses
/// an invalid certificate, although clients refuse it.
fn validity_warning(path: &Path, own: &Certificate, now: SystemTime) -> Option<String> {
    let path = path.display();
    let validity = own.tbs_certificate().validity();
    let from = validity.not_before.to_system_time();
    let to = validity.not_after.to_system_time();
    if now > to {
        Some(format!(
            "The certificate in {path} has expired at {}: clients refuse it; put a newer one there \
             and reload the node",
            validity.not_after
        ))
    } else if now < from {
        Some(format!(
            "The certificate in {path} is not valid before {}: clients refuse it; check this \
             machine's clock",
            validity.not_before
        ))
    } else if to
        .duration_since(now)
        .is_ok_and(|left| left < EXPIRY_WARNING_TIME)
    {
        Some(format!(
            "The certificate in {path} expires at {}; put a newer one there and reload the node",
            validity.not_after
        ))
    } else {
        None
    }
}

/// A warning if the mode of the key's file lets "others" read or write it.
#[allow(clippy::disallowed_methods)] // must follow symbolic links, as reading the key does
fn permission_warning(path: &Path) -> Option<String> {
    use nix::unistd::{Gid, getegid, geteuid, getgroups};
    use std::os::unix::fs::MetadataExt as _;
    let file = std::fs::metadata(path).ok()?;
    let mode = file.mode();
    let access = if mode & 0o004 != 0 {
        "read"
    } else if mode & 0o002 != 0 {
        "changed"
    } else {
        return None;
    };
    let (shown, quoted) = (path.display(), shell_quote::path(path));
    let (user, group) = (geteuid(), getegid());
    let owning_group = Gid::from_raw(file.gid());
    let keeps_access = user.is_root()
        || user.as_raw() == file.uid()
        || group == owning_group
        || getgroups().is_ok_and(|groups| groups.contains(&owning_group));
    // Otherwise the node reads the key as one of the "others", and the new mode would lock it out.
    let first = if keeps_access {
        String::new()
    } else {
        format!("chgrp {group} {quoted} && ")
    };
    Some(format!(
        "The private key in {shown} can be {access} by every user of this machine; \
         {first}chmod 640 {quoted}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_begin_two_weeks_before_the_certificate_in_use_expires() {
        let path = Path::new("/etc/aspen/tls.crt");
        let expiry = 1_800_000_000;
        let before = |days: u64| {
            let now = Duration::from_secs(expiry - days * 24 * 60 * 60);
            expiry_warning(path, expiry, SystemTime::UNIX_EPOCH + now)
        };
        assert_eq!(before(14), None);
        let message = before(13).unwrap_or_default();
        assert!(message.contains("expires in 13 days"), "{message}");
        assert!(message.contains("/etc/aspen/tls.crt"), "{message}");
        let message = before(0).unwrap_or_default();
        assert!(message.contains("has expired"), "{message}");
    }
}
