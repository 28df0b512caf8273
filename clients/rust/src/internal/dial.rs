//! Resolves a node's name, and connects to it. A write that fails here has certainly not happened.

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use ureq::config::Config;
use ureq::http;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{ConnectionDetails, Connector, NextTimeout, TcpConnector};

use super::names::Names;

/// The kind of all I/O errors of this module. An open connection never reports it. Each wraps
/// the original error.
pub(super) const NOT_CONNECTED: io::ErrorKind = io::ErrorKind::ConnectionRefused;

/// The capacity of [`ResolvedSocketAddrs`].
const MAX_ADDRESSES: usize = 16;

fn not_connected(error: ureq::Error) -> ureq::Error {
    match error {
        ureq::Error::Io(error) => ureq::Error::Io(io::Error::new(NOT_CONNECTED, error)),
        error => error,
    }
}

/// ureq's own resolver starts a thread for every request, and fails the request if DNS fails.
#[derive(Clone)]
pub(super) struct AddressOrName(pub(super) Arc<Names>);

impl fmt::Debug for AddressOrName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressOrName").finish_non_exhaustive()
    }
}

impl Resolver for AddressOrName {
    fn resolve(
        &self,
        uri: &http::Uri,
        _: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let host_and_port = uri
            .scheme()
            .zip(uri.authority())
            .and_then(|(scheme, authority)| DefaultResolver::host_and_port(scheme, authority))
            .ok_or(ureq::Error::HostNotFound)?;
        let found = match host_and_port.parse::<SocketAddr>() {
            Ok(address) => vec![address],
            Err(_) => self
                .0
                .resolve(&host_and_port, *timeout.after)
                .map_err(|error| not_connected(error.into()))?,
        };
        if found.is_empty() {
            return Err(ureq::Error::Timeout(ureq::Timeout::Resolve));
        }
        let mut addresses = self.empty();
        for address in found.into_iter().take(MAX_ADDRESSES) {
            addresses.push(address);
        }
        Ok(addresses)
    }
}

#[derive(Debug)]
pub(super) struct Tcp;

impl Connector for Tcp {
    type Out = <TcpConnector as Connector>::Out;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        chained: Option<()>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        TcpConnector::default()
            .connect(details, chained)
            .map_err(not_connected)
    }
}
