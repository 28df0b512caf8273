//! The JSON bodies of the HTTP API. Nodes and `aspenctl` use the same types, and the doc comments of
//! these types appear in `/openapi.json`.
//!
//! - [`requests`], [`responses`]: the bodies of most endpoints.
//! - [`watch`]: the response to a watch.
//! - [`corruption`], `live_migration`, `members`: the parts of responses that describe the state
//!   machine's integrity, a live migration and the cluster's members.
//!
//! Invariant: `aspenctl` also reads the responses of nodes of the previous release. So a field that
//! those nodes do not send is an `Option` or has a default.

pub mod corruption;
mod live_migration;
mod members;
pub mod requests;
pub mod responses;
pub mod watch;
