//! What the listeners for clients and for peers share: certificates, how a connection closes,
//! and which user has opened it.
//! It uses `os`, `fs` and `input`.

pub mod certificate;
pub mod lingering_close;
pub mod local_peer;
