//! The first start in a legacy unit whose program the package has replaced.
//!
//! Nobody has read a plan before this start: it may be a boot. So it goes ahead only for a single node
//! with data, and refuses before it takes the lock of the directory. Without that file, `aspenctl upgrade`
//! still finds a legacy node there.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use crate::config::LoadedConfig;
use crate::config::legacy_unit::{DROP_IN, NO_DATA, PENDING_FILE, VARIABLE, value_in};
use crate::config::values::Backend;
use crate::fs::names::DataDir;
use crate::fs::{durable, shell_quote, sqlite_vfs};
use crate::migration::planner::request::PlanCaller;
use crate::migration::summary::DataSummary;
use crate::os::own_unit;
use crate::service::error::NodeError;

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
pub(in crate::service) fn require_finished_installation() -> Result<(), NodeError> {
    let may_be_legacy_unit =
        own_unit::enclosing_service().is_some() && std::env::var_os("NOTIFY_SOCKET").is_none();
    if may_be_legacy_unit && durable::exists(Path::new(PENDING_FILE)) {
        return Err(NodeError::UnfinishedInstallation);
    }
    Ok(())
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
        return Err(NodeError::NeedsUpgrade(format!(
            "ASPEN_STORAGE_BACKEND is neither redb nor sqlite, so the legacy node kept its keys in memory. \
             {to_start_empty}"
        )));
    }
    sqlite_vfs::install();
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
