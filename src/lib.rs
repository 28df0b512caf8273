//! Aspen: a Raft key-value node for systemd that migrates its legacy redb
//! state machine to SQLite at start-up.
//!
//! The modules below are listed roughly in the order in which a start uses them. A module imports
//! only modules that are listed before it (`tests/project/house_style.rs` checks that):
//!
//! 1. [`exit`]: exit codes.
//! 2. [`panics`]: turns the panics of libraries into errors.
//! 3. [`threads`]: starts threads.
//! 4. [`blocking_pool`]: runs blocking work outside the event loop.
//! 5. [`system_resources`]: resources that a process can run out of, such as disk space.
//! 6. [`fs`]: the data directory: its file names, its lock, and the only code that changes files.
//! 7. [`format`](mod@format): the formats of files and messages.
//! 8. `typed`: reads what people type and save.
//! 9. [`config`]: turns command line, environment and configuration file into validated settings,
//!    and rewrites that file after a migration.
//! 10. [`telemetry`], [`systemd_notify`]: messages to the journal and to systemd.
//! 11. [`statefile`]: reads, copies and verifies the file of a state machine, of either engine.
//! 12. [`migration`]: turns whatever is on disk into storage that may be opened.
//! 13. [`offline`]: manual migration, for `aspen-migrate`.
//! 14. [`storage`]: the Raft log and the state machines, opened only with the result of migration.
//! 15. [`certificate`]: certificates and keys for TLS.
//! 16. [`lingering_close`]: how the listeners for clients and for peers close a connection.
//! 17. [`raft`]: the node; the only module that uses openraft.
//! 18. [`http`]: the API.
//! 19. [`service`]: start order, signals, stop order.
//! 20. [`ctl`]: `aspenctl`, which queries nodes and works on the directory of a stopped node.
//!
//! The three programs in `src/bin/` only parse their arguments and call this library.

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
pub mod offline;
pub mod panics;
pub mod raft;
pub mod service;
pub mod statefile;
pub mod storage;
pub mod system_resources;
pub mod systemd_notify;
pub mod telemetry;
pub mod threads;
mod typed;
