//! The commands, one file for each kind. `verify_backup`, `salvage` and `restore` work on files that
//! no node is using; the others ask a running cluster. It uses `connection` and `files`.

pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod compare_members;
mod delete_prefix;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod keys;
mod listing;
pub(crate) mod lock;
pub(crate) mod maintenance;
mod pipeline;
pub(crate) mod restore;
pub(crate) mod rolling_restart;
pub(crate) mod salvage;
pub(crate) mod status;
pub(crate) mod verify_backup;
pub(super) mod wait_migration;
pub(crate) mod watch;
