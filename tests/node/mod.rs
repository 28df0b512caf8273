//! One node as a process: its life cycle, its API, its status page, and its behaviour with hung
//! disks, full disks and locks.

pub(crate) mod api;
mod disk;
pub(crate) mod monitoring;
mod process;
pub(crate) mod start;
