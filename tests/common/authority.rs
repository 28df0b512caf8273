//! Who signs certificates for nodes, made on the spot.

use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::fixture::{Scratch, scratch};

/// After this long without a word a node hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Certificates of one authority, by name, in a directory of their own.
pub(crate) struct Authority {
    dir: Scratch,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let (dir, key) = (scratch(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        std::fs::write(dir.join("ca"), own.pem()).unwrap();
        let issuer = Issuer::new(params, key);
        Self { dir, issuer }
    }

    /// A certificate for these nodes that ends with the year; where it and its key are.
    pub(crate) fn sign(&self, name: &str, nodes: &[u64], until: i32) -> [PathBuf; 2] {
        let names = nodes.iter().map(|id| format!("node-{id}.aspen"));
        self.sign_for(name, names.collect(), &[ServerAuth, ClientAuth], until)
    }

    /// The same for these hosts and uses.
    pub(crate) fn sign_for(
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
        let files = ["crt", "key"].map(|kind| self.dir.join(format!("{name}.{kind}")));
        std::fs::write(&files[0], certificate.pem()).unwrap();
        std::fs::write(&files[1], key.serialize_pem()).unwrap();
        files
    }

    /// An empty list of revoked certificates, as PEM.
    pub(crate) fn revoked_none(&self) -> String {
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

    /// Where its own certificate is.
    pub(crate) fn own(&self) -> PathBuf {
        self.dir.join("ca")
    }

    /// What tells a node of them.
    pub(crate) fn environment(
        &self,
        [certificate, key]: [PathBuf; 2],
    ) -> Vec<(&'static str, String)> {
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        vec![
            ("ASPEN_CLUSTER__TLS_CERTIFICATE", text(&certificate)),
            ("ASPEN_CLUSTER__TLS_KEY", text(&key)),
            ("ASPEN_CLUSTER__TLS_CA", text(&self.own())),
        ]
    }

    /// A connection to the peer listener of node `id` by who has the certificate and the key `shown`.
    pub(crate) fn connect(
        &self,
        address: &str,
        id: u64,
        shown: &[PathBuf; 2],
    ) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_file(self.own()).unwrap();
        roots.add(root).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_file(&shown[0]).unwrap()],
                PrivateKeyDer::from_pem_file(&shown[1]).unwrap(),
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
