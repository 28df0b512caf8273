//! Clients of the HTTP API, and their certificates. They start no node.

pub mod authority;
pub mod browser;
pub mod client;
pub mod events;
pub mod load;
pub mod probe;
pub mod retrying;
pub mod tls;
