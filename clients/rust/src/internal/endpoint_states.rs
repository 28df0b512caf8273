//! What a client has learned about its endpoints: which ones answer, and of which cluster they are.

use std::collections::BTreeSet;

use serde_json::Value;

use super::cause::Cause;
use crate::Error;

#[derive(Default)]
pub(super) struct EndpointStates {
    /// The order in which the endpoints are asked; empty until the roll call.
    pub(super) order: Vec<String>,
    /// Those that were asked for their cluster, and have not fallen silent since.
    pub(super) checked: BTreeSet<String>,
    /// The cluster's ID, and the first endpoint that has reported it.
    cluster: Option<(String, String)>,
    /// All endpoints that have reported this ID.
    members: BTreeSet<String>,
}

impl EndpointStates {
    pub(super) fn prefer(&mut self, endpoint: &str) {
        self.order.retain(|other| other != endpoint);
        self.order.insert(0, endpoint.to_owned());
        self.checked.insert(endpoint.to_owned());
    }

    pub(super) fn note_silence(&mut self, endpoint: &str) {
        self.order.sort_by_key(|other| other == endpoint);
        self.checked.remove(endpoint);
    }

    /// A restore gives the cluster a new ID. Forgets the former ID if a known member reports another.
    pub(super) fn follow_restore(&mut self, endpoint: &str, status: &Result<Value, Error>) {
        if let (Some((known, _)), Some(id)) = (&self.cluster, serving_cluster(status))
            && known != id
            && self.members.contains(endpoint)
        {
            self.cluster = None;
            self.members.clear();
            self.checked.clear();
        }
    }

    /// Records an endpoint's response to `/status`. Fails if it is of another cluster.
    pub(super) fn note(
        &mut self,
        endpoint: &str,
        status: &Result<Value, Error>,
    ) -> Result<(), Error> {
        if let Some(id) = serving_cluster(status) {
            let first = || (id.to_owned(), endpoint.to_owned());
            let (known, other) = self.cluster.get_or_insert_with(first);
            if known != id && other == endpoint {
                let change = format!(
                    "{endpoint} of {known} at first, and now of {id}; after a restore, just run the command again"
                );
                return Err(Error::new(Cause::Clusters(change)));
            }
            if known != id {
                let nodes = format!("{other} of {known}, {endpoint} of {id}");
                return Err(Error::new(Cause::Clusters(nodes)));
            }
            self.members.insert(endpoint.to_owned());
        }
        // An endpoint that refuses to tell, such as a proxy for the keys alone, may still be used.
        if !status.as_ref().is_err_and(Error::is_retryable) {
            self.checked.insert(endpoint.to_owned());
        }
        Ok(())
    }
}

/// A node that has just started, waits to be added, or is fenced, serves no cluster.
fn serving_cluster(status: &Result<Value, Error>) -> Option<&str> {
    match status {
        Ok(status) if status["barred"].is_null() => status["cluster_id"].as_str(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_member_can_introduce_a_new_cluster_id() {
        let mut endpoint_states = EndpointStates::default();
        for (endpoint, id, is_accepted) in [
            ("a", "old", true),
            ("b", "old", true),
            ("c", "foreign", false),
            ("b", "restored", true),
            ("a", "old", false),
            ("a", "restored", true),
        ] {
            let status = Ok(serde_json::json!({ "cluster_id": id }));
            endpoint_states.follow_restore(endpoint, &status);
            assert_eq!(
                endpoint_states.note(endpoint, &status).is_ok(),
                is_accepted,
                "{endpoint} of {id}"
            );
        }
    }
}
