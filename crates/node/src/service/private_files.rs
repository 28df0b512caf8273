//! Closes the files with data or secrets to other users, whoever made them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::Uid;

use aspen_base::config::LoadedConfig;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, privacy, shell_quote};
use aspen_base::telemetry::events;

/// Call it before the state machine is opened.
pub(super) fn close_data(dir: &DataDir) {
    for file in privacy::close_data_dir(dir) {
        warn_of(&file);
    }
}

/// Does nothing for root on another user's data: that user may read a secret only because everybody can.
pub(super) fn close_secrets(loaded: &LoadedConfig) {
    let dir = durable::resolved_dir(&loaded.settings.node.data_dir);
    let owner = dir
        .and_then(|dir| durable::metadata(&dir))
        .map(|it| it.uid());
    if Uid::effective().is_root() && owner.is_ok_and(|owner| owner != 0) {
        return;
    }
    for file in &loaded.files_with_secrets {
        if !privacy::close_to_others(file) {
            warn_of(file);
        }
    }
    let settings = &loaded.settings;
    for key in settings
        .http
        .tls_key
        .iter()
        .chain(&settings.cluster.tls_key)
    {
        // The check of the certificate warns of a key that stays open.
        privacy::close_to_others(key);
    }
}

fn warn_of(file: &Path) {
    tracing::warn!(
        target: "aspen::service",
        MESSAGE_ID = events::FILE_NOT_PRIVATE,
        ASPEN_PATH = %file.display(),
        "{} holds data or a secret, and the node cannot close it to the other users of this machine. \
         Give the file to the node's user or group, and run: chmod o= {}",
        file.display(),
        shell_quote::path(file)
    );
}
