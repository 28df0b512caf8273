//! Records which node a scheduled backup came from, so that this node does not start empty later.

use std::net::{ToSocketAddrs as _, UdpSocket};
use std::path::Path;

use crate::commands::verify_backup::VerifiedBackup;
use crate::connection::client::Client;
use crate::connection::discover_members::status_of;
use crate::error::CtlError;
use crate::output;
use aspen_base::config::backup_origins::{BackupOrigin, ORIGINS_DIR};
use aspen_base::telemetry::Chain;
use aspen_migration::migration::detect::facts::prior_data::NIGHTLY_BACKUPS;

/// A backup counts as scheduled if it `is_rotated`, or lies among the nightly ones. A failure is only a
/// warning, because the backup itself is good.
pub(super) fn record(
    client: &Client,
    endpoint: &str,
    path: &Path,
    backup: &VerifiedBackup,
    is_rotated: bool,
) {
    let origins = Path::new(ORIGINS_DIR);
    let Ok(path) = std::path::absolute(path) else {
        return;
    };
    let is_scheduled = is_rotated || path.starts_with(NIGHTLY_BACKUPS);
    let may_record = nix::unistd::access(origins, nix::unistd::AccessFlags::W_OK).is_ok();
    if !is_scheduled || !may_record || !is_local(endpoint) {
        return;
    }
    let recorded = status_of(client, endpoint).and_then(|status| {
        let Some(data_dir) = status.storage.data_dir else {
            return Ok(());
        };
        let origin = BackupOrigin {
            backup: path,
            data_dir: data_dir.into(),
            unit: status.unit,
            cluster_id: status.cluster_id,
            last_applied: backup.last_applied.as_ref().map(|id| id.index),
            has_other_members: status.members.len() > 1,
        };
        origin.record(origins).map_err(CtlError::from)
    });
    if let Err(error) = recorded {
        output::stderr_line(&format!(
            "Warning: the backup is good, but {ORIGINS_DIR} does not say which node it came from: {}",
            Chain(&error)
        ));
    }
}

/// The data directory of another machine's node says nothing about the same path here.
fn is_local(endpoint: &str) -> bool {
    let Ok(url) = endpoint.parse::<http::Uri>() else {
        return false;
    };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    // A socket can be bound only to an address of this machine.
    let mut addresses = (host, 0).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| UdpSocket::bind(address).is_ok())
}
