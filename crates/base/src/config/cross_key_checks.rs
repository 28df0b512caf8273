//! Checks that involve more than one value.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::settings::{ClusterSection, Settings};
use super::{SettingsConflict, clients};

/// More than this many heartbeat intervals must fit into the election timeout. Then two heartbeats
/// in a row can be lost without an election.
pub(super) const HEARTBEATS_PER_ELECTION_TIMEOUT: u32 = 3;

/// The keys that TLS between nodes needs.
const PEER_TLS: [&str; 3] = [
    "cluster.tls_certificate",
    "cluster.tls_key",
    "cluster.tls_ca",
];

/// Runs the checks that involve more than one value. `consent` ends the refusal of an open HTTP port.
pub(super) fn conflicts(settings: &Settings, consent: &str) -> Vec<SettingsConflict> {
    let mut found = clients::conflicts(&settings.http);
    found.extend(incomplete_http_tls(settings));
    found.extend(second_secret_without_main(settings));
    found.extend(unprotected_http_listener(settings, consent));
    found.extend(slow_heartbeat(settings));
    found.extend(incomplete_peer_tls(&settings.cluster));
    found.extend(both_secret_and_certificates(&settings.cluster));
    found.extend(unprotected_peer_listener(&settings.cluster));
    found.extend(same_listener(settings));
    found.extend(incomplete_members(settings));
    found.extend(shared_addresses(settings));
    found.extend(address_of_another_member(settings));
    found
}

/// Detects a configuration that was copied to another machine with its id unchanged: two nodes
/// would have the same id.
fn address_of_another_member(settings: &Settings) -> Option<SettingsConflict> {
    if settings.cluster.join {
        // A joining node can replace an initial member, and reuse its address with a new id.
        return None;
    }
    let (id, listen) = (settings.node.id, settings.cluster.peer_listen);
    let mut members = settings.cluster.initial_members.iter();
    let (other, _) = members.find(|(other, member)| {
        **other != id
            && member
                .peer
                .parse()
                .is_ok_and(|peer: SocketAddr| peer == listen)
    })?;
    Some(SettingsConflict {
        key: "node.id".into(),
        related_keys: vec!["cluster.peer_listen".into()],
        message: format!(
            "found {id}, but cluster.peer_listen is the address of node {other} in \
             cluster.initial_members; set node.id = {other}, or change cluster.peer_listen. If this \
             node replaces node {other}, set cluster.join = true instead"
        ),
    })
}

fn incomplete_http_tls(settings: &Settings) -> Option<SettingsConflict> {
    let (certificate, key) = ("http.tls_certificate", "http.tls_key");
    let http = &settings.http;
    let (present, missing) = match (&http.tls_certificate, &http.tls_key) {
        (Some(_), None) => (certificate, key),
        (None, Some(_)) => (key, certificate),
        _ => return None,
    };
    Some(SettingsConflict {
        key: present.into(),
        related_keys: vec![missing.into()],
        message: format!("found {present} without {missing}; set both"),
    })
}

/// Refuses a `second_*` token or secret, which is used during a rotation, if the main one is not
/// set. The operator could wrongly believe that the listener is properly protected.
fn second_secret_without_main(settings: &Settings) -> impl Iterator<Item = SettingsConflict> {
    let (http, cluster) = (&settings.http, &settings.cluster);
    let pairs = [
        (
            "http.second_token",
            &http.second_token,
            "http.token",
            &http.token,
        ),
        (
            "http.second_admin_token",
            &http.second_admin_token,
            "http.admin_token",
            &http.admin_token,
        ),
        (
            "cluster.second_secret",
            &cluster.second_secret,
            "cluster.secret",
            &cluster.secret,
        ),
    ];
    let alone = pairs
        .into_iter()
        .filter(|(_, second, _, main)| second.is_some() && main.is_none());
    alone.map(|(second, _, main, _)| SettingsConflict {
        key: second.into(),
        related_keys: vec![main.into()],
        message: format!("found {second} without {main}; set both"),
    })
}

fn unprotected_http_listener(settings: &Settings, consent: &str) -> Option<SettingsConflict> {
    let http = &settings.http;
    let listen = http.listen;
    if http.insecure || listen.ip().to_canonical().is_loopback() {
        return None;
    }
    let has_token = http.token.is_some() || !http.clients.is_empty();
    let missing = match (http.tls().is_some(), has_token) {
        (true, true) => return None,
        (true, false) => "http.token",
        (false, true) => "http.tls_certificate and http.tls_key",
        (false, false) => "http.tls_certificate, http.tls_key and http.token",
    };
    let danger = if has_token {
        "the token and the data would travel unencrypted"
    } else {
        "anyone there could read and write everything"
    };
    // The conflict is not reported if the value of a related key was refused. Without TLS, the
    // conflict exists whatever the token is, so a refused token must not hide it.
    let related: &[&str] = match http.tls() {
        Some(_) => &["http.token"],
        None => &["http.tls_certificate", "http.tls_key"],
    };
    let related_keys = related.iter().chain(&["http.insecure"]);
    Some(SettingsConflict {
        key: "http.listen".into(),
        related_keys: related_keys.map(|key| (*key).to_owned()).collect(),
        message: format!(
            "found \"{listen}\", which other machines can reach, so {danger}; set {missing}, or \
             listen on a loopback address such as \"127.0.0.1:{}\", or set http.insecure = true \
             to accept that{consent}",
            listen.port()
        ),
    })
}

fn slow_heartbeat(settings: &Settings) -> Option<SettingsConflict> {
    let (election_timeout, heartbeat) = (settings.raft.election_timeout, settings.raft.heartbeat);
    (heartbeat * HEARTBEATS_PER_ELECTION_TIMEOUT >= election_timeout).then(|| SettingsConflict {
        key: "raft.heartbeat_ms".into(),
        related_keys: vec!["raft.election_timeout_ms".into()],
        message: format!(
            "found {} ms, expected less than a third of raft.election_timeout_ms, which is {} ms",
            heartbeat.as_millis(),
            election_timeout.as_millis()
        ),
    })
}

/// TLS between nodes is mutual: each node presents a certificate and checks the other's. So it
/// needs all files of [`PEER_TLS`]. A revocation list alone is refused too: it protects nothing,
/// but the operator could believe that it does.
fn incomplete_peer_tls(cluster: &ClusterSection) -> Option<SettingsConflict> {
    let files = [
        &cluster.tls_certificate,
        &cluster.tls_key,
        &cluster.tls_ca,
        &cluster.tls_crl,
    ];
    let keys = PEER_TLS.into_iter().chain(["cluster.tls_crl"]).zip(files);
    let (present, _) = keys.clone().find(|(_, file)| file.is_some())?;
    let missing = keys.take(PEER_TLS.len()).filter(|(_, file)| file.is_none());
    let missing: Vec<_> = missing.map(|(key, _)| key.to_owned()).collect();
    (!missing.is_empty()).then(|| SettingsConflict {
        key: present.into(),
        message: format!(
            "found a part of the settings for TLS between nodes, expected {} as well",
            missing.join(" and ")
        ),
        related_keys: missing,
    })
}

/// Refuses a secret together with certificates. A node that accepted both would let in peers that
/// have no certificate.
fn both_secret_and_certificates(cluster: &ClusterSection) -> Option<SettingsConflict> {
    (cluster.tls().is_some() && cluster.secret.is_some()).then(|| SettingsConflict {
        key: "cluster.secret".into(),
        related_keys: PEER_TLS.map(str::to_owned).to_vec(),
        message: "found a secret beside cluster.tls_certificate; nodes authenticate each \
                  other by certificates or by a secret, never by both: remove cluster.secret"
            .into(),
    })
}

fn unprotected_peer_listener(cluster: &ClusterSection) -> Option<SettingsConflict> {
    let listen = cluster.peer_listen;
    if cluster.protection().is_some() || listen.ip().to_canonical().is_loopback() {
        return None;
    }
    let related_keys = PEER_TLS.iter().chain(&["cluster.secret"]);
    Some(SettingsConflict {
        key: "cluster.peer_listen".into(),
        related_keys: related_keys.map(|key| (*key).to_owned()).collect(),
        message: format!(
            "found \"{listen}\", which other machines can reach, so anyone there could \
             pose as a node; set cluster.secret to the same value on all nodes, or set all of {}, \
             or listen on a loopback address such as \"127.0.0.1:{}\"",
            PEER_TLS.join(", "),
            listen.port()
        ),
    })
}

fn same_listener(settings: &Settings) -> Option<SettingsConflict> {
    let (http, peers) = (settings.http.listen, settings.cluster.peer_listen);
    // The wildcard address of IPv6, `[::]`, covers all IPv4 addresses too.
    let covers = |all: SocketAddr, one: SocketAddr| {
        all.ip().is_unspecified() && (all.is_ipv6() || one.is_ipv4())
    };
    let same_address = http.ip() == peers.ip() || covers(http, peers) || covers(peers, http);
    // With port 0 the kernel chooses a free port for each listener, so there is no conflict.
    (same_address && http.port() == peers.port() && http.port() != 0).then(|| SettingsConflict {
        key: "cluster.peer_listen".into(),
        related_keys: vec!["http.listen".into()],
        message: format!(
            "found \"{peers}\", which http.listen = \"{http}\" already uses; expected another port"
        ),
    })
}

fn incomplete_members(settings: &Settings) -> Vec<SettingsConflict> {
    let mut found = Vec::new();
    for (id, member) in &settings.cluster.initial_members {
        let peer = format!("cluster.initial_members.{id}.peer");
        let http = format!("cluster.initial_members.{id}.http");
        let (present, missing) = match (member.peer.is_empty(), member.http.is_empty()) {
            (false, true) => (peer, http),
            (true, false) => (http, peer),
            _ => continue,
        };
        found.push(SettingsConflict {
            message: format!("found {present} without {missing}; set both"),
            key: present,
            related_keys: vec![missing],
        });
    }
    found
}

fn shared_addresses(settings: &Settings) -> Vec<SettingsConflict> {
    let mut found = Vec::new();
    let mut owners = BTreeMap::new();
    for (id, member) in &settings.cluster.initial_members {
        for (address, what) in [(&member.peer, "peer"), (&member.http, "http")] {
            let key = format!("cluster.initial_members.{id}.{what}");
            if address.is_empty() {
                continue;
            }
            if let Some(other) = owners.insert(address, key.clone()) {
                let message = format!(
                    "found \"{address}\", which is also {other}; expected an address of its own"
                );
                found.push(SettingsConflict {
                    key,
                    related_keys: vec![other],
                    message,
                });
            }
        }
    }
    found
}
