//! The legacy release never dialled the addresses in its membership. They are free text: usually the
//! HTTP address, else a label or the address of the actors. Aspen dials them, unless
//! `cluster.initial_members` names others.
//!
//! The suggested addresses depend on the membership alone, so every member prints the same list.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::config::LoadedConfig;
use crate::format::raft_metadata::Membership;
use crate::fs::names::DataDir;
use crate::raft::missing_state::is_legacy_node;
use crate::typed::address;

/// The suggested ports. Further members on the same host get the next ones.
const PEER_PORT: u16 = 7000;
const HTTP_PORT: u16 = 8080;
const SECRET_FILE: &str = "/etc/aspen/cluster.secret";

/// Why the members could not reach each other, and the settings that cure it.
pub(super) struct PeerAdvice {
    pub(super) text: String,
    /// This node's peer address in those settings.
    pub(super) own: String,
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

/// `None` if the node is alone, or can reach its peers as it is configured.
pub(super) fn advise(
    loaded: &LoadedConfig,
    dir: &DataDir,
    members: &Membership,
) -> Option<PeerAdvice> {
    let (id, cluster) = (loaded.settings.node.id, &loaded.settings.cluster);
    let text = &members.nodes.get(&id)?.addr;
    let is_listed = |id| cluster.initial_members.contains_key(id);
    if members.nodes.len() == 1 || members.nodes.keys().all(is_listed) {
        return None;
    }
    let (own, listen) = (Stored::of(text), cluster.peer_listen);
    let is_local = own.host.and_then(ip_of).is_some_and(|ip| ip.is_loopback());
    let is_listening = own.port == Some(listen.port()) && (is_local || !listen.ip().is_loopback());
    let is_http = own.port == Some(loaded.settings.http.listen.port());
    let is_address = address::is_address(text);
    // Without a sign of the legacy program, the address may lead here through a forwarded port.
    if is_address && (is_listening || !is_http && !is_legacy_node(dir.path())) {
        return None;
    }
    let is_free = [Some(listen.port()), loaded.legacy().actor_port].contains(&own.port);
    let keeps_stored = is_address && is_free && !is_http;
    let suggested = suggest(members, keeps_stored);
    let peer = suggested.get(&id)?.0.clone();
    let problem = format!(
        "the stored address of node {id} is {text:?}, where it does not listen for other nodes: \
         the legacy release never dialled these addresses. Each member needs a TCP port that the \
         others can reach; check the hosts and ports below."
    );
    Some(PeerAdvice {
        text: format!("{problem} {}", settings(loaded, &peer, &suggested)),
        own: peer,
    })
}

/// The peer address and the HTTP address of each member.
fn suggest(members: &Membership, keeps_stored: bool) -> BTreeMap<u64, (String, String)> {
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
        (*id, (format!("{host}:{peer}"), format!("{host}:{http}")))
    });
    suggested.collect()
}

/// The lines of the file, or the variables, for the node with the address `peer`.
fn settings(
    loaded: &LoadedConfig,
    peer: &str,
    members: &BTreeMap<u64, (String, String)>,
) -> String {
    let peer = Stored::of(peer);
    let ip = peer
        .host
        .and_then(ip_of)
        .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let listen = SocketAddr::new(ip, peer.port.unwrap_or(PEER_PORT));
    let mut keys = vec![("peer_listen", listen.to_string())];
    let mut text = String::new();
    if !ip.is_loopback() && loaded.settings.cluster.protection().is_none() {
        keys.push(("secret_file", SECRET_FILE.to_owned()));
        text = format!(
            "All members need one secret, which only their user may read. Make it once with \
             `openssl rand -hex 24 >{SECRET_FILE}`, and copy it to the others. "
        );
    }
    let mut lines = Vec::new();
    match &loaded.file {
        Some(file) => {
            text += &format!(
                "Add these lines to {}, each table only once:",
                file.display()
            );
            lines.push("[cluster]".to_owned());
            lines.extend(
                keys.iter()
                    .map(|(key, value)| format!("{key} = \"{value}\"")),
            );
            lines.push("[cluster.initial_members]".to_owned());
            lines.extend(members.iter().map(|(id, (peer, http))| {
                format!("{id} = {{ peer = \"{peer}\", http = \"{http}\" }}")
            }));
        }
        None => {
            text += "Set these variables:";
            let variable =
                |key: &str, value: &str| format!("ASPEN_CLUSTER__{}={value}", key.to_uppercase());
            lines.extend(keys.iter().map(|(key, value)| variable(key, value)));
            for (id, (peer, http)) in members {
                lines.push(variable(&format!("initial_members__{id}__peer"), peer));
                lines.push(variable(&format!("initial_members__{id}__http"), http));
            }
        }
    }
    format!("{text}\n    {}", lines.join("\n    "))
}
