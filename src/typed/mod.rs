//! Reads what people type and save: in files, variables, credentials and options, for all three
//! programs. A text with one meaning is taken; one with two is refused, with the cause.

pub(crate) mod encoding;
