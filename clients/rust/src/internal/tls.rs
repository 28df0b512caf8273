//! TLS on the connections whose URL begins with `https`.

use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, OnceLock};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, Transport,
    TransportAdapter,
};

/// Decides which certificates are accepted.
pub trait Trust: fmt::Debug + Send + Sync {
    /// `address` is the host and port, as in the node's URL.
    fn config_for(&self, address: &str) -> Result<Arc<ClientConfig>, ureq::Error>;
}

/// Trusts the given CAs, or else the system's.
#[derive(Debug)]
pub(crate) struct Authorities {
    roots: Option<RootCertStore>,
    /// Made at the first use, because the system's CAs are hundreds of files.
    config: OnceLock<Result<Arc<ClientConfig>, rustls::Error>>,
}

impl Authorities {
    pub(crate) fn new(roots: Option<RootCertStore>) -> Self {
        let config = OnceLock::new();
        Self { roots, config }
    }

    fn make_config(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let roots = self.roots.clone().unwrap_or_else(|| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            roots
        });
        // The process's default provider is the application's to choose.
        #[allow(deprecated)] // ring has no post-quantum algorithms, but needs only a C compiler
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions()?;
        Ok(Arc::new(
            builder.with_root_certificates(roots).with_no_client_auth(),
        ))
    }
}

impl Trust for Authorities {
    fn config_for(&self, _: &str) -> Result<Arc<ClientConfig>, ureq::Error> {
        let config = self.config.get_or_init(|| self.make_config());
        config.clone().map_err(to_ureq_error)
    }
}

pub fn to_ureq_error(error: rustls::Error) -> ureq::Error {
    io::Error::new(io::ErrorKind::InvalidData, error).into()
}

#[derive(Clone, Debug)]
pub(crate) struct TlsConnector(pub(super) Arc<dyn Trust>);

impl<T: Transport> Connector<T> for TlsConnector {
    type Out = Either<T, Encrypted<T>>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        connected: Option<T>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let Some(transport) = connected else {
            return Ok(None);
        };
        if !details.needs_tls() {
            return Ok(Some(Either::A(transport)));
        }
        let address = details
            .uri
            .authority()
            .map_or("", |address| address.as_str());
        let config = self.0.config_for(address)?;
        let host = details.uri.host().unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(io::Error::other)?;
        let mut connection = ClientConnection::new(config, name).map_err(to_ureq_error)?;
        let mut transport = TransportAdapter::new(transport, Arc::clone(&details.current_time));
        transport.set_timeout(details.timeout);
        connection.complete_io(&mut transport)?;
        let (input, output) = (
            details.config.input_buffer_size(),
            details.config.output_buffer_size(),
        );
        Ok(Some(Either::B(Encrypted {
            buffers: LazyBuffers::new(input, output),
            stream: StreamOwned::new(connection, transport),
        })))
    }
}

/// A connection with TLS.
pub(crate) struct Encrypted<T: Transport> {
    buffers: LazyBuffers,
    stream: StreamOwned<ClientConnection, TransportAdapter<T>>,
}

impl<T: Transport> Transport for Encrypted<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let output = self.buffers.output().get(..amount).unwrap_or_default();
        Ok(self.stream.write_all(output)?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let read = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(read);
        Ok(read > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl<T: Transport> fmt::Debug for Encrypted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encrypted").finish_non_exhaustive()
    }
}
