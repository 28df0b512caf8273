#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]

mod batch;
mod builder;
mod client;
mod error;
#[doc(hidden)]
pub mod internal;
mod list;
mod lock;
mod mirror;
mod watch;

pub use batch::Batch;
pub use builder::ClientBuilder;
pub use client::Client;
pub use error::{Error, ErrorKind};
pub use list::{Entry, List};
pub use lock::Lock;
pub use mirror::{Mirror, Snapshot};
pub use watch::{Change, Event, Watch};
