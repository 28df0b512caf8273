//! The first start in a legacy unit whose program the package has replaced.
//!
//! Nobody has read a plan before this start: it may be a boot. So it goes ahead only for a single node
//! with data, and refuses before it takes the lock of the directory. Without that file, `aspenctl upgrade`
//! still finds a legacy node there.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use crate::config::LoadedConfig;
use crate::config::launch::Launch;
use crate::config::legacy_unit::{DROP_IN, NO_DATA, PENDING_FILE, VARIABLE, value_in};
use crate::config::translate::Translation;
use crate::config::values::Backend;
use crate::fs::names::DataDir;
use crate::fs::{durable, shell_quote};
use crate::migration::detect::request::PlanCaller;
use crate::migration::detect::summary::DataSummary;
use crate::os::own_unit;
use crate::service::error::NodeError;

/// The package keeps the program that it replaces under this name.
const REPLACED_PROGRAM: &str = "/usr/bin/aspen-node.legacy";
const MAX_DROP_IN_BYTES: u64 = 1 << 16;

/// The variables of this process. A wrapper such as `su` may have dropped the one from the drop-in.
pub(in crate::service) fn environment() -> Vec<(OsString, OsString)> {
    let mut variables = Vec::from_iter(std::env::vars_os());
    if value_in(&variables).is_none()
        && let Some(unit) = own_unit::enclosing_service()
        && let drop_in = format!("/etc/systemd/system/{unit}.service.d/{DROP_IN}")
        && let Ok(text) = durable::read_regular_following_links(drop_in.as_ref(), MAX_DROP_IN_BYTES)
        && String::from_utf8_lossy(&text).contains(VARIABLE)
    {
        variables.push((VARIABLE.into(), "yes".into()));
    }
    variables
}

/// A legacy unit without its drop-in could lead this program to an empty directory. No legacy unit asks
/// for notifications.
pub(in crate::service) fn refuse_unprepared_unit() -> Result<(), NodeError> {
    if own_unit::enclosing_service().is_none() || std::env::var_os("NOTIFY_SOCKET").is_some() {
        return Ok(());
    }
    if durable::exists(Path::new(PENDING_FILE)) {
        return Err(NodeError::UnfinishedInstallation);
    }
    // `aspenctl upgrade --keep-unit` sets this variable.
    let is_kept = std::env::var_os("ASPEN_CLUSTER__STORAGE_BACKEND").is_some();
    if !is_kept
        && durable::exists(Path::new(REPLACED_PROGRAM))
        && let Some(dir) = legacy_data_dir()
        && durable::exists(&dir.legacy_metadata())
        && !durable::exists(&dir.lock())
    {
        let refusal = NodeError::NeedsUpgrade(format!(
            "{} has the data of a legacy node, but the installation did not find this unit. Install the \
             package again, or set {VARIABLE}=yes to start with the legacy settings",
            dir.path().display()
        ));
        return Err(NodeError::InLegacyUnit(Box::new(refusal)));
    }
    Ok(())
}

/// The directory that the legacy program would use in place of this process.
fn legacy_data_dir() -> Option<DataDir> {
    let text = |word: OsString| word.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    let launch = Launch {
        arguments: std::env::args_os().map(text).collect(),
        variables: variables.collect(),
        directory: std::env::current_dir().ok()?,
    };
    Some(DataDir::new(Translation::of(&launch).ok()?.data_dir))
}

/// Fails if the node needs more than a restart. `found_in` is the value of [`VARIABLE`].
pub(in crate::service) fn require_plain_start(
    loaded: &LoadedConfig,
    found_in: &Path,
) -> Result<(), NodeError> {
    let cluster = &loaded.settings.cluster;
    let dir = DataDir::new(&loaded.settings.node.data_dir).absolute();
    if durable::exists(&dir.lock()) || durable::exists(&dir.start_empty()) {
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
    let (_, errors) = super::run(loaded, PlanCaller::Start, Arc::default());
    if let Some(error) = NodeError::combine(errors) {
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
