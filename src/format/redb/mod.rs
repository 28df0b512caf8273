//! The files of redb: Aspen's tables, and the header, pages and trees, read without redb.
//! It uses no other part of `format`.

pub(crate) mod cursor;
pub mod header;
pub mod leaves;
pub(crate) mod page;
pub mod tables;
pub mod tree;
