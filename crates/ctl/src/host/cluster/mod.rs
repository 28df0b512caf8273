//! What the procedures need for a member of a cluster.
//!
//! - `file` reads and makes cluster files, and `history` tells an edited one from an outdated one.
//! - `certificates` is their CA, and `credentials` has their tokens and their secret.
//! - `access` asks the members that a file names, and `survey` finds their cluster as it is now.
//! - `remote` runs a command on other machines.

pub(super) mod access;
pub(super) mod certificates;
pub(super) mod credentials;
pub(crate) mod file;
pub(super) mod history;
pub(crate) mod remote;
pub(super) mod survey;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use aspen_base::config::cluster_file::ClusterFile;
pub(super) use aspen_base::net::local_peer::is_local;

const HTTP_PORT: u16 = 8080;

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

/// Where a program on this machine reaches a node that has this `listen` address.
pub(super) fn dialled(mut listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        listen.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    listen
}

pub(super) fn resolve(address: &str) -> Vec<IpAddr> {
    let found = address.to_socket_addrs().into_iter().flatten();
    found.map(|it| it.ip()).collect()
}

/// Whether two addresses lead to the same port of the same machine.
pub(super) fn is_same_place(a: &str, b: &str) -> bool {
    let ips = resolve(a);
    port_of(a) == port_of(b)
        && (resolve(b).iter().any(|ip| ips.contains(ip)) || is_local(a) && is_local(b))
}

/// The addresses at which other machines may reach this one.
pub(super) fn host_addresses() -> Vec<IpAddr> {
    let mut found = Vec::new();
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    for address in interfaces.filter_map(|interface| interface.address) {
        let v4 = address.as_sockaddr_in().map(|it| it.ip());
        let v6 = address.as_sockaddr_in6().map(|it| it.ip());
        found.extend(v4.filter(|ip| !ip.is_link_local()).map(IpAddr::V4));
        found.extend(v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6));
    }
    found.retain(|ip| !ip.is_loopback());
    found
}

/// Where a member listens that others reach at `address`. A host's own name often leads to a loopback
/// address there, so only a literal loopback address narrows it. `[::]` takes IPv4 too.
pub(super) fn listen_address(address: &str) -> SocketAddr {
    let mut found = resolve(address);
    if found.iter().all(IpAddr::is_loopback) {
        found = host_addresses();
    }
    let ip = match host_of(address).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        _ if found.iter().any(|ip| ip.is_ipv6() && !ip.is_loopback()) => {
            Ipv6Addr::UNSPECIFIED.into()
        }
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, port_of(address).unwrap_or(0))
}

/// The address of a member's API. Members that share a host get one port after another.
pub(super) fn http_of(file: &ClusterFile, id: u64) -> String {
    let line = &file.members[&id];
    let earlier = file
        .members
        .range(..id)
        .filter(|(_, it)| host_of(&it.peer) == host_of(&line.peer));
    let port = (HTTP_PORT..).nth(earlier.count()).unwrap_or(HTTP_PORT);
    line.http
        .clone()
        .unwrap_or_else(|| with_port(&line.peer, port))
}
