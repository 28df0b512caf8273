//! The certificate that a node makes for itself from `cluster.secret`.
//!
//! Every node derives the same CA from the secret, and signs its own certificate
//! with it. So a certificate proves that its node knows the secret.

use ::ring::hkdf;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::RootCertStore;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use aspen_base::config::values::Secret;
use aspen_base::net::certificate::OwnCertificate;

/// The purpose of the key that is derived from the secret (RFC 5869, `info`).
const AUTHORITY_OF_SECRET: &[u8] = b"aspen: authority for the certificates of nodes";
/// An Ed25519 private key in PKCS #8 is this prefix, followed by the key's 32 bytes (RFC 8410, 7).
const ED25519_KEY_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Makes a certificate with `name` for node `id`, signed by the CA of `secret`. Adds the
/// CAs of `secret` and `second` to the trusted `authorities`. `second` is the other secret
/// during a rotation.
pub(super) fn make(
    name: &str,
    id: u64,
    secret: &Secret,
    second: Option<&Secret>,
    authorities: &mut RootCertStore,
) -> Result<OwnCertificate, rcgen::Error> {
    let issuer = authority(secret, authorities)?;
    if let Some(second) = second {
        authority(second, authorities)?;
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.serial_number = Some(id.into());
    // The certificate must also be valid on a machine without a clock, whose time starts in 1970.
    params.not_before = date_time_ymd(1970, 1, 1);
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(OwnCertificate {
        chain: vec![certificate.into()],
        key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        expiry: 0,
        warnings: Vec::new(),
    })
}

/// The CA that every node derives from a secret; it is added to `authorities`.
fn authority(
    secret: &Secret,
    authorities: &mut RootCertStore,
) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
    let mut pkcs8 = [0; ED25519_KEY_PREFIX.len() + 32];
    let (head, seed) = pkcs8.split_at_mut(ED25519_KEY_PREFIX.len());
    head.copy_from_slice(&ED25519_KEY_PREFIX);
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(secret.reveal().as_bytes());
    let expanded = extracted.expand(&[AUTHORITY_OF_SECRET], hkdf::HKDF_SHA256);
    let filled = expanded.and_then(|key| key.fill(seed));
    filled.map_err(|_| rcgen::Error::RingUnspecified)?;
    let pkcs8 = PrivatePkcs8KeyDer::from(&pkcs8[..]);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &rcgen::PKCS_ED25519)?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    // CAs are looked up by name, so each secret's CA gets a different name.
    let name = hex::encode(key.public_key_raw());
    params.distinguished_name.push(DnType::CommonName, name);
    let own = params.self_signed(&key)?;
    let added = authorities.add(own.into());
    added.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
    Ok(Issuer::new(params, key))
}
