//! A certificate authority for tests. It signs certificates for nodes.

use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConnection, RootCertStore, StreamOwned};

use crate::fixture::{Scratch, scratch};

/// A node that sends nothing for this long counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Certificates of one authority, by name, in a directory of their own.
pub struct Authority {
    dir: Scratch,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Self {
        let (dir, key) = (scratch(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        // OpenSSL takes a certificate with the name of its issuer for self-signed.
        let name = &mut params.distinguished_name;
        name.push(rcgen::DnType::CommonName, "Test CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        std::fs::write(dir.join("ca"), own.pem()).unwrap();
        let issuer = Issuer::new(params, key);
        Self { dir, issuer }
    }

    /// Signs a certificate for these nodes that expires when the year `until` begins. Returns the
    /// paths of the certificate and its key.
    pub fn sign(&self, name: &str, nodes: &[u64], until: i32) -> [PathBuf; 2] {
        let names = nodes.iter().map(|id| format!("node-{id}.aspen"));
        self.sign_for(name, names.collect(), &[ServerAuth, ClientAuth], until)
    }

    /// Like [`Self::sign`], for these hosts and key usages.
    pub fn sign_for(
        &self,
        name: &str,
        hosts: Vec<String>,
        uses: &[ExtendedKeyUsagePurpose],
        until: i32,
    ) -> [PathBuf; 2] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.extended_key_usages = uses.to_vec();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let files = self.files(name);
        std::fs::write(&files[0], certificate.pem()).unwrap();
        std::fs::write(&files[1], key.serialize_pem()).unwrap();
        files
    }

    /// The paths of the certificate `name` and its key.
    pub fn files(&self, name: &str) -> [PathBuf; 2] {
        ["crt", "key"].map(|kind| self.dir.join(format!("{name}.{kind}")))
    }

    /// An empty list of revoked certificates, as PEM.
    pub fn empty_crl(&self) -> String {
        let list = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    /// The path of the authority's own certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("ca")
    }

    /// The environment variables that make a node use this certificate, key and authority.
    pub fn environment(&self, [certificate, key]: [PathBuf; 2]) -> Vec<(&'static str, String)> {
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        vec![
            ("ASPEN_CLUSTER__TLS_CERTIFICATE", text(&certificate)),
            ("ASPEN_CLUSTER__TLS_KEY", text(&key)),
            ("ASPEN_CLUSTER__TLS_CA", text(&self.ca_file())),
        ]
    }

    /// Connects to the peer listener of node `id`, with `identity` as client certificate and key.
    pub fn connect(
        &self,
        address: &str,
        id: u64,
        identity: &[PathBuf; 2],
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_file(self.ca_file()).unwrap();
        roots.add(root).unwrap();
        let config = crate::tls::trusting(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_file(&identity[0]).unwrap()],
                PrivateKeyDer::from_pem_file(&identity[1]).unwrap(),
            )
            .unwrap();
        let name = ServerName::try_from(format!("node-{id}.aspen")).unwrap();
        let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream)?;
        }
        Ok(StreamOwned::new(connection, stream))
    }
}
