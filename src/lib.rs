//! Aspen: a Raft key-value node for systemd that migrates its legacy redb
//! state machine to SQLite at start-up.
//!
//! The modules below are listed in the order in which a start uses them, and
//! imports point only upwards in this list (`tests/project/house_style.rs` keeps it so):
//!
//! 1. [`exit`], [`panics`], [`threads`], [`blocking_pool`], [`resources`], [`fs`], [`format`](mod@format):
//!    exit codes, panics that become errors, threads, how the event loop offloads blocking work,
//!    resources that a process can exhaust, the data directory (names, lock, the only code that
//!    changes files), and the formats of its files.
//! 2. [`config`]: fragments from command line, environment and file become
//!    validated settings; rewriting the file afterwards.
//! 3. [`telemetry`], [`notify`]: messages to the journal and to systemd.
//! 4. [`statefile`]: a state machine as a file of either engine: reading, copying, verifying.
//! 5. [`migration`]: from whatever is on disk to storage that may be opened.
//! 6. [`offline`]: manual migration, for `aspen-migrate`.
//! 7. [`storage`]: the Raft log and the state machines, opened only with the result of migration.
//! 8. [`certificate`], [`lingering_close`]: certificates and keys for TLS, and how both listeners
//!    close a connection.
//! 9. [`raft`]: the node; the only place that names openraft.
//! 10. [`http`]: the API.
//! 11. [`service`]: start order, signals, stop order.
//! 12. [`ctl`]: `aspenctl`, which queries nodes and works on the directory of a stopped node.
//!
//! The three programs in `src/bin/` parse, call one function here, and exit.

// clippy.toml gives the reasons and the exceptions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod blocking_pool;
pub mod certificate;
pub mod config;
pub mod ctl;
pub mod exit;
pub mod format;
pub mod fs;
pub mod http;
pub mod lingering_close;
pub mod migration;
pub mod notify;
pub mod offline;
pub mod panics;
pub mod raft;
pub mod resources;
pub mod service;
pub mod statefile;
pub mod storage;
pub mod telemetry;
pub mod threads;
