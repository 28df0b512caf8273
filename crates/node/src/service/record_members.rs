//! Keeps [`KnownMembers`] current while the node serves.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::raft::Node;
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_file::MemberLine;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::fs::durable::{self, system_files};
use aspen_base::os::blocking_pool::blocking;
use aspen_base::telemetry::Chain;

/// Nothing signals that the cluster's id or the address of an API has become known.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The node's status may show a change a moment after it is signalled.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) async fn run(loaded: &LoadedConfig, node: &Node) -> ! {
    // Only a systemd service with a secret can have a cluster file, and it owns this directory.
    let own_dir = std::env::var_os("CONFIGURATION_DIRECTORY");
    let cluster = &loaded.settings.cluster;
    let config_file = match &loaded.file {
        Some(file)
            if file.parent() == own_dir.as_ref().map(Path::new) && cluster.secret.is_some() =>
        {
            file
        }
        _ => pending().await,
    };
    let mut recorded = None;
    loop {
        let status = node.status();
        let mut members = BTreeMap::new();
        for member in &status.members {
            let configured = cluster
                .initial_members
                .get(&member.id)
                .map(|line| line.http.clone());
            let line = MemberLine {
                peer: node.peer_address(member),
                http: configured.or_else(|| node.http_address(member)),
            };
            members.insert(member.id, line);
        }
        let is_member =
            matches!(status.membership, "voter" | "learner") && !status.cluster_id.is_empty();
        let present = (members, status.membership == "learner");
        if is_member && recorded.as_ref() != Some(&present) {
            let file = config_file.clone();
            let (lines, is_learner) = present.clone();
            match blocking(move || record(&file, &status.cluster_id, lines, is_learner)).await {
                Ok(Err(error)) => {
                    tracing::debug!(target: "aspen::service::serve", "The members are not recorded: {}", Chain(&error))
                }
                _ => recorded = Some(present),
            }
        }
        let _ = timeout(
            CHECK_INTERVAL,
            node.until_members_differ_from(&status.members),
        )
        .await;
        sleep(PAUSE).await;
    }
}

fn record(
    config_file: &Path,
    cluster_id: &str,
    members: BTreeMap<u64, MemberLine>,
    is_learner: bool,
) -> Result<(), durable::DurableError> {
    let former = KnownMembers::read(config_file);
    let was_always_alone = former.members.is_empty() && members.len() == 1;
    let known = KnownMembers {
        is_learner,
        ..former.updated(cluster_id, members)
    };
    if was_always_alone || known == former {
        return Ok(());
    }
    let text = format!("{:#}\n", json!(known));
    system_files::write_file(
        &KnownMembers::path(config_file),
        text.as_bytes(),
        durable::FILE_MODE,
        None,
    )
}
