//! How far the upgrade of a node has come.

use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::note::UpgradeNote;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpgradeStage {
    /// No command has begun on this node.
    New,
    /// An upgrade or a rollback has begun.
    Unfinished,
    /// The upgrade was complete, and something else has undone a part of it.
    Disturbed,
}

/// As after a run of the playbook that had installed the legacy node.
pub(super) fn has_legacy_unit_again(note: &UpgradeNote, facts: &MachineFacts) -> bool {
    let unit = facts.node(&note.legacy.unit).map(|node| &node.unit);
    note.shares_unit_name() && unit.is_some_and(|unit| !unit.is_masked() && !unit.reports_readiness)
}
