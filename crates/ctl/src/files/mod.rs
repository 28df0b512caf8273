//! The files and streams that commands read and make.
//! It asks no node.

pub(crate) mod compressed;
pub(crate) mod output_file;
pub(crate) mod spool;
