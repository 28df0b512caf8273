//! What the listeners for clients and for peers share: certificates, how a connection closes,
//! and which user has opened it.
//! It uses `os`, `fs` and `input`.

pub(crate) mod certificate;
pub(crate) mod lingering_close;
pub(crate) mod local_peer;
