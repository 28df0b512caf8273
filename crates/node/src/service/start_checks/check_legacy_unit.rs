//! A start on a machine that has a legacy unit: in that unit, or beside it.
//!
//! Nobody has read a plan before the first start in a legacy unit: it may be a boot. So it goes ahead only
//! for a single node with data, and refuses before it changes a file. The unit then has `aspenctl` log the
//! commands that finish the upgrade.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::service::environment::{environment, legacy_data_dir};
use crate::service::error::NodeError;
use aspen_base::config::legacy_unit::{
    NO_DATA, PENDING_FILE, VARIABLE, drop_in_of, service_config_in,
};
use aspen_base::config::unit_note::{self, UnitNote};
use aspen_base::config::values::Backend;
use aspen_base::config::{DEFAULT_FILE, LoadedConfig};
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::os::own_unit;
use aspen_migration::migration::detect::facts::host_evidence::{is_packaged, service_of_config};
use aspen_migration::migration::detect::summary::{DataSummary, has_served};

/// The package keeps the program that it replaces under this name.
const REPLACED_PROGRAM: &str = "/usr/bin/aspen-node.legacy";

/// A legacy unit without its drop-in could lead this program to an empty directory, and has no tokens.
pub(in crate::service) fn refuse_unprepared_unit() -> Result<(), NodeError> {
    let Some(name) = own_unit::enclosing_service() else {
        return Ok(());
    };
    if is_packaged(name) || service_config_in(&environment()).is_some() {
        return Ok(());
    }
    let unit = format!("{name}.service");
    let upgrade = format!("aspenctl upgrade --unit {}", shell_quote::word(&unit));
    let saved = unit_note::saved_files(&unit);
    if durable::exists(&saved) {
        return Err(NodeError::NeedsUpgrade(format!(
            "{unit} has lost the drop-in with which it finds its data and its tokens. No file was changed. \
             If you have removed the drop-in on purpose, remove {} too. Otherwise run: {upgrade} --keep-unit",
            saved.display()
        )));
    }
    // No legacy unit asks for notifications.
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        return Ok(());
    }
    if durable::exists(Path::new(PENDING_FILE)) {
        return Err(NodeError::UnfinishedInstallation);
    }
    // The legacy program did not read this variable.
    let has_our_settings = std::env::var_os("ASPEN_CLUSTER__STORAGE_BACKEND").is_some();
    if !has_our_settings
        && durable::exists(Path::new(REPLACED_PROGRAM))
        && let Some(dir) = legacy_data_dir()
        && durable::exists(&dir.legacy_metadata())
        && !has_served(&dir)
    {
        return Err(NodeError::NeedsUpgrade(format!(
            "{} has the data of a legacy node, but the installation did not find this unit. No file was \
             changed. Set {VARIABLE}=yes to start with the legacy settings, or run: {upgrade}",
            dir.path().display()
        )));
    }
    Ok(())
}

/// Fails if a packaged service would begin with an empty store, in place of a legacy unit's node.
pub(in crate::service) fn refuse_empty_stand_in(loaded: &LoadedConfig) -> Result<(), NodeError> {
    let dir = DataDir::new(&loaded.settings.node.data_dir).absolute();
    if !own_unit::enclosing_service().is_some_and(is_packaged) || durable::has_node_data(dir.path())
    {
        return Ok(());
    }
    let config = loaded.file.as_deref().unwrap_or(Path::new(DEFAULT_FILE));
    if let Some(note) = UnitNote::standing_in_for(config) {
        return Err(NodeError::NeedsUpgrade(format!(
            "there is no data in {}, and the legacy unit {} takes its tokens from this service's configuration. \
             No file was changed. Run a further node as aspen-node@NAME: see \
             /usr/share/doc/aspen/docs/operate/several-nodes.md. If that unit is retired, remove {}. To serve \
             its data here, run: aspenctl upgrade --unit {}",
            dir.path().display(),
            note.unit,
            drop_in_of(&note.unit).display(),
            shell_quote::word(&note.unit),
        )));
    }
    if loaded.has_peer_settings() || durable::exists(&dir.start_empty()) {
        return Ok(());
    }
    let mut notes = UnitNote::read_all().into_iter();
    match notes.find(|note| config == DEFAULT_FILE || config == note.service_config) {
        None => Ok(()),
        Some(note) => Err(NodeError::NeedsUpgrade(format!(
            "there is no data in {}, and the installation has found the legacy unit {}, with its data in {}. \
             No file was changed. To begin with an empty store beside that node, create {}. To serve that \
             node's data, run: aspenctl upgrade --unit {}",
            dir.path().display(),
            note.unit,
            note.data_dir.display(),
            shell_quote::path(&dir.start_empty()),
            shell_quote::word(&note.unit),
        ))),
    }
}

/// A check in a shell is about the packaged service. If a legacy unit stands in for that service, `aspenctl`
/// takes this process over, and checks with the flags and variables of that unit.
pub(in crate::service) fn check_stand_in(loaded: &LoadedConfig) -> Result<(), NodeError> {
    if own_unit::node_service().is_none()
        && loaded.service_config.is_none()
        && service_of_config(loaded).is_some()
        && let Some(note) = loaded.file.as_deref().and_then(UnitNote::standing_in_for)
    {
        let mut check = Command::new("/usr/bin/aspenctl");
        return Err(NodeError::System {
            operation: "run aspenctl",
            source: check
                .args(["service-helper", "check-config", &note.unit])
                .exec(),
        });
    }
    Ok(())
}

/// Fails if the first start in a legacy unit needs more than a restart. `found_in` is the value of
/// [`VARIABLE`], and `errors` finds those of the start's plan.
pub(in crate::service) fn require_plain_start(
    loaded: &LoadedConfig,
    found_in: &Path,
    errors: impl FnOnce() -> Vec<NodeError>,
) -> Result<(), NodeError> {
    let cluster = &loaded.settings.cluster;
    let dir = DataDir::new(&loaded.settings.node.data_dir).absolute();
    if has_served(&dir) || durable::exists(&dir.start_empty()) {
        return Ok(());
    }
    let to_start_empty = format!(
        "To begin with an empty store, set ASPEN_STORAGE_BACKEND=sqlite and create {}",
        shell_quote::path(&dir.start_empty())
    );
    if !loaded.is_given("cluster.storage_backend") || cluster.storage_backend == Backend::Memory {
        let remedy = if durable::exists(&dir.redb()) || durable::exists(&dir.sqlite()) {
            format!(
                "To serve the data in {}, set it to sqlite",
                dir.path().display()
            )
        } else {
            to_start_empty
        };
        return Err(NodeError::NeedsUpgrade(format!(
            "ASPEN_STORAGE_BACKEND is neither redb nor sqlite, so the legacy program would keep its keys in \
             memory. {remedy}"
        )));
    }
    if let Ok(Some(data)) = DataSummary::read(&dir)
        && data.membership.nodes.len() > 1
        && cluster.initial_members.is_empty()
    {
        return Err(NodeError::NeedsUpgrade(format!(
            "this node is one of the {} members of a legacy cluster, which are upgraded together",
            data.membership.nodes.len()
        )));
    }
    if let Some(error) = NodeError::combine(errors()) {
        return Err(error);
    }
    if found_in == Path::new(NO_DATA) || durable::has_node_data(dir.path()) {
        return Ok(());
    }
    let mut reason = format!("there is no data in {}", dir.path().display());
    if found_in.is_absolute() && found_in != dir.path() {
        reason += &format!("; the legacy node ran in {}", found_in.display());
    }
    Err(NodeError::NeedsUpgrade(format!(
        "{reason}. Mount its disk, or correct the settings. {to_start_empty}"
    )))
}
