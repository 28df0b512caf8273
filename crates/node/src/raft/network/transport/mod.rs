//! Byte streams between nodes: TCP, and TLS over it.
//!
//! The peer protocol gets its connections from a `Connector`, which combines a transport with optional
//! mutual TLS. The transport is a trait, so that tests can replace the network. Nothing here knows
//! Raft's messages.
//!
//! - `connector`: opens and accepts connections, with TLS if that is configured.
//! - `tcp`: the transport traits, their implementation with TCP, and name resolution.
//! - `happy_eyeballs`: connects to a host that has several addresses.
//! - `own_user`: TCP that accepts only root and this node's user, for a node without TLS.
//! - `tls`: the TLS configuration, and its reload.
//! - `certificate_from_secret`: derives a CA and this node's certificate from `cluster.secret`.
//!
//! Invariant: without TLS, a node connects only to loopback addresses.

mod certificate_from_secret;
pub(super) mod connector;
mod happy_eyeballs;
pub(crate) mod own_user;
pub(crate) mod tcp;
pub(crate) mod tls;
