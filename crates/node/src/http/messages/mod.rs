//! Requests and responses: what a client may send, how large, and how responses and errors are built.
//! It uses no other module of `http`.

pub(crate) mod build_response;
pub(crate) mod encode_changes;
pub(crate) mod error;
pub(crate) mod event_stream;
pub mod input;
pub mod limits;
pub(crate) mod preconditions;
pub(crate) mod requester;
