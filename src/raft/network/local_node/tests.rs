//! How tests have a node lie about who it is.

use super::{Local, Process};

impl Local {
    /// Claims another node id than the one in its certificate.
    pub(in crate::raft) fn speak_as(&mut self, id: u64) {
        self.id = id;
    }

    /// Impersonates another process.
    pub(in crate::raft) fn pose_as(&mut self, process: Process) {
        self.process = process;
    }
}
