//! What a node tells about itself in a handshake, for operators only.
//!
//! An [`Introduction`] travels as further fields of a [`Hello`] and of [`Verdict::Accepted`].
//! Release 0.2.0 ignores them, and sends none.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::config::is_address;
#[cfg(doc)]
use crate::format::peer::Hello;
use crate::format::peer::{Process, Verdict};
use crate::raft::network::LocalNode;

/// How many addresses are kept before those of non-members are forgotten. A node that joins meets
/// its leader before it knows any member.
const MAX_ADDRESSES: usize = 64;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::raft) struct Introduction {
    /// Where the node's API listens. The host may be a wildcard.
    http: Option<String>,
    /// Why the node is barred.
    pub(in crate::raft) barred: Option<String>,
}

/// A message with an introduction among its fields.
#[derive(Serialize)]
pub(super) struct Introduced<T> {
    #[serde(flatten)]
    message: T,
    #[serde(flatten)]
    introduction: Introduction,
}

/// The introduction in a verdict.
#[derive(Default, Deserialize)]
pub(super) struct InVerdict {
    pub(super) accepted: Introduction,
}

impl<T> Introduced<T> {
    pub(super) fn by(local: &LocalNode, message: T) -> Self {
        let introduction = Introduction {
            http: local.http.0.lock().get(&local.id()).cloned(),
            barred: local.barred().map(|why| super::sanitize(&why)),
        };
        Self {
            message,
            introduction,
        }
    }
}

/// A verdict as it is sent. Any other than `Accepted` has no place for an introduction.
pub(in crate::raft) fn introduced<'a>(
    local: &LocalNode,
    verdict: &'a Verdict,
) -> impl Serialize + Sync + use<'a> {
    #[derive(Serialize)]
    struct Accepted<'a> {
        protocol: &'a u32,
        process: &'a Process,
        cluster: &'a str,
        agreed: &'a bool,
        history: &'a [u64],
    }
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Sent<'a> {
        Introduced { accepted: Introduced<Accepted<'a>> },
        Plain(&'a Verdict),
    }
    let Verdict::Accepted {
        protocol,
        process,
        cluster,
        agreed,
        history,
    } = verdict
    else {
        return Sent::Plain(verdict);
    };
    let accepted = Accepted {
        protocol,
        process,
        cluster,
        agreed,
        history,
    };
    let accepted = Introduced::by(local, accepted);
    Sent::Introduced { accepted }
}

impl Introduction {
    /// Remembers the address in the introduction of node `id`, whose process was accepted.
    pub(in crate::raft) fn record(&self, local: &LocalNode, id: u64) {
        let mut addresses = local.http.0.lock();
        if addresses.len() >= MAX_ADDRESSES {
            addresses.retain(|id, _| *id == local.id() || local.is_member(*id));
        }
        let is_valid = |http: &String| is_address(http) || http.parse::<SocketAddr>().is_ok();
        match self.http.clone().filter(is_valid) {
            Some(http) => addresses.insert(id, http),
            None => addresses.remove(&id),
        };
    }
}

/// Where the API of each node listens, this one included.
#[derive(Default)]
pub(in crate::raft) struct HttpAddresses(Mutex<BTreeMap<u64, String>>);

impl HttpAddresses {
    pub(in crate::raft) fn set(&self, id: u64, address: String) {
        self.0.lock().insert(id, address);
    }

    /// Where clients reach node `id`, which other nodes reach at `peer`.
    pub(in crate::raft) fn of(&self, id: u64, peer: &str) -> Option<String> {
        let told = self.0.lock().get(&id)?.clone();
        let Ok(listen) = told.parse::<SocketAddr>() else {
            return Some(told);
        };
        let (host, _) = peer.rsplit_once(':')?;
        let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
        let peer_ip = peer.parse().map(|peer: SocketAddr| peer.ip());
        let is_local = host == "localhost" || peer_ip.is_ok_and(is_loopback);
        match listen.ip() {
            ip if ip.is_unspecified() => Some(format!("{host}:{}", listen.port())),
            // On any other machine, this address leads to the wrong node.
            ip if is_loopback(ip) && !is_local => None,
            _ => Some(told),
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
            addresses.set(2, listen.to_owned());
            assert_eq!(addresses.of(2, peer).as_deref(), expected);
        }
    }
}
