//! What a node accepts of its peers, and how other tests make a node lie about who it is.
#![allow(clippy::unwrap_used)]

use super::{LocalNode, Process, ProcessClass};

impl LocalNode {
    /// Claims another node id than the one in its certificate.
    pub(in crate::raft) fn speak_as(&mut self, id: u64) {
        self.id = id;
    }

    /// Impersonates another process.
    pub(in crate::raft) fn pose_as(&mut self, process: Process) {
        self.process = process;
    }
}

/// Regression: a handshake that had classified its peer before the loss was found erased the mark.
#[tokio::test]
async fn a_handshake_in_progress_does_not_readmit_a_node_that_lost_entries() {
    let (local, peer) = (LocalNode::new(1), LocalNode::new(2).process);
    local.accept_process(2, peer, None).await.unwrap();
    assert_eq!(local.classify(2, peer, &[]), ProcessClass::Known);
    let before = local.session(2);
    local.mark_data_lost(2).await.unwrap();
    assert!(local.accept_process(2, peer, before).await.is_err());
    assert_eq!(local.classify(2, peer, &[]), ProcessClass::OtherData);
}
