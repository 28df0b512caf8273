//! This node, as its peers know it, and what it knows of them ([`PeerIdentities`]).
//!
//! Every node records with which data it met each member, before a vote or an entry goes either
//! way. `membership_watcher` sees to it that it meets all of them. A member that comes back with
//! other data is refused, and is barred once it hears of that. The way out is a new member with a
//! new id.
//!
//! The same happens to a node whose directory was restored from an older copy: it has too few
//! starts, or lacks entries that it has confirmed to the leader. And it happens to two processes
//! that run on copies of one directory.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::peer_identities::{Found, PeerIdentities};
use super::refusals::Refusals;
use super::tls::{Secured, Shown, Tls};
use crate::blocking::blocking;
use crate::certificate::TlsError;
use crate::config::settings::Protection;
use crate::format::peer::Process;
use crate::format::versions;
use crate::raft::start::StartError;
use crate::raft::start::identity_records::{self, Identity};
use crate::raft::transport::{Connection, Listener, Tcp, Transport, resolve};
use crate::storage::log::Log;
use crate::telemetry::{Chain, events};

/// This node, as its peers know it.
pub(in crate::raft) struct Local {
    id: u64,
    tls: Option<Tls>,
    transport: Arc<dyn Transport>,
    process: Process,
    /// The marks of the last processes on this data.
    pub(in crate::raft) history: Vec<u64>,
    /// The log in which changes are recorded.
    pub(in crate::raft) recorded_in: Option<(Log, PathBuf)>,
    /// Held while something is recorded.
    recording: Mutex<()>,
    /// When the last append of a leader came, heartbeats included. It counts even if a disk that
    /// hangs keeps this node from confirming it.
    leader_heard: parking_lot::Mutex<Option<Instant>>,
    /// Changes when a peer may no longer be welcome.
    changes: watch::Sender<()>,
    pub(in crate::raft) refusals: Refusals,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    /// None until it is known; then others can be talked to.
    cluster: Option<String>,
    /// Whether the cluster has not agreed on that id.
    provisional: bool,
    /// Whether this node joins the cluster of the first node that connects.
    joins: bool,
    members_at: Option<u64>,
    members: BTreeMap<u64, String>,
    feature_level: u32,
    identities: PeerIdentities,
    barred: Option<String>,
    removed_at: Option<u64>,
}

impl Local {
    /// Unprotected, and with data of its own.
    pub(in crate::raft) fn new(id: u64) -> Self {
        Self {
            id,
            tls: None,
            transport: Arc::new(Tcp),
            process: Process {
                incarnation: rand::random(),
                session: rand::random(),
                feature_level: versions::feature_level(),
                starts: 0,
            },
            history: Vec::new(),
            recorded_in: None,
            recording: Mutex::new(()),
            leader_heard: parking_lot::Mutex::default(),
            changes: watch::Sender::default(),
            refusals: Refusals::default(),
            state: RwLock::default(),
        }
    }

    /// Takes over what the log records of this node and of its peers, and records changes there.
    pub(in crate::raft) fn keep_in(&mut self, log: &Log, path: PathBuf) -> Result<(), StartError> {
        self.process.incarnation = identity_records::incarnation(log)?;
        (self.process.starts, self.history) = identity_records::count_start(log, self.process)?;
        let met = identity_records::met(log, &path)?;
        let last = identity_records::last_met(log, &path)?;
        self.state.write().identities = PeerIdentities::recorded(met, &last);
        self.recorded_in = Some((log.clone(), path));
        Ok(())
    }

    /// Reaches others, and is reached, by something else than TCP.
    pub(in crate::raft) fn reach_by(&mut self, transport: Arc<dyn Transport>) {
        self.transport = transport;
    }

    /// Says that it is another node than its certificate does.
    #[cfg(test)]
    pub(in crate::raft) fn speak_as(&mut self, id: u64) {
        self.id = id;
    }

    /// Speaks for another node.
    #[cfg(test)]
    pub(in crate::raft) fn pose_as(&mut self, process: Process) {
        self.process = process;
    }

    /// Has every connection use TLS, with a certificate on both ends. Returns warnings about this
    /// node's own, one sentence each.
    pub(in crate::raft) fn configure_tls(
        &mut self,
        protection: &Protection,
    ) -> Result<Vec<String>, TlsError> {
        let (tls, doubts) = Tls::load(self.id, protection)?;
        self.tls = Some(tls);
        Ok(doubts)
    }

    /// Takes over another secret or newer certificates. Connections that these refuse are closed.
    pub(in crate::raft) fn renew(&self, protection: &Protection) -> Result<Vec<String>, TlsError> {
        let renewed = self.tls.as_ref().map(|tls| tls.reload(protection));
        renewed.unwrap_or_else(|| Ok(Vec::new()))
    }

    /// Connects to `address`, unprotected as yet.
    pub(in crate::raft) async fn connect(&self, address: &str) -> io::Result<Box<dyn Connection>> {
        let mut reached = resolve(address).await?;
        let protected = self.tls.is_some();
        reached.retain(|address| protected || address.ip().to_canonical().is_loopback());
        if reached.is_empty() {
            let why = "it is on another machine, to which nothing is said unprotected: set \
                       cluster.secret, or cluster.tls_certificate, cluster.tls_key and cluster.tls_ca";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        self.transport.connect(reached).await
    }

    /// Protects a connection to node `id`, if connections are.
    pub(in crate::raft) async fn connect_tls(
        &self,
        stream: Box<dyn Connection>,
        id: u64,
    ) -> io::Result<Secured> {
        match &self.tls {
            Some(tls) => tls.connect(stream, id).await,
            None => Ok((stream, None)),
        }
    }

    /// Listens for other nodes.
    pub(in crate::raft) async fn listen(
        &self,
        address: SocketAddr,
    ) -> Result<Box<dyn Listener>, StartError> {
        let listen = |source| StartError::Listen { address, source };
        self.transport.listen(address).await.map_err(listen)
    }

    /// Protects a connection from another node, if connections are. Which node that is comes later.
    pub(in crate::raft) async fn accept(&self, stream: Box<dyn Connection>) -> io::Result<Secured> {
        match &self.tls {
            Some(tls) => tls.accept(stream).await,
            None => Ok((stream, None)),
        }
    }

    /// Why a connection failed, if that can be told from how it did.
    pub(in crate::raft) fn explain(&self, error: &io::Error) -> Option<&'static str> {
        self.tls.as_ref()?.explain(error)
    }

    pub(in crate::raft) fn id(&self) -> u64 {
        self.id
    }

    /// Which data this node has, and which process it is.
    pub(in crate::raft) fn process(&self) -> Process {
        self.process
    }

    /// Sets the cluster's id in memory.
    pub(in crate::raft) fn join(&self, cluster: &str, provisional: bool) {
        let mut state = self.state.write();
        state.cluster = Some(cluster.to_owned());
        state.provisional = provisional;
    }

    /// From now on this node joins the cluster of the first node that connects.
    pub(in crate::raft) fn wait_for_cluster(&self) {
        self.state.write().joins = true;
    }

    pub(in crate::raft) fn cluster(&self) -> Option<String> {
        self.state.read().cluster.clone()
    }

    /// The id on which the cluster has agreed.
    pub(in crate::raft) fn agreed_cluster(&self) -> Option<String> {
        self.cluster().filter(|_| !self.is_provisional())
    }

    pub(in crate::raft) fn is_provisional(&self) -> bool {
        self.state.read().provisional
    }

    /// Whether a node without a cluster takes that of whoever connects.
    pub(in crate::raft) fn joins(&self) -> bool {
        self.state.read().joins
    }

    /// The membership that this node knows.
    pub(in crate::raft) fn set_members(&self, at: Option<u64>, members: BTreeMap<u64, String>) {
        let mut state = self.state.write();
        (state.members_at, state.members) = (at, members);
    }

    /// Notes that there is a leader, which may be this node.
    pub(in crate::raft) fn hear_leader(&self) {
        *self.leader_heard.lock() = Some(Instant::now());
    }

    /// Whether a majority has let this process in: it has elected it, or its leader.
    pub(in crate::raft) fn is_admitted(&self) -> bool {
        self.leader_heard.lock().is_some()
    }

    /// How long the leader that this node follows has been silent; none if it was never heard.
    pub(in crate::raft) fn leader_silence(&self) -> Option<Duration> {
        self.leader_heard.lock().map(|at| at.elapsed())
    }

    /// The feature level that the cluster uses, as far as this node knows.
    pub(in crate::raft) fn feature_level(&self) -> u32 {
        self.state.read().feature_level
    }

    pub(in crate::raft) fn set_feature_level(&self, level: u32) {
        self.state.write().feature_level = level;
    }

    /// The highest feature level that each of these nodes reads; none of one not heard of yet.
    pub(in crate::raft) fn feature_levels(
        &self,
        members: impl Iterator<Item = u64>,
    ) -> BTreeMap<u64, Option<u32>> {
        let state = self.state.read();
        let levels = members.map(|id| match id == self.id {
            true => (id, Some(self.process.feature_level)),
            false => (id, state.identities.feature_level(id)),
        });
        levels.collect()
    }

    pub(in crate::raft) fn members_at(&self) -> Option<u64> {
        self.state.read().members_at
    }

    /// A member's address in the membership; empty if it is none.
    pub(in crate::raft) fn address_of(&self, id: u64) -> String {
        self.state
            .read()
            .members
            .get(&id)
            .cloned()
            .unwrap_or_default()
    }

    pub(in crate::raft) fn is_member(&self, id: u64) -> bool {
        self.state.read().members.contains_key(&id)
    }

    /// Why this node takes no part in the cluster, if it is barred.
    pub(in crate::raft) fn barred(&self) -> Option<String> {
        self.state.read().barred.clone()
    }

    pub(in crate::raft) fn bar(&self, why: &str) {
        let mut state = self.state.write();
        if state.barred.is_none() {
            state.barred = Some(why.to_owned());
            drop(state);
            self.changes.send_replace(());
            tracing::error!(
                MESSAGE_ID = events::NODE_BARRED,
                ASPEN_MEMBER = self.id,
                "This node takes no part in the cluster: {why}"
            );
        }
    }

    /// Whether another node knows a later membership, to which this one does not belong.
    pub(in crate::raft) fn is_removed(&self) -> bool {
        let state = self.state.read();
        state.removed_at > state.members_at
    }

    /// Another node knows a membership to which this node does not belong.
    pub(in crate::raft) fn removed(&self, at: u64) {
        let mut state = self.state.write();
        let known = state.members_at.is_some() && Some(at) > state.members_at;
        if known && Some(at) > state.removed_at {
            state.removed_at = Some(at);
            drop(state);
            tracing::warn!(
                MESSAGE_ID = events::NODE_REMOVED,
                ASPEN_MEMBER = self.id,
                "This node is not a member of the cluster any more (since entry {at}); stop it, \
                 or add it again with `aspenctl members add` on a member"
            );
        }
    }

    /// Makes `cluster` this node's cluster, for ever if the cluster has agreed on that id.
    pub(in crate::raft) async fn record_cluster(
        &self,
        cluster: &str,
        agreed: bool,
    ) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        {
            let state = self.state.read();
            let definitive = state.cluster.is_some() && !state.provisional;
            match &state.cluster {
                Some(ours) if definitive && ours == cluster => return Ok(()),
                Some(ours) if definitive => return Err(format!("this is cluster {ours}")),
                Some(ours) if !agreed && ours == cluster => return Ok(()),
                _ => tracing::info!("This node is of cluster {cluster}"),
            }
        }
        let identity = Identity {
            node_id: self.id,
            cluster_id: cluster.to_owned(),
            provisional: !agreed,
            since: None,
        };
        self.record(move |log, path| identity_records::record(log, &identity, path))
            .await?;
        self.join(cluster, !agreed);
        Ok(())
    }

    /// Whether it is recorded with which data node `id` was met.
    pub(in crate::raft) fn has_met(&self, id: u64) -> bool {
        self.state.read().identities.is_recorded(id)
    }

    /// Whether the data of node `id`, a member, is recorded, and its current process known.
    pub(in crate::raft) fn knows_process(&self, id: u64) -> bool {
        self.has_met(id) && self.session(id).is_some()
    }

    /// What a process is that speaks as node `id`, on data with this history.
    pub(in crate::raft) fn find(&self, id: u64, process: Process, history: &[u64]) -> Found {
        self.state.read().identities.find(id, process, history)
    }

    /// The current process of node `id`.
    pub(in crate::raft) fn session(&self, id: u64) -> Option<u128> {
        self.state.read().identities.session(id)
    }

    /// Makes `process` the current one of node `id`, unless `before` was replaced meanwhile.
    pub(in crate::raft) async fn meet(
        &self,
        id: u64,
        process: Process,
        before: Option<u128>,
    ) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        let current = self.session(id);
        if current != before && current != Some(process.session) {
            return Err(format!(
                "node {id} was started meanwhile; this is tried again"
            ));
        }
        let is_new = {
            let mut state = self.state.write();
            state.identities.take(id, process);
            state.members.contains_key(&id) && !state.identities.is_recorded(id)
        };
        self.changes.send_replace(());
        if is_new {
            self.keep(id).await?;
        }
        if let Some((log, _)) = self
            .recorded_in
            .as_ref()
            .filter(|_| current != Some(process.session) && self.has_met(id))
        {
            identity_records::save_last_met(log, &self.state.read().identities.last());
        }
        Ok(())
    }

    /// Records the data of node `id`, now a member, if it was met earlier. Returns whether it was.
    pub(in crate::raft) async fn keep_met(&self, id: u64) -> bool {
        let _recording = self.recording.lock().await;
        let was_met = self.state.read().identities.incarnation(id).is_some();
        was_met && self.keep(id).await.is_ok()
    }

    /// Records with which data node `id` was met, a member.
    async fn keep(&self, id: u64) -> Result<(), String> {
        let mut recorded = self.state.read().identities.to_record();
        recorded.extend(
            self.state
                .read()
                .identities
                .incarnation(id)
                .map(|known| (id, known)),
        );
        self.record(move |log, path| identity_records::record_met(log, &recorded, path))
            .await?;
        self.state.write().identities.keep(id);
        Ok(())
    }

    /// Two processes speak as node `id` at once.
    pub(in crate::raft) fn double(&self, id: u64, sessions: [u128; 2]) {
        self.state.write().identities.double(id, sessions);
        self.changes.send_replace(());
    }

    /// Node `id` has lost what it confirmed: from now on, whatever it has is other data.
    pub(in crate::raft) async fn disown(&self, id: u64) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        self.state.write().identities.disown(id);
        self.changes.send_replace(());
        let recorded = self.state.read().identities.to_record();
        self.record(move |log, path| identity_records::record_met(log, &recorded, path))
            .await
    }

    /// Resolves once a connection to or from node `id` has to close: this process of it, or what it
    /// has shown, counts no longer.
    pub(in crate::raft) fn unwelcome(
        self: &Arc<Self>,
        id: u64,
        session: u128,
        shown: Option<Shown>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (local, mut changes) = (Arc::clone(self), self.changes.subscribe());
        let distrusted = self.tls.as_ref().zip(shown);
        let distrusted = distrusted.map(|(tls, shown)| tls.distrusted(shown));
        async move {
            let left = async {
                loop {
                    {
                        let state = local.state.read();
                        if state.barred.is_some() || !state.identities.is_welcome(id, session) {
                            return;
                        }
                    }
                    // The sender lives as long as `local_node`.
                    let _ = changes.changed().await;
                }
            };
            match distrusted {
                Some(distrusted) => tokio::select! {
                    () = left => {}
                    () = distrusted => {}
                },
                None => left.await,
            }
        }
    }

    async fn record(
        &self,
        write: impl FnOnce(&Log, &std::path::Path) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), String> {
        let Some((log, path)) = self.recorded_in.clone() else {
            return Ok(());
        };
        let written = blocking(move || write(&log, &path)).await;
        match written {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Chain(&error).to_string()),
            Err(_) => Err("the node is stopping".into()),
        }
    }
}
