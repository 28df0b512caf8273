//! The CA of a cluster file, and the certificates that it signs for the members' APIs.
//!
//! The keys are ECDSA, since browsers accept no Ed25519.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use time::{Duration, OffsetDateTime};

use crate::config::cluster_file::ApiAuthority;

/// Every application would need the new one, so it outlasts the cluster.
const CA_LIFETIME: Duration = Duration::days(100 * 365);
/// Apple's systems refuse a certificate that is valid for more than 825 days.
const LIFETIME: Duration = Duration::days(2 * 365);
/// The clock of a client may be behind.
const BACKDATED_BY: Duration = Duration::days(1);

/// A member's certificate with its CA, and its private key, as PEM.
pub(in crate::ctl::machine) struct IssuedCertificate {
    pub(in crate::ctl::machine) chain: String,
    pub(in crate::ctl::machine) key: String,
}

pub(in crate::ctl::machine) fn new_authority() -> Result<ApiAuthority, rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = authority_params(&key).self_signed(&key)?;
    Ok(ApiAuthority {
        certificate: certificate.der().to_vec(),
        key: key.serialize_der(),
    })
}

/// The name of the CA follows from its key. So it signs without parsing its certificate, and a client
/// can tell the CAs of two clusters apart.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mark: String = key
        .public_key_raw()
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let mut params = valid_for(CA_LIFETIME, &format!("Aspen CA {mark}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn valid_for(lifetime: Duration, name: &str) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.not_before = now - BACKDATED_BY;
    params.not_after = now + lifetime;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// The key of the CA. Fails if it is damaged, or belongs to another certificate.
pub(in crate::ctl::machine) fn key_of(ca: &ApiAuthority) -> Result<KeyPair, rcgen::Error> {
    let der = PrivatePkcs8KeyDer::from(ca.key.as_slice());
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256)?;
    let public = key.public_key_raw();
    let is_whole = rustls::RootCertStore::empty()
        .add(ca.certificate.as_slice().into())
        .is_ok();
    if !is_whole
        || !ca
            .certificate
            .windows(public.len())
            .any(|part| part == public)
    {
        return Err(rcgen::Error::CouldNotParseCertificate);
    }
    Ok(key)
}

/// `names` are host names and IP addresses.
pub(in crate::ctl::machine) fn issue(
    ca: &ApiAuthority,
    names: Vec<String>,
) -> Result<IssuedCertificate, rcgen::Error> {
    let ca_key = key_of(ca)?;
    let issuer = Issuer::new(authority_params(&ca_key), ca_key);
    let mut params = valid_for(LIFETIME, "Aspen member");
    params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(IssuedCertificate {
        chain: pem("CERTIFICATE", certificate.der()) + &authority_pem(ca),
        key: pem("PRIVATE KEY", &key.serialize_der()),
    })
}

pub(in crate::ctl::machine) fn authority_pem(ca: &ApiAuthority) -> String {
    pem("CERTIFICATE", &ca.certificate)
}

fn pem(label: &str, der: &[u8]) -> String {
    // 48 bytes are the 64 characters of a line.
    let lines: Vec<_> = der.chunks(48).map(|bytes| BASE64.encode(bytes)).collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}
