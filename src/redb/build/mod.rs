//! HEADER

pub(crate) mod common;
pub(crate) mod legacy_snapshot;
pub(crate) mod raft_log;
pub(crate) mod v2;
pub(crate) mod v3;
