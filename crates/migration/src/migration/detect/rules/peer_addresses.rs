//! Checks that the members can reach each other at the addresses in a legacy membership, and suggests
//! settings if they cannot.
//!
//! The legacy release never dialled those addresses. They are free text: usually the HTTP address,
//! otherwise a label or the address of the legacy node's actor server. Aspen dials them, unless
//! `cluster.initial_members` names other addresses.
//!
//! The suggested addresses depend on the membership alone, so all members that agree on the membership
//! print the same list.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::migration::detect::start_problem::{PeerAdvice, SuggestedAddresses};
use aspen_base::config::LoadedConfig;
use aspen_base::input::address;
use aspen_base::model::raft_metadata::Membership;

/// The suggested ports. Members that share a host add their ID minus one. A node's ports then depend only
/// on its ID, and are the same in the list of a member that has missed a membership change.
const PEER_PORT: u16 = 7000;
const HTTP_PORT: u16 = 8080;
/// If a member on a shared host has a higher ID than this, the members on that host are numbered
/// consecutively instead.
const MAX_ID_IN_PORT: u64 = 1000;

/// Whether the members can reach each other.
pub(super) enum PeerAddresses {
    Usable,
    /// The configuration lists this node and others, but not these stored members. This node may have
    /// missed their removal, so that is no reason to refuse it.
    Unlisted(Vec<u64>),
    Unusable(PeerAdvice),
}

/// The host and the port of a stored address. Either may be missing, because the address is free text.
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
    // If no legacy node has run here, accept another port than the listening one: it may be forwarded.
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

/// Suggests a peer address and an HTTP address for each member. A stored port becomes the peer port if
/// `keeps_stored` is set, and otherwise the HTTP port.
fn suggest(members: &Membership, keeps_stored: bool) -> BTreeMap<u64, SuggestedAddresses> {
    let host_of = |id: &u64| match Stored::of(&members.nodes[id].addr).host {
        Some(host) => host.to_owned(),
        None => format!("HOST-OF-NODE-{id}"),
    };
    let mut suggested = BTreeMap::new();
    for (id, node) in &members.nodes {
        let host = host_of(id);
        let on_host = Vec::from_iter(members.nodes.keys().filter(|it| host_of(it) == host));
        let offset = if on_host.len() > 1 && on_host.iter().all(|it| **it <= MAX_ID_IN_PORT) {
            id.saturating_sub(1)
        } else {
            on_host.iter().filter(|it| **it < id).count() as u64
        };
        let mut peer = u64::from(PEER_PORT) + offset;
        let mut http = u64::from(HTTP_PORT) + offset;
        match Stored::of(&node.addr).port {
            Some(port) if keeps_stored => peer = port.into(),
            Some(port) => http = port.into(),
            None => {}
        }
        let addresses = SuggestedAddresses {
            peer: format!("{host}:{peer}"),
            http: format!("{host}:{http}"),
        };
        suggested.insert(*id, addresses);
    }
    suggested
}
