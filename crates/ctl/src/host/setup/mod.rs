//! The parts of plans that several commands share.
//!
//! - `own_service` has the present state of this release's service, and the steps that act on it.
//! - `member_setup` turns a cluster file into a member's settings and files.
//! - `nightly_backups` turns the backup timer on.
//! - `own_unit` has the files with which a legacy unit runs this release, and `reverted_unit` puts them back.

pub(super) mod member_setup;
pub(super) mod nightly_backups;
pub(super) mod own_service;
pub(super) mod own_unit;
pub(super) mod reverted_unit;
