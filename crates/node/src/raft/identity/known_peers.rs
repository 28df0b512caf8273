//! Accepts the processes of peers, and keeps their identities ([`PeerIdentities`]) in the Raft log.
//!
//! A node records a member's incarnation in the handshake, before they exchange a vote or an entry. If
//! the node learns only later that the peer is a member, `membership::watcher` records the incarnation
//! then. A member that comes back with a different incarnation is refused, and is fenced once it learns
//! of the refusal. The operator must then replace it with a new member that has a new ID.
//!
//! A node is also fenced if its directory was restored from an older copy: its history lacks a start
//! that a peer has seen, or it lacks entries that it has acknowledged to the leader. Two processes that
//! run on copies of one directory are both fenced. `liveness::leader_contact` says when it is too late
//! to fence an older copy.

use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::cluster_view::ClusterView;
use super::peer_identities::{PeerIdentities, ProcessClass, other_data_message};
use super::recorder::Recorder;
use super::records;
use aspen_base::protocol::peer::Process;

/// The peers that this node has met.
pub(crate) struct KnownPeers {
    pub(crate) identities: RwLock<PeerIdentities>,
    cluster: Arc<ClusterView>,
    recorder: Arc<Recorder>,
    /// Signals that the connections to a peer may have to close.
    changes: watch::Sender<()>,
}

impl KnownPeers {
    pub(crate) fn new(
        cluster: Arc<ClusterView>,
        recorder: Arc<Recorder>,
        changes: watch::Sender<()>,
    ) -> Self {
        Self {
            identities: RwLock::default(),
            cluster,
            recorder,
            changes,
        }
    }

    /// Whether the incarnation of node `id` is recorded.
    pub(crate) fn is_recorded(&self, id: u64) -> bool {
        self.identities.read().is_recorded(id)
    }

    /// Whether the incarnation of member `id` is recorded and its current session is known.
    pub(crate) fn knows_process(&self, id: u64) -> bool {
        self.is_recorded(id) && self.session(id).is_some()
    }

    /// Classifies a process that claims to be node `id`. `history` has that node's latest sessions.
    pub(crate) fn classify(&self, id: u64, process: Process, history: &[u64]) -> ProcessClass {
        self.identities.read().classify(id, process, history)
    }

    /// The session of the current process of node `id`.
    pub(crate) fn session(&self, id: u64) -> Option<u128> {
        self.identities.read().session(id)
    }

    /// Makes `process` the current process of node `id`, and records it if the node is a member.
    /// `session_before` was the current session when the handshake began. Fails if a different
    /// process has become current since, if another incarnation is recorded, or if recording fails.
    pub(crate) async fn accept_process(
        &self,
        id: u64,
        process: Process,
        session_before: Option<u128>,
    ) -> Result<(), String> {
        let _recording = self.recorder.recording.lock().await;
        let current = self.session(id);
        if current != session_before && current != Some(process.session) {
            return Err(format!(
                "node {id} restarted during the handshake; the handshake will be repeated"
            ));
        }
        let is_new_member = {
            let mut identities = self.identities.write();
            if !identities.allows(id, process.incarnation) {
                return Err(other_data_message(id));
            }
            identities.set_current(id, process);
            self.cluster.is_member(id) && !identities.is_recorded(id)
        };
        self.changes.send_replace(());
        if is_new_member {
            self.record_incarnation(id).await?;
        }
        if let Some((log, _)) = self.recorder.log_and_path.get()
            && current != Some(process.session)
            && self.is_recorded(id)
        {
            records::save_last_processes(log, &self.identities.read().last_processes());
        }
        Ok(())
    }

    /// Records the incarnation of the new member `id`. Returns `false` if the incarnation is
    /// unknown, or if writing the record fails.
    pub(crate) async fn record_incarnation_if_known(&self, id: u64) -> bool {
        let _recording = self.recorder.recording.lock().await;
        let is_known = self.identities.read().incarnation(id).is_some();
        is_known && self.record_incarnation(id).await.is_ok()
    }

    /// Records the incarnation of node `id`, a member.
    async fn record_incarnation(&self, id: u64) -> Result<(), String> {
        let mut recorded = self.identities.read().to_record();
        let incarnation = self.identities.read().incarnation(id);
        recorded.extend(incarnation.map(|known| (id, known)));
        self.recorder
            .record(move |log, path| records::record_incarnations(log, &recorded, path))
            .await?;
        self.identities.write().mark_recorded(id);
        Ok(())
    }

    /// Notes that two processes run as node `id` at the same time.
    pub(crate) fn mark_duplicates(&self, id: u64, sessions: [u128; 2]) {
        self.identities.write().mark_duplicates(id, sessions);
        self.changes.send_replace(());
    }

    /// Records that node `id` has lost acknowledged entries. From now on, every process with that
    /// ID is classified as [`ProcessClass::OtherData`].
    pub(crate) async fn mark_data_lost(&self, id: u64) -> Result<(), String> {
        let _recording = self.recorder.recording.lock().await;
        self.identities.write().mark_data_lost(id);
        self.changes.send_replace(());
        let recorded = self.identities.read().to_record();
        self.recorder
            .record(move |log, path| records::record_incarnations(log, &recorded, path))
            .await
    }
}
