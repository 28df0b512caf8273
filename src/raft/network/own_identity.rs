//! This node's own identity, and what it knows about its peers ([`PeerIdentities`]).
//!
//! A node records a member's incarnation in the handshake, before they exchange a vote or an entry.
//! If it learns only later that the peer is a member, `membership_watcher` records it then. A
//! member that comes back with a different incarnation is refused, and is barred once it learns of
//! the refusal. The operator must then replace it with a new member that has a new id.
//!
//! A node is also barred if its directory was restored from an older copy: its history lacks a
//! start that a peer has seen, or it lacks entries that it has acknowledged to the leader. Two
//! processes that run on copies of one directory are both barred. `leader_contact` says when it is
//! too late to bar an older copy.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{Mutex, watch};

use super::leader_contact::LeaderContact;
use super::peer_identities::{PeerIdentities, ProcessClass, other_data_message};
use super::refusal_log::Refusals;
use super::tls::{PeerCertificates, PeerTls, Secured};
use crate::blocking_pool::blocking;
use crate::certificate::TlsError;
use crate::config::settings::Protection;
use crate::format::compatibility;
use crate::format::peer::Process;
use crate::raft::start_checks::StartError;
use crate::raft::start_checks::identity_records::{self, NodeIdentity};
use crate::raft::tcp_transport::{Connection, Listener, Tcp, Transport, resolve};
use crate::storage::log::Log;
use crate::telemetry::{Chain, events};

const TARGET: &str = "aspen::raft::network::own_identity";

/// This node, as its peers know it.
pub(in crate::raft) struct LocalNode {
    id: u64,
    tls: Option<PeerTls>,
    transport: Arc<dyn Transport>,
    process: Process,
    /// The [`Process::short_session`] of each of the latest starts on this data, newest first.
    pub(in crate::raft) history: Vec<u64>,
    /// The Raft log, which stores the cluster id and the peers' identities, and its path.
    pub(in crate::raft) log_and_path: Option<(Log, PathBuf)>,
    /// Held while the cluster id or a peer's identity is changed and written to the Raft log.
    recording: Mutex<()>,
    pub(in crate::raft) leader_contact: LeaderContact,
    /// Signals that the connections to a peer may have to close.
    changes: watch::Sender<()>,
    pub(in crate::raft) refusals: Refusals,
    pub(in crate::raft) http: crate::raft::http_addresses::HttpAddresses,
    state: RwLock<LocalState>,
}

#[derive(Default)]
struct LocalState {
    /// The cluster's id; `None` until it is known. This node needs it to connect to others.
    cluster: Option<String>,
    /// True while the cluster has not yet agreed on the id in `cluster`.
    provisional: bool,
    /// See [`LocalNode::set_joining`].
    joins: bool,
    /// The log index of the membership in `members`; `None` while the Raft log has none.
    membership_index: Option<u64>,
    members: BTreeMap<u64, String>,
    feature_level: u32,
    identities: PeerIdentities,
    barred: Option<String>,
    /// The log index of the latest membership without this node that a peer has reported.
    removed_at: Option<u64>,
}

impl LocalNode {
    /// A node without TLS, with a random incarnation.
    pub(in crate::raft) fn new(id: u64) -> Self {
        Self {
            id,
            tls: None,
            transport: Arc::new(Tcp),
            process: Process {
                incarnation: rand::random(),
                session: rand::random(),
                feature_level: compatibility::feature_level(),
                starts: 0,
            },
            history: Vec::new(),
            log_and_path: None,
            recording: Mutex::new(()),
            leader_contact: LeaderContact::default(),
            changes: watch::Sender::default(),
            refusals: Refusals::default(),
            http: Default::default(),
            state: RwLock::default(),
        }
    }

    /// Loads this node's identity and those of its peers from the Raft log, and counts this start.
    /// Later changes are recorded in that log.
    pub(in crate::raft) fn load_and_record_in(
        &mut self,
        log: &Log,
        path: PathBuf,
    ) -> Result<(), StartError> {
        self.process.incarnation = identity_records::incarnation(log)?;
        (self.process.starts, self.history) = identity_records::count_start(log, self.process)?;
        let incarnations = identity_records::peer_incarnations(log, &path)?;
        let last_processes = identity_records::last_processes(log, &path)?;
        self.state.write().identities = PeerIdentities::from_records(incarnations, &last_processes);
        self.log_and_path = Some((log.clone(), path));
        Ok(())
    }

    /// Replaces TCP with another transport, for outgoing and incoming connections.
    pub(in crate::raft) fn set_transport(&mut self, transport: Arc<dyn Transport>) {
        self.transport = transport;
    }

    /// Enables mutual TLS on every connection. Returns warnings about this node's certificate, one
    /// sentence each.
    pub(in crate::raft) fn configure_tls(
        &mut self,
        protection: &Protection,
    ) -> Result<Vec<String>, TlsError> {
        let (tls, warnings) = PeerTls::load(self.id, protection)?;
        self.tls = Some(tls);
        Ok(warnings)
    }

    /// Loads a new secret or certificates. Connections to peers that are no longer trusted close.
    pub(in crate::raft) fn reload_tls(
        &self,
        protection: &Protection,
    ) -> Result<Vec<String>, TlsError> {
        let renewed = self.tls.as_ref().map(|tls| tls.reload(protection));
        renewed.unwrap_or_else(|| Ok(Vec::new()))
    }

    /// Connects to `address`, but does not start TLS yet. If TLS is not configured, only a loopback
    /// address is allowed.
    pub(in crate::raft) async fn connect(&self, address: &str) -> io::Result<Box<dyn Connection>> {
        let mut addresses = resolve(address).await?;
        let protected = self.tls.is_some();
        addresses.retain(|address| protected || address.ip().to_canonical().is_loopback());
        if addresses.is_empty() {
            let why = "it is on another machine, which needs TLS: set \
                       cluster.secret, or cluster.tls_certificate, cluster.tls_key and cluster.tls_ca";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        self.transport.connect(addresses).await
    }

    /// Starts TLS on a connection to node `id`, if TLS is configured.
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

    /// Accepts TLS on an incoming connection, if TLS is configured. The peer is identified later.
    pub(in crate::raft) async fn accept(&self, stream: Box<dyn Connection>) -> io::Result<Secured> {
        match &self.tls {
            Some(tls) => tls.accept(stream).await,
            None => Ok((stream, None)),
        }
    }

    /// Explains a TLS error to the operator; `None` if there is no explanation for `error`.
    pub(in crate::raft) fn explain(&self, error: &io::Error) -> Option<&'static str> {
        self.tls.as_ref()?.explain(error)
    }

    pub(in crate::raft) fn id(&self) -> u64 {
        self.id
    }

    /// This node's incarnation and session.
    pub(in crate::raft) fn process(&self) -> Process {
        self.process
    }

    /// Sets the cluster's id in memory.
    pub(in crate::raft) fn set_cluster(&self, cluster: &str, provisional: bool) {
        let mut state = self.state.write();
        state.cluster = Some(cluster.to_owned());
        state.provisional = provisional;
    }

    /// Lets this node join the cluster of the first node that connects with an agreed cluster id.
    pub(in crate::raft) fn set_joining(&self) {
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

    /// Whether [`Self::set_joining`] was called. It matters only while this node has no cluster.
    pub(in crate::raft) fn joins(&self) -> bool {
        self.state.read().joins
    }

    /// Sets the members and their addresses. `at` is the log index of this membership.
    pub(in crate::raft) fn set_members(&self, at: Option<u64>, members: BTreeMap<u64, String>) {
        let mut state = self.state.write();
        (state.membership_index, state.members) = (at, members);
    }

    /// The feature level that the cluster uses, as far as this node knows.
    pub(in crate::raft) fn feature_level(&self) -> u32 {
        self.state.read().feature_level
    }

    pub(in crate::raft) fn set_feature_level(&self, level: u32) {
        self.state.write().feature_level = level;
    }

    /// The highest feature level that each member can read; `None` for a member with which this
    /// process has had no handshake yet.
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

    pub(in crate::raft) fn membership_index(&self) -> Option<u64> {
        self.state.read().membership_index
    }

    /// A member's address in the membership; empty if `id` is no member.
    pub(in crate::raft) fn address_of(&self, id: u64) -> String {
        let state = self.state.read();
        state.members.get(&id).cloned().unwrap_or_default()
    }

    pub(in crate::raft) fn member_ids(&self) -> Vec<u64> {
        self.state.read().members.keys().copied().collect()
    }

    pub(in crate::raft) fn is_member(&self, id: u64) -> bool {
        self.state.read().members.contains_key(&id)
    }

    /// Why this node takes no part in the cluster, if it is barred.
    pub(in crate::raft) fn barred(&self) -> Option<String> {
        self.state.read().barred.clone()
    }

    /// Bars this process until it ends, and so closes its connections. The first reason is kept.
    pub(in crate::raft) fn bar(&self, why: &str) {
        let mut state = self.state.write();
        if state.barred.is_none() {
            state.barred = Some(why.to_owned());
            drop(state);
            self.changes.send_replace(());
            tracing::error!(
                target: TARGET, MESSAGE_ID = events::NODE_BARRED,
                ASPEN_MEMBER = self.id,
                "This node takes no part in the cluster: {why}"
            );
        }
    }

    /// Whether a peer has reported a membership that lacks this node and is newer than the local
    /// one.
    pub(in crate::raft) fn is_removed(&self) -> bool {
        let state = self.state.read();
        state.removed_at > state.membership_index
    }

    /// Notes that another node knows a membership, at index `at`, without this node.
    pub(in crate::raft) fn record_removal(&self, at: u64) {
        let mut state = self.state.write();
        let is_newer = state.membership_index.is_some() && Some(at) > state.membership_index;
        if is_newer && Some(at) > state.removed_at {
            state.removed_at = Some(at);
            drop(state);
            tracing::warn!(
                target: TARGET, MESSAGE_ID = events::NODE_REMOVED,
                ASPEN_MEMBER = self.id,
                "This node is not a member of the cluster any more (since entry {at}); stop it, \
                 or add it again with `aspenctl members add` on a member"
            );
        }
    }

    /// Records `cluster` as this node's cluster id. If the cluster has `agreed` on it, it is final.
    /// Fails if another id is final already, or if writing to the Raft log fails.
    pub(in crate::raft) async fn record_cluster(
        &self,
        cluster: &str,
        agreed: bool,
    ) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        {
            let state = self.state.read();
            let is_final = state.cluster.is_some() && !state.provisional;
            match &state.cluster {
                Some(ours) if is_final && ours == cluster => return Ok(()),
                Some(ours) if is_final => {
                    return Err(format!("node {} belongs to cluster {ours}", self.id));
                }
                Some(ours) if !agreed && ours == cluster => return Ok(()),
                _ => tracing::info!(target: TARGET, "This node belongs to cluster {cluster}"),
            }
        }
        let identity = NodeIdentity {
            node_id: self.id,
            cluster_id: cluster.to_owned(),
            provisional: !agreed,
            since: None,
        };
        self.record(move |log, path| identity_records::record(log, &identity, path))
            .await?;
        self.set_cluster(cluster, !agreed);
        Ok(())
    }

    /// Whether the incarnation of node `id` is recorded.
    pub(in crate::raft) fn is_recorded(&self, id: u64) -> bool {
        self.state.read().identities.is_recorded(id)
    }

    /// Whether the incarnation of member `id` is recorded and its current session is known.
    pub(in crate::raft) fn knows_process(&self, id: u64) -> bool {
        self.is_recorded(id) && self.session(id).is_some()
    }

    /// Classifies a process that claims to be node `id`. `history` has that node's latest sessions.
    pub(in crate::raft) fn classify(
        &self,
        id: u64,
        process: Process,
        history: &[u64],
    ) -> ProcessClass {
        self.state.read().identities.classify(id, process, history)
    }

    /// The session of the current process of node `id`.
    pub(in crate::raft) fn session(&self, id: u64) -> Option<u128> {
        self.state.read().identities.session(id)
    }

    /// Makes `process` the current process of node `id`, and records it if the node is a member.
    /// `session_before` was the current session when the handshake began. Fails if a different
    /// process has become current since, if another incarnation is recorded, or if recording fails.
    pub(in crate::raft) async fn accept_process(
        &self,
        id: u64,
        process: Process,
        session_before: Option<u128>,
    ) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        let current = self.session(id);
        if current != session_before && current != Some(process.session) {
            return Err(format!(
                "node {id} restarted during the handshake; the handshake will be repeated"
            ));
        }
        let is_new_member = {
            let mut state = self.state.write();
            if !state.identities.allows(id, process.incarnation) {
                return Err(other_data_message(id));
            }
            state.identities.set_current(id, process);
            state.members.contains_key(&id) && !state.identities.is_recorded(id)
        };
        self.changes.send_replace(());
        if is_new_member {
            self.record_incarnation(id).await?;
        }
        if let Some((log, _)) = &self.log_and_path
            && current != Some(process.session)
            && self.is_recorded(id)
        {
            let state = self.state.read();
            identity_records::save_last_processes(log, &state.identities.last_processes());
        }
        Ok(())
    }

    /// Records the incarnation of the new member `id`. Returns `false` if the incarnation is
    /// unknown, or if writing the record fails.
    pub(in crate::raft) async fn record_incarnation_if_known(&self, id: u64) -> bool {
        let _recording = self.recording.lock().await;
        let is_known = self.state.read().identities.incarnation(id).is_some();
        is_known && self.record_incarnation(id).await.is_ok()
    }

    /// Records the incarnation of node `id`, a member.
    async fn record_incarnation(&self, id: u64) -> Result<(), String> {
        let mut recorded = self.state.read().identities.to_record();
        let incarnation = self.state.read().identities.incarnation(id);
        recorded.extend(incarnation.map(|known| (id, known)));
        self.record(move |log, path| identity_records::record_incarnations(log, &recorded, path))
            .await?;
        self.state.write().identities.mark_recorded(id);
        Ok(())
    }

    /// Notes that two processes run as node `id` at the same time.
    pub(in crate::raft) fn mark_duplicates(&self, id: u64, sessions: [u128; 2]) {
        self.state.write().identities.mark_duplicates(id, sessions);
        self.changes.send_replace(());
    }

    /// Records that node `id` has lost acknowledged entries. From now on, every process with that
    /// id is classified as [`ProcessClass::OtherData`].
    pub(in crate::raft) async fn mark_data_lost(&self, id: u64) -> Result<(), String> {
        let _recording = self.recording.lock().await;
        self.state.write().identities.mark_data_lost(id);
        self.changes.send_replace(());
        let recorded = self.state.read().identities.to_record();
        self.record(move |log, path| identity_records::record_incarnations(log, &recorded, path))
            .await
    }

    /// Resolves once a connection to or from node `id` has to close: that `session` or its
    /// certificate is no longer accepted, or this node is barred.
    pub(in crate::raft) fn until_rejected(
        self: &Arc<Self>,
        id: u64,
        session: u128,
        certificates: Option<PeerCertificates>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (local, mut changes) = (Arc::clone(self), self.changes.subscribe());
        let until_distrusted = self.tls.as_ref().zip(certificates);
        let until_distrusted =
            until_distrusted.map(|(tls, certificates)| tls.until_distrusted(certificates));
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
        let state = self.state.read();
        state.barred.is_none() && state.identities.is_accepted(id, session)
    }

    async fn record(
        &self,
        write: impl FnOnce(&Log, &std::path::Path) -> Result<(), StartError> + Send + 'static,
    ) -> Result<(), String> {
        let Some((log, path)) = self.log_and_path.clone() else {
            return Ok(());
        };
        match blocking(move || write(&log, &path)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Chain(&error).to_string()),
            Err(_) => Err(format!("node {} is stopping", self.id)),
        }
    }
}
