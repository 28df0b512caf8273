//! The procedures. Each reads facts, and makes a plan of them.
//!
//! - `upgrade` chooses a node. `take_over` plans the replacement of a legacy node, from what `note` has
//!   gathered, with `service_config` and, in a cluster, `member`. `to_sqlite` plans for this release.
//! - `rollback` chooses a node, and `give_back` undoes `take_over`; `rollback_of_member` has its stages in a cluster.
//! - `join`, which `admission` decides, `restore_service` and `repair` work on an `own_service`.
//! - `member_setup` turns a cluster file into a member's settings and files.
//! - `whole_cluster` runs a procedure on all members.
//! - `figures` has what the plans and summaries say about the data.

mod admission;
mod figures;
mod give_back;
pub(in crate::ctl) mod join;
mod member;
mod member_setup;
mod note;
mod own_service;
pub(in crate::ctl) mod repair;
pub(in crate::ctl) mod restore_service;
pub(in crate::ctl) mod rollback;
mod rollback_of_member;
mod service_config;
mod take_over;
mod to_sqlite;
pub(in crate::ctl) mod upgrade;
mod whole_cluster;
