//! How far the upgrade of a node has come.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::to_sqlite;
use crate::host::facts::nodes::{FoundNode, HostFacts};
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins;
use crate::host::upgrade_record::UpgradeRecord;
use crate::host::{read_text, service};
use aspen_base::config::values::Backend;
use aspen_base::config::{rewrite, translate};
use aspen_base::fs::durable;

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
pub(super) fn is_disturbed(record: &UpgradeRecord, facts: &HostFacts) -> bool {
    if record.keeps_unit() {
        let files = drop_ins::own_unit_files(&record.legacy.unit);
        return !files.iter().any(|file| durable::exists(file));
    }
    let config = record.service.config_file();
    // An operator may go on using the former file, as long as it works.
    let cannot_start = |node: &FoundNode| {
        !to_sqlite::is_due(node)
            && (node.unit.has_failed()
                || !is_readable_by_service(&config)
                || require_usable_config(node).is_err())
    };
    has_legacy_unit_again(record, facts)
        || is_lost(&config)
        || has_former_config_again(record)
            && facts.node(&record.new_unit()).is_some_and(cannot_start)
}

/// Whether a configuration file is missing or empty.
pub(super) fn is_lost(config: &Path) -> bool {
    !durable::exists(config) || read_text(config).is_some_and(|text| text.trim().is_empty())
}

/// Whether the service has a legacy configuration file, or the one that the upgrade has set aside.
pub(super) fn has_former_config_again(record: &UpgradeRecord) -> bool {
    let config = record.service.config_file();
    let text = rewrite::text_of(&config);
    let former = record
        .displaced(&config)
        .map(|file| rewrite::text_of(&file.aside));
    durable::exists(&config) && (translate::is_legacy_file(&text) || former == Some(text))
}

fn is_readable_by_service(file: &Path) -> bool {
    let (Ok(user), Ok(file)) = (service::owner(), durable::metadata(file)) else {
        return false;
    };
    let permission = if file.gid() == user.gid { 0o040 } else { 0o004 };
    file.uid() == user.uid || file.mode() & permission != 0
}

/// Fails if the next start of an upgraded service would not find its data in SQLite.
pub(super) fn require_usable_config(node: &FoundNode) -> Result<(), Refusal> {
    let unit = node.unit.name.clone();
    let loaded = node.wrapped.launch.load(None);
    let settings = loaded
        .map_err(|error| Refusal::settings(&unit, &error))?
        .0
        .settings;
    let dir = &settings.node.data_dir;
    let reason = if !durable::has_node_data(dir) {
        format!(
            "there is no data in {}. Mount its disk, or correct node.data_dir",
            dir.display()
        )
    } else if settings.cluster.storage_backend == Backend::Redb {
        "they choose redb, but the data is in SQLite. Set storage_backend to sqlite".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::Settings { unit, reason })
}

/// As after a run of the playbook that had installed the legacy node.
pub(super) fn has_legacy_unit_again(record: &UpgradeRecord, facts: &HostFacts) -> bool {
    let unit = facts.node(&record.legacy.unit).map(|node| &node.unit);
    record.shares_unit_name()
        && unit.is_some_and(|unit| !unit.is_masked() && !unit.reports_readiness)
}
