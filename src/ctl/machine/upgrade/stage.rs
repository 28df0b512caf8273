//! How far the upgrade of a node has come.

use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::note::UpgradeNote;
use crate::fs::durable;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpgradeStage {
    /// No command has begun on this node.
    New,
    /// An upgrade or a rollback has begun.
    Unfinished,
    /// The upgrade was complete, and something else has undone a part of it.
    Disturbed,
}

/// Whether something has undone a part of a complete upgrade.
pub(super) fn is_disturbed(note: &UpgradeNote, facts: &MachineFacts) -> bool {
    if note.keeps_unit() {
        return !durable::exists(&note.new_drop_in());
    }
    has_legacy_unit_again(note, facts) || !durable::exists(&note.service.config_file())
}

/// As after a run of the playbook that had installed the legacy node.
pub(super) fn has_legacy_unit_again(note: &UpgradeNote, facts: &MachineFacts) -> bool {
    let unit = facts.node(&note.legacy.unit).map(|node| &node.unit);
    note.shares_unit_name() && unit.is_some_and(|unit| !unit.is_masked() && !unit.reports_readiness)
}
