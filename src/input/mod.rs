//! Reads what people type and save: in files, variables, credentials and options, for all three
//! programs. A text with one meaning is taken; one with two is refused, with the cause.

pub(crate) mod address;
pub(crate) mod encoding;
pub(crate) mod invisible;
pub(crate) mod path;
pub(crate) mod quantity;
pub(crate) mod secret;
pub(crate) mod standard_stream;
pub(crate) mod words;
