//! What a client has learned about its endpoints: which ones answer, and which cluster it believes.
//!
//! The rule is the same in the Python library:
//!
//! 1. Before its first request, a client asks all endpoints for their cluster, and fails if they differ.
//! 2. Each request names that cluster, so a node of another one does nothing, and the next node is asked.
//! 3. A restore gives the cluster a new ID. The client follows once an endpoint of its cluster names that ID,
//!    and no endpoint names another one. So two clients never hold a lock in a cluster each.

use std::collections::BTreeSet;

use super::cause::Cause;
use crate::Error;

#[derive(Default)]
pub(super) struct EndpointStates {
    /// The order in which the endpoints are asked; empty until the roll call.
    pub(super) order: Vec<String>,
    /// Those that have responded, and have not fallen silent since.
    pub(super) responding: BTreeSet<String>,
    pub(super) cluster: Option<String>,
    /// All endpoints that have named `cluster`.
    pub(super) members: BTreeSet<String>,
}

impl EndpointStates {
    pub(super) fn prefer(&mut self, endpoint: &str) {
        self.order.retain(|other| other != endpoint);
        self.order.insert(0, endpoint.to_owned());
        self.responding.insert(endpoint.to_owned());
    }

    pub(super) fn note_silence(&mut self, endpoint: &str) {
        self.order.sort_by_key(|other| other == endpoint);
        self.responding.remove(endpoint);
    }

    /// Notes the cluster that one response names. Fails if the client believes another one.
    pub(super) fn note(&mut self, endpoint: &str, cluster: &str) -> Result<(), Error> {
        let known = self.cluster.get_or_insert_with(|| cluster.to_owned());
        if known != cluster {
            let nodes = format!("{endpoint} of {cluster}, and earlier responses of {known}");
            return Err(Error::new(Cause::Clusters(nodes)));
        }
        if !self.members.contains(endpoint) {
            self.members.insert(endpoint.to_owned());
        }
        Ok(())
    }

    /// Notes the cluster that each endpoint names in a roll call, by rules 1 and 3.
    pub(super) fn note_all(&mut self, named: &[(&str, &str)]) -> Result<(), Error> {
        let Some((first, cluster)) = named.first() else {
            return Ok(());
        };
        if let Some((other, id)) = named.iter().find(|(_, id)| id != cluster) {
            let nodes = format!("{first} of {cluster}, {other} of {id}");
            return Err(Error::new(Cause::Clusters(nodes)));
        }
        let is_known = |(endpoint, _): &(&str, &str)| self.members.contains(*endpoint);
        if self.cluster.as_deref() != Some(cluster) && named.iter().any(is_known) {
            self.cluster = None;
            self.members.clear();
        }
        named
            .iter()
            .try_for_each(|(endpoint, id)| self.note(endpoint, id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_follows_a_restore_once_its_endpoints_agree_and_never_a_stranger() {
        let mut states = EndpointStates::default();
        for (named, believed) in [
            (&[("a", "restored"), ("b", "old")][..], None),
            (&[("a", "old"), ("b", "old")], Some("old")),
            (&[("c", "foreign")], Some("old")),
            (&[("a", "restored"), ("b", "old")], Some("old")),
            (&[("a", "restored")], Some("restored")),
            (&[("b", "old")], Some("restored")),
        ] {
            let is_accepted = states.note_all(named).is_ok();
            assert_eq!(states.cluster.as_deref(), believed, "{named:?}");
            assert_eq!(is_accepted, named.iter().all(|it| Some(it.1) == believed));
        }
    }
}
