//! The CA of a cluster file, and the certificates that it signs for the members' APIs.
//!
//! The keys are ECDSA, since browsers accept no Ed25519.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use time::{Duration, OffsetDateTime};
use x509_cert::Certificate;
use x509_cert::der::{DateTime, Decode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::history::{Subject, fingerprint};
use super::{host_addresses, resolve};
use crate::host::read_text;
use crate::host::refusal::Refusal;
use aspen_base::config::cluster_file::ApiAuthority;

/// Every application would need the new one, so it outlasts the cluster.
const CA_LIFETIME: Duration = Duration::days(100 * 365);
/// Apple's systems refuse a certificate that is valid for more than 825 days.
const LIFETIME: Duration = Duration::days(2 * 365);
/// The clock of a client may be behind.
const BACKDATED_BY: Duration = Duration::days(1);
/// The subject of every generated certificate, and how the name of its CA begins.
const MEMBER_NAME: &str = "Aspen member";
const CA_NAME: &str = "Aspen CA";

/// A serial number has so many random bytes, and then as many of [`mark_of`].
const SERIAL_PART_BYTES: usize = 8;

/// A certificate that `aspenctl` has made.
pub(in crate::host) struct GeneratedCertificate {
    pub(crate) names: BTreeSet<String>,
    pub(crate) not_before: SystemTime,
    pub(crate) not_after: SystemTime,
    serial_number: Vec<u8>,
    public_key: Vec<u8>,
}

/// A certificate does not show which of its names are a cluster file's. So its serial number has this
/// fingerprint of them.
fn mark_of(extra_names: &[String]) -> [u8; SERIAL_PART_BYTES] {
    let hex = fingerprint(Subject::Names, &extra_names.join(", "));
    u64::from_str_radix(&hex, 16)
        .unwrap_or_default()
        .to_be_bytes()
}

impl GeneratedCertificate {
    /// Whether it was issued from a file with these `extra_names`, to the member at `hosts`.
    pub(crate) fn is_issued_with(&self, extra_names: &[String], hosts: [&str; 2]) -> bool {
        if self.serial_number.len() == 2 * SERIAL_PART_BYTES {
            return self.serial_number.ends_with(&mark_of(extra_names));
        }
        // Release 0.6.0 leaves no mark. Any IP address may be one of the member's own.
        let expected = names_for(hosts, extra_names);
        extra_names.iter().all(|name| self.names.contains(name))
            && self
                .names
                .difference(&expected)
                .all(|name| name.parse::<IpAddr>().is_ok())
    }

    /// Whether a third of its lifetime is left at most, or a wrong clock has dated it ahead.
    pub(crate) fn is_due(&self, now: SystemTime) -> bool {
        now < self.not_before || now + LIFETIME / 3 > self.not_after
    }
}

/// What a certificate's file holds.
pub(in crate::host) enum FoundCertificate {
    /// Also if the file holds no certificate.
    Missing,
    Generated(GeneratedCertificate),
    OfOperator,
}

pub(in crate::host) fn examine(path: &Path) -> FoundCertificate {
    let text = read_text(path).unwrap_or_default();
    let Ok(der) =
        CertificateDer::from_pem_slice(&aspen_base::input::encoding::pem(text.as_bytes()))
    else {
        return FoundCertificate::Missing;
    };
    examine_der(&der)
}

pub(in crate::host) fn examine_der(der: &[u8]) -> FoundCertificate {
    let Ok(parsed) = Certificate::from_der(der) else {
        return FoundCertificate::OfOperator;
    };
    let content = parsed.tbs_certificate();
    if content.subject().to_string() != format!("CN={MEMBER_NAME}")
        || !content
            .issuer()
            .to_string()
            .starts_with(&format!("CN={CA_NAME} "))
    {
        return FoundCertificate::OfOperator;
    }
    let listed = content.get_extension::<SubjectAltName>().ok().flatten();
    let names = listed
        .into_iter()
        .flat_map(|(_, names)| names.0)
        .filter_map(|name| match name {
            GeneralName::DnsName(name) => Some(name.to_string()),
            GeneralName::IpAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
                ip.ok().map(|ip| ip.to_string())
            }
            _ => None,
        });
    FoundCertificate::Generated(GeneratedCertificate {
        names: names.collect(),
        not_before: content.validity().not_before.to_system_time(),
        not_after: content.validity().not_after.to_system_time(),
        serial_number: content.serial_number().as_bytes().to_vec(),
        public_key: content
            .subject_public_key_info()
            .subject_public_key
            .raw_bytes()
            .to_vec(),
    })
}

/// The generated certificate in `path`, unless it is due, is from another CA, or lacks its key.
pub(in crate::host) fn usable(
    (path, key_file): &(PathBuf, PathBuf),
    ca: &ApiAuthority,
) -> Option<GeneratedCertificate> {
    let FoundCertificate::Generated(present) = examine(path) else {
        return None;
    };
    let is_usable = !present.is_due(SystemTime::now())
        && read_text(path)?.ends_with(&authority_pem(ca))
        && read_key(key_file)?.public_key_raw() == present.public_key;
    is_usable.then_some(present)
}

pub(in crate::host) fn require_valid(ca: &ApiAuthority, now: SystemTime) -> Result<(), Refusal> {
    let parsed = Certificate::from_der(&ca.certificate).map_err(|_| Refusal::ForeignAuthority)?;
    let validity = parsed.tbs_certificate().validity();
    let [from, until] = [validity.not_before, validity.not_after].map(|it| it.to_system_time());
    if (from..=until).contains(&now) {
        return Ok(());
    }
    let [from, until, now] = [from, until, now].map(|time| {
        DateTime::from_system_time(time).map_or_else(|_| format!("{time:?}"), |it| it.to_string())
    });
    Err(Refusal::AuthorityNotValid { from, until, now })
}

/// The names by which clients may reach this machine, which the cluster knows as `hosts`.
pub(in crate::host) fn names_for<'a>(
    hosts: impl IntoIterator<Item = &'a str>,
    extra_names: &[String],
) -> BTreeSet<String> {
    let mut names = Vec::from(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    names.extend_from_slice(extra_names);
    let mut addresses = host_addresses();
    for host in hosts {
        names.push(host.to_owned());
        addresses.extend(resolve(&format!("{host}:0")));
    }
    names.extend(addresses.iter().map(ToString::to_string));
    let in_usual_form = |name: &String| match name.parse::<IpAddr>() {
        Ok(ip) => ip.to_string(),
        // No client matches a name that has the final dot.
        Err(_) => name.trim_end_matches('.').to_ascii_lowercase(),
    };
    names.iter().map(in_usual_form).collect()
}

/// A member's certificate with its CA, and its private key, as PEM.
pub(in crate::host) struct IssuedCertificate {
    pub(in crate::host) chain: String,
    pub(in crate::host) key: String,
}

pub(in crate::host) fn new_authority() -> Result<ApiAuthority, rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = authority_params(&key).self_signed(&key)?;
    Ok(ApiAuthority {
        certificate: certificate.der().to_vec(),
        key: key.serialize_der(),
    })
}

/// The name of the CA follows from its key. So it signs without parsing its certificate, and a client
/// can tell the CAs of two clusters apart.
fn authority_name(key: &KeyPair) -> String {
    let mark = hex::encode(&key.public_key_raw()[..8]);
    format!("{CA_NAME} {mark}")
}

/// Whether [`issue`] gives a certificate the name of this CA as its issuer.
pub(in crate::host) fn is_generated(ca: &ApiAuthority) -> bool {
    match (key_of(ca), Certificate::from_der(&ca.certificate)) {
        (Ok(key), Ok(parsed)) => {
            parsed.tbs_certificate().subject().to_string() == format!("CN={}", authority_name(&key))
        }
        _ => false,
    }
}

fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = valid_for(CA_LIFETIME, &authority_name(key));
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

/// The key of the CA. Fails if it is corrupt, or belongs to another certificate.
pub(in crate::host) fn key_of(ca: &ApiAuthority) -> Result<KeyPair, rcgen::Error> {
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

/// `names` are host names and IP addresses. The key in `key_file` stays if it is one of ours, so that a
/// renewal replaces a single file, which cannot fail halfway.
pub(in crate::host) fn issue(
    ca: &ApiAuthority,
    names: BTreeSet<String>,
    extra_names: &[String],
    key_file: &Path,
) -> Result<IssuedCertificate, rcgen::Error> {
    let ca_key = key_of(ca)?;
    let issuer = Issuer::new(authority_params(&ca_key), ca_key);
    let mut params = valid_for(LIFETIME, MEMBER_NAME);
    // It would follow from the key, and Firefox refuses two certificates with the same number.
    let mut random: [u8; SERIAL_PART_BYTES] = rand::random();
    // DER would drop a leading zero, and add one before a high bit.
    random[0] = 1;
    params.serial_number = Some([random, mark_of(extra_names)].concat().into());
    params.subject_alt_names = CertificateParams::new(Vec::from_iter(names))?.subject_alt_names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = match read_key(key_file) {
        Some(key) => key,
        None => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?,
    };
    let certificate = params.signed_by(&key, &issuer)?;
    Ok(IssuedCertificate {
        chain: pem("CERTIFICATE", certificate.der()) + &authority_pem(ca),
        key: pem("PRIVATE KEY", &key.serialize_der()),
    })
}

fn read_key(path: &Path) -> Option<KeyPair> {
    let der = PrivatePkcs8KeyDer::from_pem_slice(read_text(path)?.as_bytes()).ok()?;
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256).ok()
}

pub(in crate::host) fn authority_pem(ca: &ApiAuthority) -> String {
    pem("CERTIFICATE", &ca.certificate)
}

pub(in crate::host) fn pem(label: &str, der: &[u8]) -> String {
    // 48 bytes are the 64 characters of a line.
    let lines: Vec<_> = der.chunks(48).map(|bytes| BASE64.encode(bytes)).collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::disallowed_methods)]
    use super::*;

    #[test]
    fn a_certificate_shows_whether_a_file_has_the_names_that_it_was_issued_with() {
        let listed = ["10.9.9.9", "lb.example.org", "later.example.org"].map(str::to_owned);
        let hosts = ["127.0.0.2"; 2];
        let issued = issue(
            &new_authority().unwrap(),
            names_for(hosts, &listed[..2]),
            &listed[..2],
            Path::new(""),
        )
        .unwrap();
        let der = CertificateDer::from_pem_slice(issued.chain.as_bytes()).unwrap();
        let FoundCertificate::Generated(mut found) = examine_der(&der) else {
            unreachable!()
        };
        let verdicts = |found: &GeneratedCertificate| {
            [0..2, 0..1, 0..3, 1..2].map(|range| found.is_issued_with(&listed[range], hosts))
        };
        assert_eq!(verdicts(&found), [true, false, false, false]);
        found.serial_number.truncate(SERIAL_PART_BYTES);
        assert_eq!(verdicts(&found), [true, false, false, true]);
    }

    #[test]
    fn a_ca_is_refused_before_and_after_its_lifetime() {
        let ca = new_authority().unwrap();
        let now = SystemTime::now();
        assert!(require_valid(&ca, now).is_ok());
        for time in [now - BACKDATED_BY * 2, now + CA_LIFETIME * 2] {
            let refusal = require_valid(&ca, time);
            assert!(matches!(refusal, Err(Refusal::AuthorityNotValid { .. })));
        }
    }

    #[test]
    fn a_certificate_is_usable_only_with_its_own_key_and_ca() {
        let dir = tempfile::tempdir().unwrap();
        let files = (dir.path().join("node.crt"), dir.path().join("node.key"));
        let [ca, other_ca] = [(); 2].map(|()| new_authority().unwrap());
        let [own, other] =
            [(); 2].map(|()| issue(&ca, names_for([], &[]), &[], Path::new("")).unwrap());
        std::fs::write(&files.0, own.chain).unwrap();
        assert!(usable(&files, &ca).is_none());
        std::fs::write(&files.1, other.key).unwrap();
        assert!(usable(&files, &ca).is_none());
        std::fs::write(&files.1, own.key).unwrap();
        assert!(usable(&files, &ca).is_some() && usable(&files, &other_ca).is_none());
    }

    #[test]
    fn a_ca_with_another_name_is_not_taken_for_a_generated_one() {
        let mut ca = new_authority().unwrap();
        assert!(is_generated(&ca));
        let own = valid_for(CA_LIFETIME, "Example CA").self_signed(&key_of(&ca).unwrap());
        ca.certificate = own.unwrap().der().to_vec();
        assert!(key_of(&ca).is_ok() && !is_generated(&ca));
    }
}
