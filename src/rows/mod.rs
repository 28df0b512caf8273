//! HEADER

pub mod control;
pub mod expected;
pub(crate) mod kind;
pub(crate) mod merge_sort;
pub(crate) mod metadata;
pub(crate) mod read_error;
pub mod stream;
pub(crate) mod write_error;
