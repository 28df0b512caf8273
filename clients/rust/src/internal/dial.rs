//! Resolves a node's name, and connects to it. A write that fails here has certainly not happened.

use std::io;
use std::net::SocketAddr;

use ureq::config::Config;
use ureq::http;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{ConnectionDetails, Connector, NextTimeout, TcpConnector};

/// The kind of all I/O errors of this module. An open connection never reports it.
pub(super) const NOT_CONNECTED: io::ErrorKind = io::ErrorKind::ConnectionRefused;

fn not_connected(error: ureq::Error) -> ureq::Error {
    match error {
        ureq::Error::Io(error) => ureq::Error::Io(io::Error::new(NOT_CONNECTED, error)),
        error => error,
    }
}

/// ureq's resolver starts a thread for every request, even if the host is an IP address.
#[derive(Debug)]
pub(super) struct AddressOrName;

impl Resolver for AddressOrName {
    fn resolve(
        &self,
        uri: &http::Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let Ok(address) = authority.parse::<SocketAddr>() else {
            return DefaultResolver::default()
                .resolve(uri, config, timeout)
                .map_err(not_connected);
        };
        let mut addresses = self.empty();
        addresses.push(address);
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
