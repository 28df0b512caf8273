//! The data that travels over a network: the messages between nodes, and the bodies of the HTTP API.
//! Sender and receiver share these types, and may be of different releases. This module defines and
//! encodes the messages; it opens no connection.
//!
//! - [`peer`]: the binary messages between nodes.
//! - [`report`], [`member_settings`], [`write_result`]: what members also exchange: their progress,
//!   their settings, and the result of a write.
//! - [`api`]: the JSON bodies of the HTTP API.
//! - [`advice`]: the next step for an operator whose node has corrupt or missing data.

pub mod advice;
pub mod api;
pub mod member_settings;
pub mod peer;
pub mod report;
pub mod write_result;
