//! Recovery of a lost cluster: from a backup, or from one surviving node.
//!
//! Both create a cluster of one node with a new cluster id. Other nodes join it as they join any
//! cluster: they start empty, with `cluster.join = true`, and are then added.

pub(crate) mod replaced_data;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use clap::builder::TypedValueParser as _;
use serde_json::json;

use super::verify_backup;
use crate::consent::ConsentOptions;
use crate::error::CtlError;
use crate::files::spool::InputStream;
use crate::output;
use crate::progress::Steps;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::input::address::is_address;
use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::model::rfc3339;
use aspen_base::os::own_unit;
use aspen_base::protocol::advice::MEMBER_FILE;
use aspen_migration::datafile::reader::Source;
use aspen_migration::migration::convert::{Conversion, Converted, IfExists, convert_with};
use aspen_migration::migration::detect::raft_log::stored_log::StoredLog;
use aspen_migration::migration::detect::standalone::{SourceOverrides, require_flushed};
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::migration::history::{Record, RunInfo};
use aspen_migration::migration::live;
use aspen_migration::migration::progress::Control;
use aspen_migration::rows::kind::FileKind;
use aspen_node::raft::identity::recovery_record::RecoveryRecord;
use aspen_node::raft::{self, Predecessors};
use aspen_node::recovery::new_cluster;
use aspen_node::recovery::new_cluster::NewCluster;
use aspen_node::recovery::restore::{self, NotRestorable};

/// The default of `cluster.peer_listen`.
pub(crate) const DEFAULT_PEER_LISTEN: &str = "127.0.0.1:7000";
/// The program's name and version, as they are written into the record of a recovery.
pub(crate) const PROGRAM: &str = concat!("aspenctl ", env!("CARGO_PKG_VERSION"));

/// Where in the data directory a backup from a stream rests. The name is fixed, so that the next
/// restore replaces what a killed one has left.
pub(crate) const RECEIVED: &str = "received-backup";

/// Options of `aspenctl restore`.
#[derive(Args, Debug)]
pub(crate) struct RestoreOptions {
    /// The backup: a state machine in SQLite or redb, or a directory for the newest backup in it; - is
    /// standard input
    #[arg(long, value_name = "FILE", value_parser = visible_path())]
    pub(crate) from: PathBuf,
    /// Replace the data of this machine's service, which is stopped and started for that; as root.
    /// With --data-dir and --node-id, replace the data in that directory
    #[arg(long)]
    pub(crate) replace: bool,
    /// With --replace: the service, if this machine has several
    #[arg(
        long,
        value_name = "NAME",
        requires = "replace",
        conflicts_with = "data_dir"
    )]
    pub(crate) unit: Option<String>,
    #[command(flatten)]
    pub(crate) consent: ConsentOptions,
    /// The data directory; it is created if it is missing. Without --replace, it must hold no data of a node
    #[arg(long, value_name = "DIR", value_parser = visible_path().try_map(standard_stream::refuse))]
    pub(crate) data_dir: Option<PathBuf>,
    /// The id of this node, the first member of the new cluster
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), requires = "data_dir")]
    pub(crate) node_id: Option<u64>,
    /// The address at which the other nodes will reach this node
    #[arg(long, value_name = "HOST:PORT", value_parser = crate::parse_address, default_value = DEFAULT_PEER_LISTEN, requires = "data_dir")]
    pub(crate) peer: String,
}

/// Options of `aspenctl new-cluster`.
#[derive(Args, Debug)]
pub(crate) struct NewClusterOptions {
    /// The data directory of the surviving node
    #[arg(long, value_name = "DIR", value_parser = visible_path().try_map(standard_stream::refuse))]
    data_dir: PathBuf,
    /// The address at which the other nodes will reach this node [default: its present address]
    #[arg(long, value_name = "HOST:PORT", value_parser = crate::parse_address)]
    peer: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The result of a restore.
pub(crate) struct Restored {
    bootstrapped: NewCluster,
    record: Record,
    /// The backup, as the operator has named it.
    name: String,
}

/// Restores the backup `backup` into `dir`, as the only member `node_id` of a new cluster. That cluster
/// replaces the data in `in_place_of`, which is `dir` unless the files are moved afterwards.
pub(crate) fn restore_into(
    dir: &DataDir,
    in_place_of: &DataDir,
    backup: &Path,
    node_id: u64,
    peer: &str,
) -> Result<Restored, CtlError> {
    let stream = InputStream::open(backup)?;
    durable::create_dir(dir.path())?;
    let locked = LockedDir::take(dir.clone(), "aspenctl")?;
    let marker = restore::begin(dir).map_err(|refusal| match refusal {
        NotRestorable::HasData(path) => CtlError::Exists {
            path,
            reason: "holds data of a node; restore into an empty directory",
        },
        NotRestorable::Log(error) => error.into(),
        NotRestorable::File(error) => error.into(),
    })?;
    let target = dir.sqlite();
    let log = dir.raft_log();
    let run_info = RunInfo::now(PROGRAM);
    let steps = Steps::new();
    let control = Control::new(&steps);
    // The path goes into the record of the restore. Make it absolute, because a later reader does
    // not know the current working directory.
    let from = std::path::absolute(backup).unwrap_or_else(|_| backup.to_owned());
    let copy = |source: &Path| {
        let source = verify_backup::resolve_path(source)?;
        let replaced = replaced_data::predecessors(in_place_of, &source)?;
        Ok((
            copy_backup(&source, &target, &run_info, &control)?,
            replaced,
        ))
    };
    let ((converted, replaced), from) = match &stream {
        Some(stream) => (
            stream.as_file(&dir.path().join(RECEIVED), copy)?,
            stream.name.clone(),
        ),
        None => (
            copy(&from)?,
            verify_backup::resolve_path(&from)?.display().to_string(),
        ),
    };
    let applied = converted.record.last_applied;
    let last = applied.map_or("the first entry".to_owned(), |id| {
        format!("entry {}", id.index)
    });
    let missing = format!("all that was written after {last}, the last one in the backup");
    let recovery = new_recovery_record("restore", &run_info, from, &missing);
    let published = (|| {
        let bootstrapped =
            new_cluster::bootstrap_cluster(&log, applied, node_id, peer, &recovery, replaced)?;
        recovery.append_to_history(dir)?;
        let (_, record, _) = converted.publish_to(&target, IfExists::Fail, &control)?;
        Ok::<_, CtlError>((bootstrapped, record))
    })();
    // `publish` can fail after its rename and leave the state machine, which then needs its log.
    if published.is_err() && !durable::exists(&target) {
        restore::remove_log(&log)?;
    }
    let (bootstrapped, record) = published?;
    drop((marker, locked, steps));
    let name = stream.map_or_else(|| backup.display().to_string(), |stream| stream.name);
    Ok(Restored {
        bootstrapped,
        record,
        name,
    })
}

pub(crate) fn restore(options: &RestoreOptions, json: bool) -> Result<bool, CtlError> {
    let (Some(data_dir), Some(node_id)) = (&options.data_dir, options.node_id) else {
        return Err(CtlError::Usage(
            "give --replace to restore into the service, or else both --data-dir and --node-id"
                .to_owned(),
        ));
    };
    if options.consent.dry_run {
        return Err(CtlError::Usage("--dry-run needs --replace".to_owned()));
    }
    let dir = DataDir::new(data_dir);
    let Restored {
        bootstrapped,
        record,
        name,
    } = restore_into(
        &dir,
        &dir,
        &verify_backup::newest_in(&options.from)?,
        node_id,
        &options.peer,
    )?;
    let applied = record.last_applied;
    if json {
        output::json(&json!({
            "cluster_id": bootstrapped.cluster_id, "node_id": bootstrapped.node_id, "keys": record.keys,
            "checksum": record.checksum, "last_applied": applied.map(|id| id.index),
        }))?;
        return Ok(true);
    }
    let applied = applied.map_or("none".to_owned(), |id| id.to_string());
    output::line(&format!(
        "Restored and verified {} from {}. Last applied entry: {applied}.\n\
         What was written after the backup is lost.",
        output::keys(record.keys),
        name
    ))?;
    let dir = shell_quote::path(data_dir);
    // Nothing here can tell a drill from a node's real directory, so no advice may be to remove it.
    output::line(&format!(
        "\nTo test the backup, serve it on another port:\n  \
         aspen-node --config /dev/null --data-dir {dir} --node-id {node_id} --http-addr 127.0.0.1:8099\n"
    ))?;
    print_next_steps(&bootstrapped, data_dir, &options.peer, SQLITE_SETTING)
}

/// Copies the backup at `source` under a temporary name, and verifies the copy.
fn copy_backup(
    source: &Path,
    target: &Path,
    run_info: &RunInfo,
    control: &Control<'_>,
) -> Result<Converted, CtlError> {
    let request = Conversion {
        source,
        target,
        target_kind: FileKind::Sqlite,
        for_legacy: false,
        backup: None,
        files_to_retire: &[],
        extra_bytes: 0,
        run_info,
    };
    live::require_finished(request.source)?;
    require_flushed(request.source)?;
    let overrides = SourceOverrides::read(request.source);
    verify_backup::warn_of(request.source, &overrides);
    convert_with(&request, &overrides, control).map_err(verify_backup::advise_for_backup)
}

/// Builds the record of a recovery, with a new random cluster id. `missing` describes the writes
/// that the new cluster may lack.
pub(crate) fn new_recovery_record(
    command: &str,
    run_info: &RunInfo,
    from: String,
    missing: &str,
) -> RecoveryRecord {
    let host = nix::unistd::gethostname().unwrap_or_default();
    RecoveryRecord {
        command: command.to_owned(),
        program: PROGRAM.to_owned(),
        uid: nix::unistd::geteuid().as_raw(),
        host: host.to_string_lossy().into_owned(),
        at: rfc3339(run_info.at),
        from,
        cluster_id: raft::new_cluster_id(),
        missing: missing.to_owned(),
    }
}

/// The extra setting that a restored node needs: a restore always creates SQLite, whatever the
/// format of the backup.
const SQLITE_SETTING: &str = ", storage_backend = \"sqlite\"";

/// The command that brings a node of another cluster into `cluster_id`.
pub(crate) fn join_command(file: &Path, cluster_id: &str) -> String {
    format!(
        "aspenctl join {} --replace --cluster-id {}",
        shell_quote::path(file),
        shell_quote::word(cluster_id)
    )
}

fn print_next_steps(
    bootstrapped: &NewCluster,
    dir: &Path,
    peer: &str,
    settings: &str,
) -> Result<bool, CtlError> {
    let id = bootstrapped.node_id;
    let is_local = peer
        .parse()
        .is_ok_and(|peer: SocketAddr| peer.ip().is_loopback());
    let mut start = "";
    let mut back_up = "aspenctl backup";
    let mut replace =
        "Give each of the other nodes a new, empty data directory, and set cluster.join = true\n     \
        before you start it. Then add it: aspenctl members add ID HOST:PORT"
            .to_owned();
    if own_unit::has_systemd() {
        start = " (systemctl start aspen-node)";
        back_up = "systemctl start aspen-backup";
        replace = format!(
            "Each other member must be replaced. Run this on its machine\n     \
             (without that file, make one on a working member: `aspenctl cluster-file FILE`):\n     {}",
            join_command(Path::new(MEMBER_FILE), &bootstrapped.cluster_id)
        );
    }
    let change_address_first = if is_local {
        format!(
            "Other machines cannot reach its address {peer}, so give it\n     \
             one that they can: aspenctl members add {id} HOST:PORT\n     "
        )
    } else {
        String::new()
    };
    output::line(&format!(
        "Node {id} is the only member of the new cluster {}.\n\n\
         To put it into service:\n  \
         1. Start it with node.id = {id}{settings} on {},\n     \
            or on the directory to which you move these files{start}\n  \
         2. Back it up, because a repair cannot use older backups ({back_up})\n  \
         3. A single node needs nothing more. Only if other nodes are to join:\n     \
            {change_address_first}{replace}\n\n\
         Do not run this command for any other node: that would begin another cluster.",
        bootstrapped.cluster_id,
        dir.display()
    ))?;
    Ok(true)
}

pub(crate) fn new_cluster(options: &NewClusterOptions, json: bool) -> Result<bool, CtlError> {
    let dir = DataDir::new(&options.data_dir);
    let log = dir.raft_log();
    durable::require_dir(&options.data_dir).map_err(CtlError::file("find", &options.data_dir))?;
    durable::metadata(&log).map_err(CtlError::file("find the Raft log", &log))?;
    let locked = LockedDir::take(dir.clone(), "aspenctl")?;
    let owner = new_cluster::owner(&log)?;
    let Some((node_id, cluster_id)) = owner.node else {
        let log = log.display();
        return Err(CtlError::Data(format!(
            "{log} does not say which node it belongs to; start the node once, so that its id \
             is recorded"
        )));
    };
    let applied = match owner.installing {
        Some(snapshot) if is_installed(&dir, snapshot)? => Some(snapshot),
        _ => None,
    };
    // A corrupt state machine must not keep the node from beginning a cluster, in which it can be salvaged.
    let data = DataSummary::read(&dir).ok().flatten();
    let keys = data.as_ref().map(|data| data.keys);
    let contents = match keys {
        Some(keys) => format!(
            "The state machine of node {node_id} has {}. Its Raft log may have later writes, which are kept.",
            output::keys(keys)
        ),
        None => format!("The keys of node {node_id} could not be counted."),
    };
    if keys == Some(0) || StoredLog::peek(&log).is_ok_and(|log| log.last.is_none()) {
        output::stderr_line(&format!(
            "Warning: node {node_id} seems to be empty. If another member has the data, keep that member's \
             files, run this command there instead, and do not start node {node_id} on these files."
        ));
    }
    let peer = options
        .peer
        .clone()
        .or_else(|| stored_address(&dir, data, node_id));
    let peer = peer.unwrap_or_else(|| DEFAULT_PEER_LISTEN.to_owned());
    let missing = "writes that were answered and had not reached this node";
    let question = format!(
        "Node {node_id} of cluster {cluster_id} is going to be the only member of a new cluster, at {peer}.\n\
         {contents}\n\
         What may be missing: {missing}.\n\
         The other nodes of the old cluster stop serving when they reach this one."
    );
    if !options.yes && !output::ask_yes_or_no(&question)? {
        let reason =
            "nothing was changed: the question was not answered with yes (--yes answers it)";
        return Err(CtlError::Transient(reason.to_owned()));
    }
    let from = format!("cluster {cluster_id}");
    let recovery = new_recovery_record("new-cluster", &RunInfo::now(PROGRAM), from, missing);
    recovery.append_to_history(&dir)?;
    let others = Predecessors::default();
    let bootstrapped =
        new_cluster::bootstrap_cluster(&log, applied, node_id, &peer, &recovery, others)?;
    drop(locked);
    if json {
        let (id, at) = (&bootstrapped.cluster_id, bootstrapped.at.index);
        output::json(&json!({ "cluster_id": id, "node_id": node_id, "index": at, "keys": keys }))?;
        return Ok(true);
    }
    output::line(&contents)?;
    print_next_steps(&bootstrapped, &options.data_dir, &peer, "")
}

/// The peer address of member `id`. A corrupt state machine must not keep the log from telling.
fn stored_address(dir: &DataDir, data: Option<DataSummary>, id: u64) -> Option<String> {
    let in_log = || {
        StoredLog::peek(&dir.raft_log())
            .ok()?
            .latest_members()
            .ok()?
    };
    let in_state = data.map(|data| data.membership);
    let address = in_state.or_else(in_log)?.nodes.remove(&id)?.addr;
    is_address(&address).then_some(address)
}

/// Whether the state machine in `dir` is the snapshot whose last entry is `snapshot`. This command
/// does not know the node's backend, so it reads the file of each backend.
fn is_installed(dir: &DataDir, snapshot: LogId) -> Result<bool, CtlError> {
    for path in [dir.sqlite(), dir.redb(), dir.memory_snapshot()] {
        if durable::exists(&path) {
            let metadata = Source::open(&path, Arc::default())?.metadata()?;
            if metadata.last_applied == Some(snapshot) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
