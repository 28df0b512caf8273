//! This node as its peers know it: its ID and its process, with the parts that every connection
//! needs.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

use super::refusal_log::Refusals;
use super::transport::connector::Connector;
use super::transport::tls::PeerCertificates;
use crate::raft::identity::cluster_view::ClusterView;
use crate::raft::identity::http_addresses::HttpAddresses;
use crate::raft::identity::known_peers::KnownPeers;
use crate::raft::identity::peer_identities::PeerIdentities;
use crate::raft::identity::predecessors::Predecessors;
use crate::raft::identity::recorder::Recorder;
use crate::raft::identity::records;
use crate::raft::liveness::leader_contact::LeaderContact;
use crate::raft::start_error::StartError;
use aspen_base::config::values::Protection;
use aspen_base::model::compatibility;
use aspen_base::net::certificate::TlsError;
use aspen_base::protocol::peer::Process;
use aspen_migration::raft_log::Log;

/// This node, as its peers know it.
pub(crate) struct LocalNode {
    id: u64,
    process: Process,
    /// The [`Process::short_session`] of each of the latest starts on this data, newest first.
    pub(crate) history: Vec<u64>,
    pub(crate) connector: Connector,
    pub(crate) cluster: Arc<ClusterView>,
    /// The identities of the peers that this node has met.
    pub(crate) known: KnownPeers,
    pub(crate) predecessors: Predecessors,
    /// See [`records::add_run`].
    pub(crate) runs: Vec<(u64, u64)>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) leader_contact: LeaderContact,
    /// Signals that the connections to a peer may have to close.
    changes: watch::Sender<()>,
    /// Limits the log lines about refused peers and messages.
    pub(crate) refusals: Refusals,
    pub(crate) http: HttpAddresses,
}

impl LocalNode {
    /// A node without TLS, with a random incarnation.
    pub(crate) fn new(id: u64) -> Self {
        let (recorder, changes) = (Arc::new(Recorder::new(id)), watch::Sender::default());
        let cluster = Arc::new(ClusterView::new(id, Arc::clone(&recorder), changes.clone()));
        Self {
            id,
            process: Process {
                incarnation: rand::random(),
                session: rand::random(),
                feature_level: compatibility::feature_level(),
                starts: 0,
            },
            history: Vec::new(),
            connector: Connector::new(),
            known: KnownPeers::new(Arc::clone(&cluster), Arc::clone(&recorder), changes.clone()),
            predecessors: Predecessors::default(),
            runs: Vec::new(),
            cluster,
            recorder,
            leader_contact: LeaderContact::default(),
            changes,
            refusals: Refusals::default(),
            http: HttpAddresses::default(),
        }
    }

    /// Loads this node's identity and those of its peers from the Raft log, and counts this start.
    /// Later changes are recorded in that log.
    pub(crate) fn load_and_record_in(
        &mut self,
        log: &Log,
        path: PathBuf,
    ) -> Result<(), StartError> {
        self.process.incarnation = records::incarnation(log)?;
        (self.process.starts, self.history) = records::count_start(log, self.process)?;
        self.runs = records::add_run(log, self.process)?;
        self.predecessors = Predecessors::load(log)?;
        let incarnations = records::peer_incarnations(log, &path)?;
        let last_processes = records::last_processes(log, &path)?;
        *self.known.identities.write() =
            PeerIdentities::from_records(incarnations, &last_processes);
        self.recorder
            .log_and_path
            .get_or_init(|| (log.clone(), path));
        Ok(())
    }

    /// See [`Connector::configure_tls`].
    pub(crate) fn configure_tls(
        &mut self,
        protection: &Protection,
    ) -> Result<Vec<String>, TlsError> {
        self.connector.configure_tls(self.id, protection)
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// This node's incarnation and session.
    pub(crate) fn process(&self) -> Process {
        self.process
    }

    /// The highest feature level that each member can read; `None` for a member with which this
    /// process has had no handshake yet.
    pub(crate) fn feature_levels(
        &self,
        members: impl Iterator<Item = u64>,
    ) -> BTreeMap<u64, Option<u32>> {
        let identities = self.known.identities.read();
        let levels = members.map(|id| {
            if id == self.id {
                (id, Some(self.process.feature_level))
            } else {
                (id, identities.feature_level(id))
            }
        });
        levels.collect()
    }

    /// Resolves once a connection to or from node `id` has to close: that `session` or its
    /// certificate is no longer accepted, or this node is fenced.
    pub(crate) fn until_rejected(
        self: &Arc<Self>,
        id: u64,
        session: u128,
        certificates: Option<PeerCertificates>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (local, mut changes) = (Arc::clone(self), self.changes.subscribe());
        let until_distrusted = self.connector.until_distrusted(certificates);
        async move {
            let rejected = async {
                while local.accepts(id, session) {
                    // The sender lives as long as `local`.
                    let _ = changes.changed().await;
                }
            };
            match until_distrusted {
                Some(until_distrusted) => tokio::select! {
                    () = rejected => {}
                    () = until_distrusted => {}
                },
                None => rejected.await,
            }
        }
    }

    fn accepts(&self, id: u64, session: u128) -> bool {
        self.cluster.fenced().is_none() && self.known.identities.read().is_accepted(id, session)
    }
}
