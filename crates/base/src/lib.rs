//! What all of Aspen's programs stand on: the process, the data directory, the stored records, the
//! settings, the log, and what crosses a socket. Nothing here knows a storage backend.
//!
//! Each module uses only those before it:
//!
//! 1. [`os`]: exit codes, panics, threads, the limits of the process, messages to systemd.
//! 2. [`input`]: what people type and save.
//! 3. [`fs`]: the data directory, and the only code that changes files.
//! 4. [`model`]: what is stored, whatever the backend.
//! 5. [`config`]: reads, checks and rewrites the settings.
//! 6. [`telemetry`]: the text log, journal events, counters.
//! 7. [`protocol`]: messages between nodes, and the bodies of the API.
//! 8. [`net`]: what both listeners share.
//!
//! This crate promises nothing to other programs. They use the crate `aspen`.

// clippy.toml gives the reasons and the exceptions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![allow(missing_docs)] // most public items are public only for the other crates

pub mod config;
pub mod fs;
pub mod input;
pub mod model;
pub mod net;
pub mod os;
pub mod protocol;
pub mod telemetry;
