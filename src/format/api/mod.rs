//! The bodies of the HTTP API that `aspenctl` and nodes share. The same types write and read them,
//! and describe them in `/openapi.json`, which includes their doc comments.
//!
//! Answers come from nodes of other releases, too. A field that is not an `Option` and was added
//! after 0.1.0 has a default.

pub(crate) mod answers;
pub(crate) mod requests;
