//! Nodes in one process that form a cluster over real connections.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod catch_up;
mod comparison;
mod consensus_suite;
mod corrupt_snapshot;
mod identity;
mod leadership;
mod members;
mod replication;
mod slow_network;
mod stale_data;
mod stop;
mod untrusted_peers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use self::consensus_suite::fresh;
use super::{AppliedWrite, Consistency, Node, Options, RaftStatus, RequestError};
use crate::raft::start::cluster_formation::initial_membership;
use aspen_base::config::values::{Backend, PeerFiles, Protection, Secret};
use aspen_base::fs::names::DataDir;
use aspen_base::model::entry::{Entry, Payload, Request};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::in_a_test;
use aspen_migration::raft_log::Log;
use common::authority::Authority;
use common::memory::quick_dir;

/// The timeout for conditions that must become true eventually.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An election timeout so long that no node suspects another, even on a busy machine.
const SLOW_ELECTION: Duration = Duration::from_millis(2_500);

const SECRET: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";

/// Nodes by id, running or not.
struct Cluster {
    addresses: BTreeMap<u64, String>,
    backends: Vec<Backend>,
    dirs: Vec<tempfile::TempDir>,
    running: BTreeMap<u64, Node>,
    log_keep: u64,
    /// How long followers wait for a leader.
    election_timeout: Duration,
    tls: Option<Authority>,
    /// Where the others find a node instead of where it listens.
    detours: BTreeMap<u64, String>,
    /// Where one node finds another instead.
    relays: BTreeMap<(u64, u64), String>,
}

/// Loopback addresses of this test's own, whatever else runs: 127/8 is large.
fn addresses(count: u64) -> BTreeMap<u64, String> {
    let (second, third) = common::node::own_network();
    let address = |id| (id, format!("127.{second}.{third}.{id}:7000"));
    (1..=count).map(address).collect()
}

impl Cluster {
    fn new(backends: &[Backend]) -> Self {
        let dirs = backends.iter().map(|_| quick_dir());
        Self {
            addresses: addresses(backends.len() as u64),
            backends: backends.to_vec(),
            dirs: dirs.collect(),
            running: BTreeMap::new(),
            log_keep: 64 << 20,
            election_timeout: Duration::from_millis(600),
            tls: None,
            detours: BTreeMap::new(),
            relays: BTreeMap::new(),
        }
    }

    async fn all(backends: &[Backend]) -> Self {
        Self::new(backends).started().await
    }

    async fn slow_to_elect(backends: &[Backend]) -> Self {
        let mut cluster = Self::new(backends);
        cluster.election_timeout = SLOW_ELECTION;
        let cluster = cluster.started().await;
        // The first election may take longer than a request waits for it, and its winner may be
        // deposed by a second candidate. A leader whose entry all nodes have applied stays.
        cluster.id().await;
        for node in cluster.nodes() {
            eventually_async("a ready node", || async { node.ready().await.is_ok() }).await;
        }
        cluster.leader().await;
        cluster
    }

    async fn started(mut self) -> Self {
        for id in 1..=self.backends.len() as u64 {
            self.start(id).await;
        }
        self
    }

    fn options(&self, id: u64) -> Options {
        let mut members = self.addresses.clone();
        members.extend(self.detours.clone());
        let relays = self.relays.iter().filter(|((from, _), _)| *from == id);
        members.extend(relays.map(|((_, to), relay)| (*to, relay.clone())));
        Options {
            members,
            protection: Some(match &self.tls {
                Some(tls) => Protection::Certificates(files_of(tls, id)),
                None => secret(SECRET),
            }),
            election_timeout: self.election_timeout,
            log_keep: self.log_keep,
            ..Options::new(id, self.addresses[&id].parse().unwrap())
        }
    }

    async fn start(&mut self, id: u64) {
        let at = usize::try_from(id).unwrap() - 1;
        let dir = DataDir::new(self.dirs[at].path());
        let started =
            Node::start_with(&dir, fresh(&dir, self.backends[at]), self.options(id)).await;
        self.running.insert(id, started.unwrap());
    }

    /// Starts node `id` on a log in which a leader has written once, as a legacy node has it. Such nodes
    /// need only a majority to form their cluster.
    async fn start_with_entries(&mut self, id: u64) {
        let dir = DataDir::new(self.dirs[usize::try_from(id).unwrap() - 1].path());
        let log = in_a_test(|| Log::open(&dir.raft_log(), None)).unwrap();
        let members = Payload::Membership(initial_membership(&self.addresses));
        let entries = (0..)
            .zip([members, Payload::Blank])
            .map(|(index, payload)| Entry {
                log_id: LogId::of(0, 1, index),
                payload,
            });
        let (done, appended) = tokio::sync::oneshot::channel();
        log.append(
            entries.collect(),
            Box::new(|result| done.send(result).unwrap()),
        );
        appended.await.unwrap().unwrap();
        log.close().unwrap();
        self.start(id).await;
    }

    async fn stop(&mut self, id: u64) {
        let node = self.running.remove(&id).unwrap();
        node.stop().await.unwrap();
    }

    fn node(&self, id: u64) -> &Node {
        &self.running[&id]
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.running.values()
    }

    /// The leader, once all running nodes agree on it.
    async fn leader(&self) -> u64 {
        eventually("a leader", || {
            // The terms must agree, too: a node may not know yet that the same leader was elected
            // again.
            let all = self.nodes().map(|node| node.status());
            let mut leaders: Vec<_> = all.map(|status| (status.leader, status.term)).collect();
            leaders.dedup();
            match leaders[..] {
                [(Some(id), _)] if self.running.contains_key(&id) => Some(id),
                _ => None,
            }
        })
        .await
    }

    /// The id on which all that run have agreed.
    async fn id(&self) -> String {
        eventually("an id of the cluster", || {
            let mut ids: Vec<_> = self.nodes().map(|node| node.status().cluster_id).collect();
            ids.dedup();
            let one = ids.len() == 1 && !ids[0].is_empty();
            one.then(|| ids.remove(0))
        })
        .await
    }

    /// A running node that is not the leader.
    async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.running.keys().find(|id| **id != leader).unwrap()
    }
}

/// The peer settings of a node with this secret.
fn secret(text: &str) -> Protection {
    Protection::Secret {
        own: Secret::new(text),
        second: None,
    }
}

/// Polls until `poll` returns a value.
async fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let found = async {
        loop {
            if let Some(found) = poll() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, found).await;
    found.unwrap_or_else(|_| panic!("there never was {what}"))
}

/// Returns once `poll` is true.
async fn eventually_async<F: Future<Output = bool>>(what: &str, mut poll: impl FnMut() -> F) {
    let found = async {
        while !poll().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, found).await;
    found.unwrap_or_else(|_| panic!("there never was {what}"));
}

/// The files of the certificate that `authority` has signed under the name `id`.
fn files_of(authority: &Authority, id: u64) -> PeerFiles {
    let [certificate, key] = authority.files(&id.to_string());
    PeerFiles {
        certificate,
        key,
        ca: authority.ca_file(),
        crl: None,
    }
}

async fn set(node: &Node, key: &str, value: &str) -> Result<AppliedWrite, RequestError> {
    let (key, value) = (key.to_owned(), value.to_owned());
    node.write(Request::Set { key, value }).await
}

async fn get(node: &Node, key: &str) -> Option<String> {
    let got = node.get(key.to_owned(), Consistency::Linearizable).await;
    got.unwrap()
}

fn applied(status: &RaftStatus) -> u64 {
    status.last_applied.map_or(0, |id| id.index)
}
