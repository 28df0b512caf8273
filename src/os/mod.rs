//! The process and its operating system: exit codes, panics, threads, limits, systemd.
//! It knows nothing of Aspen's data, and uses no other module.

pub mod blocking_pool;
pub(crate) mod buffer;
pub(crate) mod client_socket;
pub mod exit;
pub(crate) mod own_unit;
pub mod panics;
pub(crate) mod pauses;
pub(crate) mod process_tree;
pub(crate) mod seccomp;
pub mod system_resources;
pub mod systemd_notify;
pub mod threads;
pub(crate) mod throttle;
