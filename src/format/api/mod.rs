//! The bodies of the HTTP API that `aspenctl` and nodes share. The same types write and read them,
//! and describe them in `/openapi.json`, which includes their doc comments.
//!
//! `aspenctl` also reads the answers of nodes of other releases. So a field that was added after
//! 0.1.0 is an `Option` or has a default.

pub(crate) mod answers;
pub(crate) mod requests;
