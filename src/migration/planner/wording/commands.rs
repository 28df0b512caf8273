//! The shell commands in the messages. None removes data, and none replaces a file.

use std::path::{Path, PathBuf};

use crate::config;
use crate::fs::names::DataDir;
use crate::fs::{durable, shell_quote};
use crate::migration::planner::obstacle::NodeFiles;
use crate::migration::planner::request::ConfiguredNode;

/// The commands that begin a new cluster with a node's state machine.
pub(super) fn restore(files: &NodeFiles, node: &ConfiguredNode) -> String {
    let state = std::path::absolute(&files.state).unwrap_or_else(|_| files.state.clone());
    restore_in_place_of(durable::parent(&files.log), &state, node)
}

/// The commands that replace the files in `dir` by a new cluster with the state machine `from`. They
/// move nothing until the restore has succeeded: otherwise the next start could find no data and begin
/// empty. The directory itself stays: it may be a mount point, or a link to another disk.
pub(super) fn restore_in_place_of(dir: &Path, from: &Path, node: &ConfiguredNode) -> String {
    let dir = DataDir::new(dir).absolute();
    let new = durable::unused_name(dir.path().join("restored"));
    let restore = restore_into(&new, from, node);
    let set_aside = set_node_aside(dir.path());
    let [dir, new] = [dir.path(), &new].map(shell_quote::path);
    format!("{restore} && {set_aside} && mv {new}/* {dir} && rmdir {new}")
}

/// The command that begins a new cluster with the state machine `from` in `dir`, which has no data.
pub(super) fn restore_into(dir: &Path, from: &Path, node: &ConfiguredNode) -> String {
    // The address at which peers reach this node, if known. The listen address may be a wildcard.
    let listen = node.peer_listen.to_string();
    let configured = node.members.get(&node.id);
    let mut known = configured.into_iter().chain([&listen]);
    let peer = known.find(|address| config::is_address(address));
    let peer = peer.map_or_else(String::new, |peer| {
        format!(" --peer {}", shell_quote::word(peer))
    });
    let [from, dir] = [from, dir].map(shell_quote::path);
    let id = node.id;
    format!("aspenctl restore --from {from} --data-dir {dir} --node-id {id}{peer}")
}

/// The commands that move the files of the node in `dir` into a new directory.
pub(super) fn set_node_aside(dir: &Path) -> String {
    // The status line of `systemctl status` may lose backslashes.
    const OWN_FILES: &str = "'(' -name 'state-machine.*' -o -name 'raft-log.*' -o -name 'memory-snapshot.*' -o -name metadata.redb -o -name recoveries.jsonl ')'";
    let dir = DataDir::new(dir).absolute();
    let to = new_directory(dir.path());
    let dir = shell_quote::path(dir.path());
    format!("mkdir {to} && find -H {dir} -maxdepth 1 {OWN_FILES} -exec mv -t {to} {{}} +")
}

/// The commands that move `database` into a new directory. Its write-ahead log goes with it: SQLite
/// would replay that into the next database of that name.
pub(super) fn set_database_aside(database: &Path) -> String {
    let to = new_directory(durable::parent(database));
    format!("mkdir {to} && mv {}* {to}", shell_quote::path(database))
}

/// The commands that move those of `files` that exist from `dir` into a new directory.
pub(super) fn set_files_aside(dir: &Path, files: &[PathBuf]) -> String {
    let to = new_directory(dir);
    let existing = files.iter().filter(|file| durable::exists(file));
    let words: Vec<_> = existing.map(|file| shell_quote::path(file)).collect();
    format!("mkdir {to} && mv {} {to}", words.join(" "))
}

fn new_directory(within: &Path) -> String {
    shell_quote::path(&durable::unused_name(within.join("set-aside")))
}
