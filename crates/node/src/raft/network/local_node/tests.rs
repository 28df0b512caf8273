//! What a node accepts of its peers, and how other tests make a node lie about who it is.
#![allow(clippy::unwrap_used)]

use super::{LocalNode, Process};
use crate::raft::identity::peer_identities::ProcessClass;

impl LocalNode {
    /// Claims another node ID than the one in its certificate.
    pub(crate) fn speak_as(&mut self, id: u64) {
        self.id = id;
    }

    /// Impersonates another process.
    pub(crate) fn pose_as(&mut self, process: Process) {
        self.process = process;
    }
}

/// Regression: a handshake that had classified its peer before the loss was found erased the mark.
#[tokio::test]
async fn a_handshake_in_progress_does_not_readmit_a_node_that_lost_entries() {
    let (local, peer) = (LocalNode::new(1), LocalNode::new(2).process);
    local.known.accept_process(2, peer, None).await.unwrap();
    assert_eq!(local.known.classify(2, peer, &[]), ProcessClass::Known);
    let before = local.known.session(2);
    local.known.mark_data_lost(2).await.unwrap();
    assert!(local.known.accept_process(2, peer, before).await.is_err());
    assert_eq!(local.known.classify(2, peer, &[]), ProcessClass::OtherData);
}
