//! The addresses of the nodes' APIs, as the nodes advertise them in handshakes. They are not stored.
//!
//! So after a restart, a node does not know the address of a member until it meets that member again.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;

/// How many addresses are kept before the addresses of non-members are forgotten. Non-members are kept
/// at first, because a joining node meets its leader before it knows the membership.
const MAX_ADDRESSES: usize = 64;

/// Where the API of each node listens, this one included.
#[derive(Default)]
pub(crate) struct HttpAddresses(Mutex<BTreeMap<u64, String>>);

impl HttpAddresses {
    pub(crate) fn set(&self, id: u64, address: Option<String>) {
        let mut addresses = self.0.lock();
        match address {
            Some(address) => addresses.insert(id, address),
            None => addresses.remove(&id),
        };
    }

    /// Forgets all nodes but the `members`, if there are too many.
    pub(crate) fn limit_to(&self, members: impl Fn(u64) -> bool) {
        let mut addresses = self.0.lock();
        if addresses.len() > MAX_ADDRESSES {
            addresses.retain(|id, _| members(*id));
        }
    }

    /// The address that node `id` advertises. The host may be a wildcard.
    pub(crate) fn advertised(&self, id: u64) -> Option<String> {
        self.0.lock().get(&id).cloned()
    }

    /// The address at which clients reach the API of node `id`. `peer` is that node's peer address,
    /// whose host replaces a wildcard.
    pub(crate) fn of(&self, id: u64, peer: &str) -> Option<String> {
        let advertised = self.advertised(id)?;
        let Ok(listen) = advertised.parse::<SocketAddr>() else {
            return Some(advertised);
        };
        let (host, _) = peer.rsplit_once(':')?;
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        let peer_ip = peer.parse().map(|peer: SocketAddr| peer.ip());
        let is_local = host == "localhost" || peer_ip.is_ok_and(is_loopback);
        match listen.ip() {
            ip if ip.is_unspecified() => Some(format!("{host}:{}", listen.port())),
            // The API listens on loopback only. On any other machine, that address leads to the wrong node.
            ip if is_loopback(ip) && !is_local => None,
            _ => Some(advertised),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_reported_in_a_form_that_leads_to_its_node_or_not_at_all() {
        for (listen, peer, expected) in [
            ("10.1.0.2:80", "10.0.0.2:7000", Some("10.1.0.2:80")),
            ("api.example:80", "10.0.0.2:7000", Some("api.example:80")),
            ("0.0.0.0:80", "node-2:7000", Some("node-2:80")),
            ("[::]:80", "[fd00::2]:7000", Some("[fd00::2]:80")),
            ("127.0.0.1:80", "localhost:7000", Some("127.0.0.1:80")),
            ("127.0.0.1:80", "10.0.0.2:7000", None),
        ] {
            let addresses = HttpAddresses::default();
            addresses.set(2, Some(listen.to_owned()));
            assert_eq!(addresses.of(2, peer).as_deref(), expected);
        }
    }
}
