//! What travels over a network: the messages between nodes, and the bodies of the HTTP API.
//! It uses the records at the top of `format`, and no file format.

pub(crate) mod advice;
pub(crate) mod api;
pub(crate) mod member_settings;
pub(crate) mod peer;
pub(crate) mod report;
pub(crate) mod write_result;
