//! What a running node does in the background, one task in each file.
//! It uses `client` and the modules before that.

pub(crate) mod change;
pub(crate) mod compare_settings;
pub(crate) mod limits;
pub(crate) mod own_address;
pub(crate) mod report_changes;
pub(crate) mod watcher;
