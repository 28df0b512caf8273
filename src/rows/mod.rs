//! HEADER

pub mod control;
pub(crate) mod backup_contents;
pub mod engine_error;
pub mod expected;
pub(crate) mod order_hash;
pub mod salvaged;
pub mod sink;
pub(crate) mod kind;
pub(crate) mod merge_sort;
pub(crate) mod metadata;
pub(crate) mod read_error;
pub mod stream;
pub(crate) mod write_error;
