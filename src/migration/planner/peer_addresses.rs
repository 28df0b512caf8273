//! The legacy release never dialled the addresses in its membership. They are free text: usually the
//! HTTP address, else a label or the address of the actors. Aspen dials them, unless
//! `cluster.initial_members` names others.
//!
//! The suggested addresses depend on the membership alone, so every member prints the same list.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::obstacle::{PeerAdvice, SuggestedAddresses};
use crate::config::LoadedConfig;
use crate::format::raft_metadata::Membership;
use crate::typed::address;

/// The suggested ports. Further members on the same host get the next ones.
const PEER_PORT: u16 = 7000;
const HTTP_PORT: u16 = 8080;

/// Whether the members can reach each other.
pub(super) enum PeerAddresses {
    Usable,
    /// The configuration lists this node and others, but not these stored members. This node may have
    /// missed their removal, so that is no reason to refuse it.
    Unlisted(Vec<u64>),
    Unusable(PeerAdvice),
}

/// A host and a port, as far as a stored text has them.
struct Stored<'a> {
    host: Option<&'a str>,
    port: Option<u16>,
}

impl<'a> Stored<'a> {
    fn of(text: &'a str) -> Self {
        let parts = address::to_connect_to(text)
            .ok()
            .and_then(|it| it.rsplit_once(':'));
        match parts {
            Some((host, port)) => Self {
                host: Some(host),
                port: port.parse().ok(),
            },
            // A label may be the name of the host.
            None => Self {
                host: Some(text).filter(|label| address::is_address(&format!("{label}:1"))),
                port: None,
            },
        }
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    match host {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _ => host.trim_matches(['[', ']']).parse().ok(),
    }
}

/// Compares the stored `members` with the settings. `is_legacy` says that a legacy node has run here.
pub(super) fn check(config: &LoadedConfig, is_legacy: bool, members: &Membership) -> PeerAddresses {
    let id = config.settings.node.id;
    let cluster = &config.settings.cluster;
    let mut unlisted = Vec::from_iter(members.nodes.keys().copied());
    unlisted.retain(|id| !cluster.initial_members.contains_key(id));
    let Some(stored) = members.nodes.get(&id).map(|node| &node.addr) else {
        return PeerAddresses::Usable;
    };
    if members.nodes.len() == 1 || unlisted.is_empty() {
        return PeerAddresses::Usable;
    }
    let own = Stored::of(stored);
    let listen = cluster.peer_listen;
    let is_local = own.host.and_then(ip_of).is_some_and(|ip| ip.is_loopback());
    let is_listening = own.port == Some(listen.port()) && (is_local || !listen.ip().is_loopback());
    let is_http = own.port == Some(config.settings.http.listen.port());
    let is_address = address::is_address(stored);
    // Without a sign of the legacy program, the address may lead here through a forwarded port.
    if is_address && (is_listening || !is_http && !is_legacy) {
        return PeerAddresses::Usable;
    }
    if !unlisted.contains(&id) && cluster.initial_members.len() > 1 {
        return PeerAddresses::Unlisted(unlisted);
    }
    let is_free = [Some(listen.port()), config.legacy().actor_port].contains(&own.port);
    let suggested = suggest(members, is_address && is_free && !is_http);
    let own = suggested[&id].peer.clone();
    let listen = listen_address(&own);
    PeerAddresses::Unusable(PeerAdvice {
        stored: stored.clone(),
        own,
        listen,
        members: suggested,
        needs_secret: !listen.ip().is_loopback() && cluster.protection().is_none(),
        is_left_out: unlisted.contains(&id) && !cluster.initial_members.is_empty(),
        file: config.file.clone(),
    })
}

/// The address on which a node listens whose peers reach it at `peer`.
fn listen_address(peer: &str) -> SocketAddr {
    let peer = Stored::of(peer);
    let ip = peer.host.and_then(ip_of);
    SocketAddr::new(
        ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        peer.port.unwrap_or(PEER_PORT),
    )
}

/// The peer address and the HTTP address of each member.
fn suggest(members: &Membership, keeps_stored: bool) -> BTreeMap<u64, SuggestedAddresses> {
    let mut on_host = BTreeMap::<String, u16>::new();
    let suggested = members.nodes.iter().map(|(id, node)| {
        let stored = Stored::of(&node.addr);
        let host = stored
            .host
            .map_or_else(|| format!("HOST-OF-NODE-{id}"), str::to_owned);
        let before = *on_host
            .entry(host.clone())
            .and_modify(|n| *n += 1)
            .or_default();
        let (peer, http) = (PEER_PORT + before, HTTP_PORT + before);
        let (peer, http) = match keeps_stored {
            true => (stored.port.unwrap_or(peer), http),
            false => (peer, stored.port.unwrap_or(http)),
        };
        let addresses = SuggestedAddresses {
            peer: format!("{host}:{peer}"),
            http: format!("{host}:{http}"),
        };
        (*id, addresses)
    });
    suggested.collect()
}
