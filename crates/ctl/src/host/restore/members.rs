//! Finds the members of the cluster that a restore replaces. It reads and changes nothing.
//!
//! The new cluster has one member, and knows no others. So the restore writes them into the member's copy of
//! the cluster file, from which `join --via` brings them back.
//!
//! A learner keeps its role only if its machine still has its data or `/etc/aspen`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::host::cluster::{history, port_of};
use aspen_base::config::cluster_file::{ClusterFile, MemberLine};
use aspen_base::config::known_members::KnownMembers;

type Lines = BTreeMap<u64, MemberLine>;

/// The lists of members that a machine has, the most current one first. Each may be empty.
pub(in crate::host) struct MemberSources {
    pub(crate) id: u64,
    pub(crate) listen: SocketAddr,
    /// The node's own peer address in its configuration.
    pub(crate) configured: Option<String>,
    pub(crate) running: Lines,
    pub(crate) in_data: Lines,
    pub(crate) known: KnownMembers,
    pub(crate) in_backup: Lines,
    pub(crate) copy: Option<ClusterFile>,
}

#[derive(Default)]
pub(in crate::host) struct FormerCluster {
    /// Where the other members reach this node.
    pub(crate) own_peer: String,
    pub(crate) members: Lines,
    /// The member's copy of the cluster file, if it has to change.
    pub(crate) new_copy: Option<ClusterFile>,
}

impl MemberSources {
    /// `is_local` says whether an address leads to this machine.
    pub(crate) fn choose(self, is_local: impl Fn(&str) -> bool) -> FormerCluster {
        let listed = self
            .copy
            .as_ref()
            .map(|copy| copy.members.clone())
            .unwrap_or_default();
        let own_peer = self.own_peer(&listed, is_local);
        let known = self.known.last_cluster();
        // A cluster of one may be the result of an earlier attempt, or of a start on an empty disk.
        let present = [&self.running, &self.in_data]
            .into_iter()
            .filter(|lines| lines.len() > 1);
        let mut sources = present
            .chain([&known])
            .chain(Some(&self.in_backup).filter(|lines| lines.len() > 1));
        // A list without this machine is of another cluster, whose machines must be left alone.
        let found = sources
            .find(|lines| lines.values().any(|line| line.peer == own_peer))
            .unwrap_or(&listed);
        let mut members = Lines::new();
        for (id, line) in found {
            // A member that has replaced another keeps that one's line.
            let same = listed.iter().find(|(other, listed)| {
                listed.peer == line.peer && (*other == id || !found.contains_key(other))
            });
            let with_api = self
                .known
                .lines()
                .find(|known| known.peer == line.peer && line.http.is_none());
            let (id, line) = same.unwrap_or((id, with_api.unwrap_or(line)));
            members.insert(*id, line.clone());
        }
        let new_copy = self
            .copy
            .filter(|copy| copy.members != members)
            .map(|mut copy| {
                copy.members.clone_from(&members);
                history::record(&mut copy);
                copy
            });
        FormerCluster {
            own_peer,
            members,
            new_copy,
        }
    }

    fn own_peer(&self, listed: &Lines, is_local: impl Fn(&str) -> bool) -> String {
        let by_id = [&self.in_data, &self.known.members]
            .into_iter()
            .filter_map(|lines| lines.get(&self.id));
        // A node that listens on one address is reached there, whatever the backup has.
        let in_backup = self
            .in_backup
            .values()
            .take_while(|_| self.listen.ip().is_unspecified());
        let by_host = listed
            .values()
            .chain(in_backup)
            .filter(|line| is_local(&line.peer));
        let is_usable = |peer: &String| {
            let is_wildcard = peer
                .parse()
                .is_ok_and(|peer: SocketAddr| peer.ip().is_unspecified());
            port_of(peer) == Some(self.listen.port()) && !is_wildcard
        };
        let mut stored = by_id.chain(by_host).map(|line| line.peer.clone());
        self.configured
            .clone()
            .or_else(|| stored.find(is_usable))
            .unwrap_or_else(|| self.listen.to_string())
    }
}
