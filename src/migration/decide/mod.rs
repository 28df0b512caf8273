//! Looks at the files on disk, and decides what to do with them. It changes nothing.
//! It uses only `history`.

pub mod inspect;
pub mod plan;
