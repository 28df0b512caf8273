//! Byte streams between nodes: TCP, and TLS over it. Nothing here knows a message of Raft.

mod certificate_from_secret;
pub(super) mod connector;
mod happy_eyeballs;
pub(crate) mod own_user;
pub(crate) mod tcp;
pub(crate) mod tls;
