//! What the listeners for clients and for peers share: certificates, and how a connection closes.
//! It uses `os`, `fs` and `input`.

pub mod certificate;
pub mod lingering_close;
