//! Holds the settings against what a legacy node has left in its data directory.

use std::path::{Path, PathBuf};

use crate::config::LoadedConfig;
use crate::config::legacy::NamedFile;
use crate::fs::names::{self, DataDir};
use crate::fs::{durable, shell_quote};
use crate::migration::start_plan::StartPlan;
use crate::raft::missing_state::is_legacy_node;
use crate::raft::stored::StoredData;
use crate::service::error::NodeError;
use crate::statefile::reader::legacy_node_ids;

/// Refuses each file that a legacy setting has put outside its usual place.
pub(super) fn moved_files(loaded: &LoadedConfig, dir: &DataDir) -> Vec<NodeError> {
    let mut files: Vec<_> = loaded.legacy().files.iter().collect();
    files.retain(|file| {
        let is_in_dir = durable::is_same_dir(durable::parent(&file.path), dir.path());
        durable::exists(&file.path) && !(is_in_dir && file.path.ends_with(file.standard_name))
    });
    // The file and a variable may say the same.
    files.sort_by_key(|file| &file.path);
    files.dedup_by_key(|file| &file.path);
    files
        .into_iter()
        .map(|file| moved_file(file, dir))
        .collect()
}

fn moved_file(file: &NamedFile, dir: &DataDir) -> NodeError {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let (from, to) = (
        absolute(&file.path),
        absolute(&dir.path().join(file.standard_name)),
    );
    let mv = |from: &Path, to: &Path| {
        format!(
            "mv -T {} {}",
            shell_quote::path(from),
            shell_quote::path(to)
        )
    };
    let mut commands = Vec::new();
    if !durable::is_dir(dir.path()) {
        commands.push(format!(
            "mkdir -p {}",
            shell_quote::path(durable::parent(&to))
        ));
    }
    let aside = durable::unused_name(names::with_suffix(&to, ".set-aside"));
    // The write-ahead log of a SQLite database holds its latest writes.
    for (from, to) in [(&to, &aside), (&from, &to)] {
        let pairs = names::with_companions(from)
            .into_iter()
            .zip(names::with_companions(to));
        let existing = pairs.rev().filter(|(from, _)| durable::exists(from));
        commands.extend(existing.map(|(from, to)| mv(&from, &to)));
    }
    NodeError::Unfit(format!(
        "{} names the file {}, but Aspen keeps all files in its data directory. Move it there while \
         no node runs:\n    {}",
        file.named_by,
        from.display(),
        commands.join(" && ")
    ))
}

/// Where the legacy release kept the data by default, unless a setting names the directory. Under
/// systemd, Aspen's default is another one.
pub(super) fn default_dirs(loaded: &LoadedConfig) -> Vec<PathBuf> {
    let data = Path::new("data");
    if loaded.is_given("node.data_dir") {
        return Vec::new();
    }
    if loaded.is_given("node.id") {
        return vec![data.join(format!("node-{}", loaded.settings.node.id))];
    }
    let dirs = durable::list(data)
        .unwrap_or_default()
        .into_iter()
        .map(|name| data.join(name));
    dirs.filter(|dir| dir.ends_with("node-1") || is_legacy_node(dir))
        .collect()
}

/// Refuses an id under which the legacy node never ran, until Aspen has recorded an id of its own.
pub(super) fn other_id(
    loaded: &LoadedConfig,
    dir: &DataDir,
    plan: &StartPlan,
    data: &StoredData<'_>,
) -> Option<NodeError> {
    data.unadopted.as_ref().and(plan.state.as_ref())?;
    let (configured, metadata) = (loaded.settings.node.id, dir.legacy_metadata());
    let ids = legacy_node_ids(&metadata);
    let own = ids.first().filter(|_| !ids.contains(&configured))?;
    let origin = loaded.origin("node.id");
    // The setting may have its legacy name, and a second one would contradict it.
    let cure = match origin == "default" {
        true => format!("set node.id = {own}"),
        false => format!("replace that setting with node.id = {own}"),
    };
    Some(NodeError::Unfit(format!(
        "node.id is {configured} by {origin}, but {} says that this is the data of node {own}; \
         {cure}, or set node.data_dir to the directory of node {configured}",
        metadata.display()
    )))
}

/// Whether the node would form a cluster of its own.
fn would_found(loaded: &LoadedConfig, data: &StoredData<'_>) -> bool {
    let cluster = &loaded.settings.cluster;
    data.is_new() && !cluster.join && cluster.initial_members.is_empty()
}

const WAYS_TO_A_CLUSTER: &str = "to form a cluster with others, list them all in \
    cluster.initial_members; to join one that exists, set cluster.join = true";

/// Refuses to form a cluster alone where a legacy node would have looked for its peers.
pub(super) fn lost_discovery(loaded: &LoadedConfig, data: &StoredData<'_>) -> Option<NodeError> {
    let setting = loaded
        .legacy()
        .discovery
        .as_ref()
        .filter(|_| would_found(loaded, data))?;
    Some(NodeError::Unfit(format!(
        "{setting} names other nodes, but Aspen does not discover its peers, and would form a \
         cluster of this node alone. If you want that, remove the setting; {WAYS_TO_A_CLUSTER}"
    )))
}

/// The warning that the node forms a cluster, where the legacy node was waiting for one.
pub(super) fn never_formed(
    loaded: &LoadedConfig,
    dir: &DataDir,
    plan: &StartPlan,
    data: &StoredData<'_>,
) -> Option<String> {
    let is_legacy = plan
        .inventory
        .log
        .as_ref()
        .is_some_and(|log| log.is_legacy());
    (is_legacy && would_found(loaded, data)).then(|| {
        format!(
            "The legacy node in {} was never a member of a cluster, so this node forms one of its \
             own and takes writes. If it should not, stop it and empty that directory. Then, \
             {WAYS_TO_A_CLUSTER}",
            dir.path().display()
        )
    })
}
