//! Builds data files where the choice of the backend is made in this layer.
//!
//! The only such file is a state machine for the legacy release: [`for_legacy`] removes what a legacy
//! node does not know, and passes the rest to `redb::build` or `sqlite::build`. The tests of this
//! module cover the verification of the other kinds of copies, too.

pub(crate) mod for_legacy;
#[cfg(test)]
mod tests;
