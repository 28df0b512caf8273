//! Makes sure that a new member can reach the leader at the leader's address in the membership.
//!
//! A node that was alone may have stored a loopback address, as a restore without `--peer` does. The
//! leader still reaches the new member, so adding the member would succeed. But the new member could
//! forward no request to the leader, and the fault would show only afterwards.

use std::net::SocketAddr;

use super::change;
use crate::raft::context::Context;
use crate::raft::liveness::leadership_transfer::leader_metrics;
use aspen_base::protocol::peer::CommandRefusal;

/// The address that a restore stores if it is given none. Any other address that differs from the
/// listening address may belong to a proxy, but nobody chose this one.
const DEFAULT_ADDRESS: &str = "127.0.0.1:7000";

/// Whether a new member can use the leader's stored address.
#[derive(Debug, PartialEq, Eq)]
enum OwnAddress {
    Usable,
    ReplaceWith(String),
    /// The stored address is not usable, and the configuration names no better address.
    Unknown,
}

/// If the node at `newcomer` could not reach this leader at its stored address, stores a better address
/// in the membership. Refuses the change if no better address is known.
pub(crate) async fn prepare_for(context: &Context, newcomer: &str) -> Result<(), CommandRefusal> {
    let id = context.id;
    let metrics = leader_metrics(&context.raft)?;
    let Some(own) = metrics.membership_config.get_node(&id) else {
        return Ok(());
    };
    let stored = &own.addr;
    let configured = context.peers.address(id, stored);
    match judge(stored, &configured, context.peer_listen, newcomer) {
        OwnAddress::Usable => Ok(()),
        OwnAddress::ReplaceWith(better) => {
            change::set_member(context, id, &better, true, false).await
        }
        OwnAddress::Unknown => Err(CommandRefusal::Refused(format!(
            "the node at {newcomer} could not reach the leader, node {id}, which has the address \
             {stored} and listens on {}. Make its cluster.peer_listen an address that the new \
             node reaches, if it is none. Then store that address, and repeat the request: \
             aspenctl members add {id} HOST:PORT",
            context.peer_listen
        ))),
    }
}

/// Decides whether the node at `newcomer` can use the leader's `stored` address. `configured` is the
/// leader's address in `cluster.initial_members`, or else the same as `stored`.
fn judge(stored: &str, configured: &str, listen: SocketAddr, newcomer: &str) -> OwnAddress {
    let is_usable = |address: &str| {
        if !is_loopback(newcomer) {
            return !is_loopback(address);
        }
        address != DEFAULT_ADDRESS || leads_to(address, listen)
    };
    if is_usable(stored) {
        return OwnAddress::Usable;
    }
    if is_usable(configured) {
        return OwnAddress::ReplaceWith(configured.to_owned());
    }
    let is_concrete = !listen.ip().is_unspecified() && listen.port() != 0;
    if is_concrete && is_usable(&listen.to_string()) {
        return OwnAddress::ReplaceWith(listen.to_string());
    }
    OwnAddress::Unknown
}

fn is_loopback(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    }
}

fn leads_to(address: &str, listen: SocketAddr) -> bool {
    address.parse().is_ok_and(|address: SocketAddr| {
        address == listen || listen.ip().is_unspecified() && address.port() == listen.port()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::OwnAddress::{ReplaceWith, Unknown, Usable};
    use super::*;

    #[test]
    fn a_loopback_address_stays_only_if_the_new_member_can_use_it() {
        let replace = |address: &str| ReplaceWith(address.to_owned());
        for (stored, listen, newcomer, expected) in [
            (
                DEFAULT_ADDRESS,
                "10.0.0.1:7000",
                "db2:1",
                replace("10.0.0.1:7000"),
            ),
            (
                "localhost:1",
                "10.0.0.1:1",
                "10.0.0.2:1",
                replace("10.0.0.1:1"),
            ),
            (
                DEFAULT_ADDRESS,
                "127.0.0.1:1",
                "[::1]:2",
                replace("127.0.0.1:1"),
            ),
            (DEFAULT_ADDRESS, "0.0.0.0:7000", "db2:1", Unknown),
            (DEFAULT_ADDRESS, DEFAULT_ADDRESS, "db2:1", Unknown),
            (DEFAULT_ADDRESS, "0.0.0.0:7000", "localhost:2", Usable),
            (DEFAULT_ADDRESS, DEFAULT_ADDRESS, "127.0.0.1:2", Usable),
            // A proxy, or a translated address.
            ("127.0.0.1:9", "127.0.0.1:1", "127.0.0.1:2", Usable),
            ("db1:9", "10.0.0.1:1", "db2:1", Usable),
        ] {
            let judged = judge(stored, stored, listen.parse().unwrap(), newcomer);
            assert_eq!(judged, expected, "{stored} {listen} {newcomer}");
        }
        let listen = "0.0.0.0:1".parse().unwrap();
        assert_eq!(
            judge(DEFAULT_ADDRESS, "db1:1", listen, "db2:1"),
            replace("db1:1")
        );
    }
}
