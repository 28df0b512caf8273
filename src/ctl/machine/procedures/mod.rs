//! The procedures. Each reads facts, and makes a plan of them.
//!
//! `upgrade` chooses a node. `take_over` plans the replacement of a legacy node, from what `note` has
//! gathered; `to_sqlite` plans for a node of this release. `rollback` undoes `take_over`. `figures` has
//! what the plans and summaries say about the data.

mod figures;
mod note;
pub(in crate::ctl) mod rollback;
mod take_over;
mod to_sqlite;
pub(in crate::ctl) mod upgrade;
