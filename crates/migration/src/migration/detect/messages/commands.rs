//! Builds the commands that the messages suggest. None of them removes data. Plain shell commands such as
//! `mv` are used only for the files of a migration, on which no command of `aspenctl` works.

use std::path::{Path, PathBuf};

use crate::migration::detect::request::ConfiguredNode;
use crate::migration::detect::start_problem::NodeFiles;
use crate::redb::header::Header;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::shell_quote::COPY;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::input::address::is_address;

/// The command that begins a new cluster with a node's own state machine.
pub(crate) fn restore(files: &NodeFiles, node: &ConfiguredNode) -> String {
    let state = std::path::absolute(&files.state).unwrap_or_else(|_| files.state.clone());
    restore_in(
        durable::parent(&files.log),
        &state,
        node.id,
        peer_of(node).as_deref(),
    )
}

/// The command that replaces the files in `dir` by a new cluster with the state machine `from`.
pub fn restore_in(dir: &Path, from: &Path, id: u64, peer: Option<&str>) -> String {
    let dir = DataDir::new(dir).absolute();
    let [from, dir] = [from, dir.path()].map(shell_quote::path);
    let command =
        format!("aspenctl restore --from {from} --replace --data-dir {dir} --node-id {id}");
    match peer.filter(|peer| is_address(peer)) {
        Some(peer) => format!("{command} --peer {}", shell_quote::word(peer)),
        None => command,
    }
}

/// The address at which peers reach `node`, if known. The listen address may be a wildcard.
pub(super) fn peer_of(node: &ConfiguredNode) -> Option<String> {
    let configured = node.members.get(&node.id).cloned();
    let mut known = configured.into_iter().chain([node.peer_listen.to_string()]);
    known.find(|address| is_address(address))
}

/// The commands that move the files of the legacy node in `dir` into a new directory.
pub(super) fn set_node_aside(dir: &Path) -> String {
    let dir = DataDir::new(dir).absolute();
    let mut own = durable::list(dir.path()).unwrap_or_default();
    own.retain(|name| {
        name == names::LEGACY_METADATA || names::is_data_file(&name.to_string_lossy())
    });
    own.sort();
    let files = Vec::from_iter(own.iter().map(|name| dir.path().join(name)));
    set_files_aside(dir.path(), &files)
}

/// The commands that move `database` into a new directory. Its write-ahead log is moved too, because
/// SQLite would replay that log into the next database of the same name.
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

/// The command that drops the torn last commit of the redb file `path`, as redb's recovery would: it
/// copies the earlier commit over the torn one in the file's header. Starting a legacy node to recover
/// the file is no alternative, because that node could return to its snapshot and lose writes.
///
/// `None` if `path` is a state machine with a Raft log beside it, or the reverse. A start then uses the
/// other file to decide whether the commit may be dropped.
pub(crate) fn drop_commit_command(path: &Path) -> Option<String> {
    let dir = DataDir::new(durable::parent(path));
    let has_any = |files: &[PathBuf]| files.iter().any(|it| durable::exists(it));
    let states = [dir.redb(), dir.sqlite()];
    let logs = [dir.raft_log(), dir.legacy_sqlite_log()];
    if names::is_among(path, &states) && has_any(&logs)
        || names::is_among(path, &logs) && has_any(&states)
    {
        return None;
    }
    let [earlier, torn] = Header::read(&durable::open(path).ok()?)
        .ok()?
        .slots_for_rollback()?;
    let copy = shell_quote::path(&durable::unused_name(names::with_suffix(
        path,
        ".set-aside",
    )));
    let (path, from, to, bytes) = (
        shell_quote::path(path),
        earlier.start,
        torn.start,
        torn.len(),
    );
    Some(format!(
        "{COPY} {path} {copy} && dd if={copy} of={path} bs=1 skip={from} \
         seek={to} count={bytes} conv=notrunc,fsync iflag=nofollow oflag=nofollow"
    ))
}
