//! The certificate and the token of a secured API. All nodes of one run have the same.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use hyper_util::rt::TokioIo;
use rcgen::{CertifiedKey, KeyPair};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::Failure;

pub(super) const TOKEN: &str = "0f3d9c1e5a7b42688c2e4d6f8a0b1c3d";
const HOST: &str = "127.0.0.1";

static IDENTITY: LazyLock<CertifiedKey<KeyPair>> = LazyLock::new(|| {
    rcgen::generate_simple_self_signed([HOST.to_owned()]).expect("the system has random numbers")
});

/// Writes the certificate and its key into `dir`. Returns the lines for a node's `[http]`.
pub(crate) fn install(dir: &Path) -> std::io::Result<String> {
    let (certificate, key) = (dir.join("api.crt"), dir.join("api.key"));
    std::fs::write(&certificate, IDENTITY.cert.pem())?;
    std::fs::write(&key, IDENTITY.signing_key.serialize_pem())?;
    Ok(format!(
        "token = \"{TOKEN}\"\ntls_certificate = \"{}\"\ntls_key = \"{}\"\n",
        certificate.display(),
        key.display(),
    ))
}

pub(super) async fn connect(
    stream: TokioIo<TcpStream>,
) -> Result<TokioIo<TlsStream<TcpStream>>, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add(IDENTITY.cert.der().clone())?;
    #[expect(deprecated, reason = "the node has no post-quantum algorithms either")]
    let provider = Arc::new(ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(HOST.try_into()?, stream.into_inner());
    Ok(TokioIo::new(stream.await?))
}
