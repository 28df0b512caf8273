//! A certificate authority for tests. It signs certificates for nodes.

use std::path::PathBuf;

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};

use crate::config::settings::PeerFiles;

pub(super) struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        std::fs::write(dir.path().join("ca"), own.pem()).unwrap();
        let issuer = Issuer::new(params, key);
        Self { dir, issuer }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Makes the certificate of node `id`, which names `name` and ends with the year.
    pub(super) fn sign(&self, id: u64, name: &str, until: i32) {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        self.sign_for(id, name, until, &[ClientAuth, ServerAuth]);
    }

    pub(super) fn sign_for(
        &self,
        id: u64,
        name: &str,
        until: i32,
        usages: &[ExtendedKeyUsagePurpose],
    ) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.extended_key_usages = usages.to_vec();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let files = self.files(id);
        std::fs::write(files.certificate, certificate.pem()).unwrap();
        std::fs::write(files.key, key.serialize_pem()).unwrap();
    }

    pub(super) fn files(&self, id: u64) -> PeerFiles {
        PeerFiles {
            certificate: self.path(&format!("{id}.crt")),
            key: self.path(&format!("{id}.key")),
            ca: self.path("ca"),
            crl: None,
        }
    }
}
