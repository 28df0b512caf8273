//! The program `aspen-node`: a Raft member that serves keys over HTTP.
//!
//! Begin with `Lifecycle::start_and_serve` in `service/start_order.rs`. Each module uses only those
//! before it:
//!
//! 1. [`store`]: the state machine that serves, on three backends.
//! 2. [`raft`]: consensus, members, TTLs and watches.
//! 3. [`recovery`]: changes the records of a stopped node, for a restore or a repair.
//! 4. [`http`]: the API and the status page.
//! 5. [`service`]: the process from its start to its stop, and the checks before a start.
//!
//! This crate promises nothing to other programs.

// clippy.toml gives the reasons and the exceptions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![allow(missing_docs)] // most public items are public only for the other crates

pub mod http;
pub mod raft;
pub mod recovery;
pub mod service;
pub mod store;
