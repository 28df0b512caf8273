//! Lists the state machines on disk, and decides which one holds the data. It changes nothing.
//! It uses only `history`.

pub(crate) mod inspect;
pub(crate) mod table;
