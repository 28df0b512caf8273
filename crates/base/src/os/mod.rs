//! The process and its operating system: exit codes, panics, threads, limits, systemd.
//! It knows nothing of Aspen's data, and uses no other module.

pub(crate) mod blocking_pool;
pub(crate) mod buffer;
pub(crate) mod client_socket;
pub(crate) mod exit;
pub(crate) mod mounts;
pub(crate) mod open_files;
pub(crate) mod own_unit;
pub(crate) mod panics;
pub(crate) mod pauses;
pub(crate) mod process_tree;
pub(crate) mod seccomp;
pub(crate) mod system_resources;
pub(crate) mod systemd_notify;
pub(crate) mod threads;
pub(crate) mod throttle;
