//! How requests reach the nodes. This module is public only for `aspenctl` of the same release. Like
//! every item that the documentation hides, it may change in any release.

pub mod cause;
pub mod connection;
mod dial;
mod endpoint_states;
mod liveness;
mod names;
mod observed;
pub mod request;
pub(crate) mod retry;
pub mod tls;
pub mod token;

pub use crate::builder::is_url;
pub use crate::lock::{LOST_AT, Loss};
pub use crate::watch::POLL_SECONDS;
