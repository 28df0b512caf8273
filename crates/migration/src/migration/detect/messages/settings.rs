//! Explains why the settings do not fit the data, and suggests settings that would fit.

use std::path::Path;

use super::commands::set_node_aside;
use super::{WAYS_TO_A_CLUSTER, ids};
use crate::migration::detect::start_problem::PeerAdvice;
use aspen_base::config::legacy::NamedFile;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::{durable, shell_quote};
use aspen_base::model::limits::MAX_VOTERS;

const SECRET_FILE: &str = "/etc/aspen/cluster.secret";

/// Explains that a legacy setting has put `file` outside its usual place, and how to move it there.
pub(super) fn file_elsewhere(file: &NamedFile, dir: &DataDir) -> String {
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
    // Move the companion files too: the write-ahead log of a SQLite database holds its latest writes.
    for (from, to) in [(&to, &aside), (&from, &to)] {
        let pairs = names::with_companions(from)
            .into_iter()
            .zip(names::with_companions(to));
        let existing = pairs.rev().filter(|(from, _)| durable::exists(from));
        commands.extend(existing.map(|(from, to)| mv(&from, &to)));
    }
    format!(
        "{} names the file {}, but Aspen keeps all files in its data directory. Move it there while \
         no node runs:\n    {}",
        file.named_by,
        from.display(),
        commands.join(" && ")
    )
}

pub(crate) fn other_node(configured: u64, recorded: u64, cluster_id: &str, log: &Path) -> String {
    format!(
        "node.id is {configured}, but {} belongs to node {recorded} of cluster {cluster_id}; set \
         node.id = {recorded}, or set node.data_dir to a directory that belongs to node \
         {configured}. If the data is not needed (for example, the node was started before it was \
         configured), move the files in {} away",
        log.display(),
        durable::parent(log).display()
    )
}

pub(super) fn other_legacy_id(dir: &DataDir, configured: u64, origin: &str, own: u64) -> String {
    // Say "replace": the existing setting may have its legacy name, and adding `node.id` would contradict
    // it.
    let remedy = if origin == "default" {
        format!("set node.id = {own}")
    } else {
        format!("replace that setting with node.id = {own}")
    };
    format!(
        "node.id is {configured} by {origin}, but {} says that this is the data of node {own}; \
         {remedy}, or set node.data_dir to the directory of node {configured}",
        dir.legacy_metadata().display()
    )
}

pub(crate) fn no_member(configured: u64, members: &str, log: &Path) -> String {
    format!(
        "node.id is {configured}, but the data in {} belongs to a cluster of the nodes {members}; \
         set node.id to the id that this node had",
        durable::parent(log).display()
    )
}

pub(super) fn removed(dir: &DataDir, id: u64, members: &[u64]) -> String {
    format!(
        "node {id} is not among the members in its own data, which are {}: the legacy cluster has \
         removed it, or had added it just before it stopped. The members have all writes. If it was \
         removed, do not start it. To make it a member, move its files away:\n    {}\n\
         Then start it with node.id = {id}, cluster.join = true and the cluster.initial_members of the \
         others, and run this on a member, with this node's peer address:\n    aspenctl members add {id} HOST:PORT",
        ids(members),
        set_node_aside(dir.path())
    )
}

pub(crate) fn not_initial(configured: u64, members: &str) -> String {
    format!(
        "node.id is {configured}, but cluster.initial_members names the nodes {members}; set the \
         same members, including this node, on all nodes that form the cluster, or set \
         cluster.join = true to add this node to an existing cluster"
    )
}

pub(crate) fn too_many_initial(found: usize) -> String {
    format!(
        "cluster.initial_members names {found} nodes, and a cluster has {MAX_VOTERS} voters at \
         most; form it with fewer, and add the others as learners with cluster.join = true and \
         `aspenctl members add`"
    )
}

pub(super) fn no_discovery(setting: &str) -> String {
    format!(
        "{setting} names other nodes, but Aspen does not discover its peers, and would form a \
         cluster of this node alone. If you want that, remove the setting; {WAYS_TO_A_CLUSTER}"
    )
}

pub(super) fn no_peer_addresses(id: u64, advice: &PeerAdvice) -> String {
    let mut text = String::new();
    if advice.is_left_out {
        text = format!(
            "cluster.initial_members does not list node {id}. If the cluster has removed this node, \
             its own data may not show that: do not start it. If it is still a member: "
        );
    }
    text += &format!(
        "the stored address of node {id} is {:?}, where it does not listen for other nodes: \
         the legacy release never dialled these addresses. Each member needs a TCP port that the \
         others can reach; check the hosts and ports below. All members need the same list; a \
         node that was down may print an outdated one. ",
        advice.stored
    );
    let mut keys = vec![("peer_listen", advice.listen.to_string())];
    if advice.needs_secret {
        keys.push(("secret_file", SECRET_FILE.to_owned()));
        text += &format!(
            "All members need one secret, which only their user may read. Make it once with \
             `openssl rand -hex 24 >{SECRET_FILE}`, and copy it to the others. "
        );
    }
    let lines = match &advice.file {
        Some(file) => {
            let file = file.display();
            text += &format!("Add these lines to {file}, each table only once:");
            as_toml(&keys, advice)
        }
        None => {
            text += "Set these variables:";
            as_variables(&keys, advice)
        }
    };
    format!("{text}\n    {}", lines.join("\n    "))
}

fn as_toml(keys: &[(&str, String)], advice: &PeerAdvice) -> Vec<String> {
    let mut lines = vec!["[cluster]".to_owned()];
    for (key, value) in keys {
        lines.push(format!("{key} = \"{value}\""));
    }
    lines.push("[cluster.initial_members]".to_owned());
    for (id, member) in &advice.members {
        lines.push(format!(
            "{id} = {{ peer = \"{}\", http = \"{}\" }}",
            member.peer, member.http
        ));
    }
    lines
}

fn as_variables(keys: &[(&str, String)], advice: &PeerAdvice) -> Vec<String> {
    let variable =
        |key: &str, value: &str| format!("ASPEN_CLUSTER__{}={value}", key.to_uppercase());
    let mut lines = Vec::from_iter(keys.iter().map(|(key, value)| variable(key, value)));
    for (id, member) in &advice.members {
        lines.push(variable(
            &format!("initial_members__{id}__peer"),
            &member.peer,
        ));
        lines.push(variable(
            &format!("initial_members__{id}__http"),
            &member.http,
        ));
    }
    lines
}
