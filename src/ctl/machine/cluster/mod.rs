//! What the procedures need for a member of a cluster.
//!
//! - `file` reads and makes cluster files, and `certificates` is their CA.
//! - `access` asks the members that a file names.
//! - `via` runs a command on other machines.

pub(super) mod access;
pub(super) mod certificates;
pub(in crate::ctl) mod file;
pub(super) mod via;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

/// The host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

pub(super) fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// `address` with another port.
pub(super) fn with_port(address: &str, port: u16) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    format!("{host}:{port}")
}

pub(super) fn resolve(address: &str) -> Vec<IpAddr> {
    let found = address.to_socket_addrs().into_iter().flatten();
    found.map(|it| it.ip()).collect()
}

/// Whether `address` leads to this machine. A socket can be bound only to an address of its own.
pub(super) fn is_local(address: &str) -> bool {
    resolve(address)
        .iter()
        .any(|ip| UdpSocket::bind((*ip, 0)).is_ok())
}

/// Where a member listens that others reach at `address`. A host's own name often leads to a loopback
/// address there, so only a literal loopback address narrows it.
pub(super) fn listen_address(address: &str) -> SocketAddr {
    let found = resolve(address);
    let is_only_v6 = !found.is_empty() && found.iter().all(IpAddr::is_ipv6);
    let ip = match host_of(address).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        _ if is_only_v6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, port_of(address).unwrap_or(0))
}
