//! HEADER

pub(crate) mod backup_contents;
pub(crate) mod control;
pub(crate) mod engine_error;
pub(crate) mod expected;
pub(crate) mod kind;
pub(crate) mod merge_sort;
pub(crate) mod metadata;
pub(crate) mod order_hash;
pub(crate) mod read_error;
pub(crate) mod salvaged;
pub(crate) mod sink;
pub(crate) mod stream;
pub(crate) mod write_error;
