//! Whether a connection comes from this machine, and whose socket is at its other end.
//!
//! The owner is read from `/proc/self/net`, because a hardened unit hides `/proc/net` and forbids
//! netlink.

#![allow(clippy::disallowed_methods)] // it reads only /proc

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::fd::{AsRawFd as _, RawFd};

use nix::sys::socket::{SockaddrStorage, getpeername};
use nix::unistd::{User, geteuid};
use tokio::net::TcpStream;

use crate::os::blocking_pool;

/// The kernel lists sockets in parts, and can skip one while others close.
const ATTEMPTS: usize = 3;
/// The default of `kernel.overflowuid`, which `ProcSubset=pid` hides.
const OVERFLOW_UID: u32 = 65534;
/// The user of the packages' units.
const PACKAGE_USER: &str = "aspen";

/// Whose socket it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalUser {
    /// Root or this process's user, who could both signal it.
    Owner,
    /// The user of the packages' units, if this process runs as another.
    Package,
    Other,
}

/// The other end of a connection from this machine. Valid only while that connection is open.
#[derive(Clone, Copy)]
pub struct LocalPeer {
    client: SocketAddr,
    server: SocketAddr,
    server_socket: RawFd,
}

impl LocalPeer {
    /// A listener on all addresses trusts only loopback: the port forwarder of a rootless container
    /// connects from the container's own address, on behalf of other machines.
    pub fn of(stream: &TcpStream, listening: SocketAddr) -> Option<Self> {
        let client = stream.peer_addr().ok()?;
        let ip = client.ip().to_canonical();
        let is_own = || ip == listening.ip().to_canonical() || source_for(listening) == Some(ip);
        if !ip.is_loopback() && !is_own() {
            return None;
        }
        Some(Self {
            client,
            server: stream.local_addr().ok()?,
            server_socket: stream.as_raw_fd(),
        })
    }

    /// `None` if the client has closed its socket, or the kernel does not say. Takes milliseconds.
    pub async fn user(self) -> Option<LocalUser> {
        let lookup = blocking_pool::PROCESS.run(move || self.uid().map(user_of));
        let user = lookup.await.ok().flatten();
        // After a reset, the client's port may belong to another user's connection.
        let is_connected = getpeername::<SockaddrStorage>(self.server_socket).is_ok();
        if is_connected { user } else { None }
    }

    fn uid(self) -> Option<u32> {
        // A client's IPv6 socket can reach an IPv4 listener through a mapped address.
        let in_either = |_| self.row_in("tcp").or_else(|| self.row_in("tcp6"));
        let row = (0..ATTEMPTS).find_map(in_either)?;
        let [_, _, _, state, _, _, _, uid, _, inode, ..] =
            Vec::from_iter(row.split_whitespace())[..]
        else {
            return None;
        };
        // Established, or done sending. A socket that its process has closed has no inode, and may be
        // listed as root's.
        let is_open = matches!(state, "01" | "04" | "05") && inode != "0";
        if is_open { uid.parse().ok() } else { None }
    }

    /// The client's socket. A busy machine has tens of thousands of rows, so no other is parsed.
    fn row_in(self, table: &str) -> Option<String> {
        let client = listed(self.client, table)?;
        let server = listed(self.server, table)?;
        let addresses = format!(": {client} {server} ");
        let file = File::open(format!("/proc/self/net/{table}")).ok()?;
        let mut rows = BufReader::new(file).lines().map_while(Result::ok);
        rows.find(|row| {
            row.find(':')
                .is_some_and(|at| row[at..].starts_with(&addresses))
        })
    }
}

/// The address from which this machine connects to `listening`. For the second address of an interface, that
/// is the first one. No packet is sent.
fn source_for(mut listening: SocketAddr) -> Option<IpAddr> {
    listening.set_ip(listening.ip().to_canonical());
    let any = match listening.ip() {
        ip if ip.is_unspecified() => return None,
        IpAddr::V4(_) => IpAddr::from([0_u8; 4]),
        IpAddr::V6(_) => IpAddr::from([0_u8; 16]),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(listening).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether `address` leads to this machine. A socket can be bound only to an address of its own.
pub fn is_local(address: impl ToSocketAddrs) -> bool {
    let mut found = address.to_socket_addrs().into_iter().flatten();
    found.any(|it| UdpSocket::bind((it.ip(), 0)).is_ok())
}

/// `address` as the kernel writes it in `table`. `None` if that table cannot have it.
fn listed(address: SocketAddr, table: &str) -> Option<String> {
    let octets = match (address.ip().to_canonical(), table) {
        (IpAddr::V4(ip), "tcp") => ip.octets().to_vec(),
        (IpAddr::V6(_), "tcp") => return None,
        (IpAddr::V4(ip), _) => ip.to_ipv6_mapped().octets().to_vec(),
        (IpAddr::V6(ip), _) => ip.octets().to_vec(),
    };
    let words = octets.as_chunks().0.iter();
    let words = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    Some(format!(
        "{}:{:04X}",
        String::from_iter(words),
        address.port()
    ))
}

fn user_of(uid: u32) -> LocalUser {
    let package_user = || User::from_name(PACKAGE_USER).ok().flatten();
    if is_ambiguous(uid) {
        LocalUser::Other
    } else if uid == 0 || uid == geteuid().as_raw() {
        LocalUser::Owner
    } else if package_user().is_some_and(|user| user.uid.as_raw() == uid) {
        LocalUser::Package
    } else {
        LocalUser::Other
    }
}

/// In a user namespace, as with `PrivateUsers=`, all users that it does not map have the same ID.
fn is_ambiguous(uid: u32) -> bool {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let overflow_uid = read("/proc/sys/kernel/overflowuid").trim().parse();
    let map = read("/proc/self/uid_map");
    let maps_all_users = map.split_whitespace().eq(["0", "0", "4294967295"]);
    uid == overflow_uid.unwrap_or(OVERFLOW_UID) && !maps_all_users
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::Shutdown;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_client_has_an_owner_until_it_closes_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let peer = LocalPeer::of(&server, address).unwrap();
        assert_eq!(peer.user().await, Some(LocalUser::Owner));
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(peer.user().await, Some(LocalUser::Owner));
        drop(client);
        // A child process that another test starts holds the socket until it executes its program.
        while peer.uid().is_some() {}
        assert_eq!(peer.user().await, None);
    }
}
