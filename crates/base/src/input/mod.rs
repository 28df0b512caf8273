//! Parses what people type and save: values in files, environment variables, credentials and options,
//! for all three programs.
//!
//! Such text often arrives with stray quotes, blanks, invisible characters or an unexpanded `~`. If the
//! text can mean only one thing, it is accepted. If it is ambiguous, it is refused with an error that
//! names the cause.
//!
//! - [`encoding`]: decodes a file as UTF-8 or UTF-16.
//! - [`words`]: strips blanks, quotes and comments, and parses names and booleans.
//! - [`invisible`]: finds invisible characters.
//! - [`quantity`]: parses numbers, sizes and durations.
//! - [`address`]: parses network addresses.
//! - [`path`](mod@path): parses paths that no shell has expanded.
//! - [`standard_stream`]: recognises `-` as standard input or output.
//! - [`excerpt`]: shortens a message that quotes a long input.
//! - [`secret`]: reads tokens and secrets, and warns of placeholders.

pub mod address;
pub mod encoding;
pub mod excerpt;
pub mod invisible;
pub mod path;
pub mod quantity;
pub mod secret;
pub mod standard_stream;
pub mod words;
