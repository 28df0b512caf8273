//! The bodies of the HTTP API that `aspenctl` and nodes share. Both sides use these types. Their
//! doc comments appear in `/openapi.json`.
//!
//! `aspenctl` also reads the responses of nodes of the previous release. So a field that those lack
//! is an `Option` or has a default.

pub(crate) mod corruption;
mod live_migration;
mod members;
pub(crate) mod requests;
pub(crate) mod responses;
pub(crate) mod watch;
