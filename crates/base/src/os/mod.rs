//! The process and its operating system: exit codes, panics, threads, limits, systemd.
//! It knows nothing of Aspen's data, and uses no other module.

pub mod blocking_pool;
pub mod buffer;
pub mod client_socket;
pub mod exit;
pub mod mounts;
pub mod open_files;
pub mod own_unit;
pub mod panics;
pub mod pauses;
pub mod process_tree;
pub mod seccomp;
pub mod system_resources;
pub mod systemd_notify;
pub mod threads;
pub mod throttle;
