//! HEADER

pub(crate) mod new_cluster;
pub(crate) mod rebuild;
pub(crate) mod repair_log;
pub(crate) mod restore;
pub(crate) mod salvage;
