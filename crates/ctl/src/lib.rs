//! `aspenctl`: the operator's client, and the tool for the directory of a stopped node.
//!
//! `commands` use `connection` to ask nodes, and `files` for what they read and make.
//! `host` has the commands that change this machine's services.
//!
//! Standard output gets only the result: text for people, or one JSON object with `--json` (`list`
//! prints one for each key). Progress and errors go to standard error. So does the result, if
//! standard output carries a backup or an export.
//!
//! It depends on the node's crate, because it foretells a start by running the node's own checks, and
//! recovers data with the node's own code. This crate promises nothing to other programs.

// clippy.toml gives the reasons and the exceptions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![allow(missing_docs)] // most public items are public only for the other crates

mod commands;
mod connection;
mod consent;
mod error;
mod files;
mod help;
mod host;
mod output;
mod progress;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use serde_json::json;

#[cfg(feature = "fuzzing")]
pub use self::commands::import::imported_pairs;
use self::commands::{
    backup, cluster, compare_members, health, import, keys, lock, maintenance, restore,
    rolling_restart, verify_backup, wait_migration, watch,
};
use self::connection::client::Client;
use self::error::CtlError;
use self::help::GroupedHelp as _;
use self::host::cluster::file as cluster_file;
#[cfg(feature = "fuzzing")]
pub use self::host::fuzzing::{fuzz_cluster_file, fuzz_unit_file, fuzz_wrapper};
use self::host::{join, renew, repair, rollback, rotate, service_helper, upgrade};
use aspen_base::input::address::of_peer as parse_address;
use aspen_base::input::path::visible_path;
use aspen_base::input::{quantity, standard_stream};
use aspen_base::model::limits::InvalidWrite;
pub use aspen_base::os::process_tree::keeper::run_if_keeper;
use aspen_base::os::system_resources;
use aspen_base::telemetry;

/// Query and operate an Aspen cluster, or repair the data of a stopped node.
///
/// By default, aspenctl connects to the node on this machine. To reach other nodes, list them in
/// $ASPENCTL_ENDPOINTS (separated by commas or spaces), or with --endpoint, which takes precedence.
/// For those nodes, $ASPENCTL_TOKEN_FILE and $ASPENCTL_CACERT are the defaults of --token-file and
/// --cacert. If a node does not respond, aspenctl tries the next.
#[derive(Debug, Parser)]
#[command(name = "aspenctl", version, after_help = help::FOOTER, with_grouped_help())]
pub struct CtlArguments {
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
    /// --via has started this command, and reads its report
    #[arg(long, global = true, hide = true)]
    report: bool,
    // Keep this after the other options: its help heading would also apply to those that follow.
    #[command(flatten)]
    connection: ConnectionOptions,
    #[command(subcommand)]
    command: CtlCommand,
}

/// How nodes are reached.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = help::CONNECTION)]
struct ConnectionOptions {
    /// URL of a node's API, such as http://10.0.0.1:8080; may be a list, or be repeated
    #[arg(long = "endpoint", value_name = "URL", global = true)]
    endpoints: Vec<String>,
    /// File that holds the API token
    #[arg(long, value_name = "FILE", global = true, value_parser = visible_path())]
    token_file: Option<PathBuf>,
    /// PEM file of the CA certificates to trust for https, instead of the system's
    #[arg(long, value_name = "FILE", global = true, value_parser = visible_path())]
    cacert: Option<PathBuf>,
    /// Time limit for each request, including its retries [default: 30, or an hour if the node must
    /// read all its data]. For wait-migration, it limits the whole command
    #[arg(long, value_name = "SECONDS", global = true, value_parser = parse_timeout)]
    timeout: Option<u64>,
}

impl ConnectionOptions {
    fn is_given(&self) -> bool {
        !self.endpoints.is_empty() || self.token_file.is_some() || self.cacert.is_some()
    }
}

// The first paragraph of each comment is the summary in `--help`. Each command needs an entry in `help`.
#[derive(Debug, Subcommand)]
enum CtlCommand {
    /// Show the state of every member
    ///
    /// It shows the role, version, backend, applied entries and lag of each member, and names each
    /// problem with the next step. Run it first, whatever is wrong: if this machine's node is down, it
    /// says why. Exits 1 if anything is wrong, and 69 if no node answers.
    Status,
    /// Check whether this machine's node is ready
    ///
    /// It asks only the local node, whose address it takes from the node's configuration file and
    /// variables. Exits 0 if that node is ready, and 1 if not. Use it as the health check of a
    /// container: status also fails if another member has a problem.
    Health,
    /// Print the value of a key
    ///
    /// Exits 1 if the key does not exist.
    Get(keys::GetOptions),
    /// Set a key
    ///
    /// Exits 1 if the condition of --expect, --expect-file or --expect-absent fails.
    Put(keys::PutOptions),
    /// Delete a key, or all keys with a prefix
    ///
    /// Exits 1 if there is no such key.
    Delete(keys::DeleteOptions),
    /// List keys and values
    ///
    /// They are of one moment, and in the byte order of the keys, with control characters escaped
    /// (\n). --json prints them exactly.
    List(keys::ListOptions),
    /// Print the changes of keys as they happen
    ///
    /// Each change is one line of tab-separated fields: the index, put or delete, the key and the
    /// value. Control characters are escaped as in list. Exits 75 if changes were missed.
    Watch(watch::WatchOptions),
    /// Run a command while holding a lock
    ///
    /// The lock is a key with a TTL. aspenctl waits for the lock, renews it until the command and all
    /// the processes that it started have exited, and then releases it. They are all terminated if no
    /// renewal succeeds in time, or if aspenctl dies. The command gets a fencing token in
    /// $ASPENCTL_LOCK_INDEX: a number that grows with each holder. aspenctl exits with the command's
    /// code, or 75 if the lock is lost.
    ///
    /// In a systemd unit, set KillMode=mixed. Otherwise the command gets SIGTERM twice when the
    /// unit stops.
    Lock(lock::LockOptions),
    /// Write keys to a file as JSON lines
    ///
    /// The keys are of one moment, even while others write. Each line is {"key":..,"value":..}, with
    /// "ttl" if the key has one. Exits 74 if the output is cut short, and 65 if the node knows that its
    /// data is corrupt.
    Export(keys::ExportOptions),
    /// Import keys from a backup, an export, etcd or Consul
    ///
    /// A backup is verified first. Any other file has objects {"key":..,"value":..}, one after another
    /// or in an array, or is the output of `etcdctl get "" --prefix -w json` or `consul kv export`. It
    /// is in UTF-8, or in UTF-16 with a byte order mark.
    ///
    /// TTLs are kept, and start from the beginning. Keys with a lease of etcd or a lock of Consul are
    /// skipped and named. Exits 65 if any key is skipped, and 1 if the file has no key with the prefix.
    Import(import::ImportOptions),
    /// List the members, add one, or remove one
    Members {
        #[command(subcommand)]
        change: Option<MembersCommand>,
    },
    /// Show the leader, or transfer leadership to another node
    Leader {
        /// The ID of the new leader
        id: Option<u64>,
    },
    /// Truncate SQLite's write-ahead log
    ///
    /// On every endpoint, the write-ahead log is moved into the database, and then truncated.
    Checkpoint,
    /// Reclaim disk space (like etcdctl defrag)
    ///
    /// Every endpoint copies its live data into a new file while it serves, and needs free space for
    /// that copy.
    ///
    /// Nothing corresponds to etcdctl compaction: Aspen keeps no old revisions, and trims its Raft log
    /// automatically.
    Compact,
    /// Check the data of running nodes for corruption
    ///
    /// Every endpoint reads all its data while it serves. Exits 65 if one is corrupt.
    Scrub(maintenance::ScrubOptions),
    /// Make a Raft snapshot (for etcdctl snapshot save, see backup)
    ///
    /// Every endpoint makes one now. This writes no file that you can keep: for etcdctl snapshot save,
    /// use aspenctl backup; for snapshot status, aspenctl verify; for snapshot restore, aspenctl restore.
    Snapshot,
    /// Check that all members hold the same data
    ///
    /// The members are compared at one entry of the Raft log. Exits 1 if they differ.
    Digest,
    /// Make a backup of the running cluster
    ///
    /// The file appears only once it is verified.
    Backup(backup::BackupOptions),
    /// Replace this machine's legacy node, and migrate its data
    ///
    /// aspenctl finds the legacy node, running or stopped, and checks that its data can be taken over.
    /// It prints a plan, and asks once. Then it stops that node, keeps it from starting again, and
    /// starts the packaged service with the same settings on the same data. A node of this release on
    /// redb is migrated to SQLite, and one in its legacy unit moves to the packaged service.
    ///
    /// Run it as root. If a step fails, the legacy node comes back. If the command is interrupted, run it
    /// again, or run aspenctl rollback.
    Upgrade {
        #[command(flatten)]
        options: upgrade::UpgradeOptions,
        #[command(flatten)]
        jobs: service_helper::JobOptions,
    },
    /// Do a job for a unit or a package
    #[command(hide = true, subcommand)]
    ServiceHelper(service_helper::Job),
    /// Go back to the legacy node, with all writes since the upgrade
    ///
    /// The legacy node comes back with its own unit, user and paths, on its SQLite backend. aspenctl
    /// prints a plan with the limits of the legacy release, and asks once.
    ///
    /// Run it as root. If a step fails, the packaged service comes back. If the command is interrupted, run
    /// it again, or run aspenctl upgrade.
    Rollback(rollback::RollbackOptions),
    /// Write the file from which members join a cluster
    ///
    /// The file holds all that the members share: addresses, secrets and a CA.
    ///
    /// With members, it makes a new cluster's file, for `aspenctl join` or `aspenctl upgrade --cluster`.
    /// Without, run it as root on a member to get the file of that cluster.
    ClusterFile(cluster_file::ClusterFileOptions),
    /// Make this machine a member, or replace a lost member
    ///
    /// The machine founds the cluster if none answers, and joins it otherwise. On a member, the command
    /// applies what you have changed in the file, and refuses a file that is out of date. With --replace,
    /// a member that is barred, corrupt, stopped or empty, or that has the data of another cluster, comes
    /// back with the data of the others.
    ///
    /// Run it as root. It prints a plan, and asks once.
    Join(join::JoinOptions),
    /// Rotate a token or the cluster's secret, without a restart
    ///
    /// For a token, the first call adds a new one beside the old one, and says where to find it. When all
    /// clients have it, --finish revokes the old one. The secret needs one call.
    ///
    /// Run it as root on a member. It prints a plan, and asks once. If it is interrupted, run it again.
    Rotate(rotate::RotateOptions),
    /// Renew this machine's generated API certificates
    ///
    /// aspen-renew.timer does this when it is due. The nodes are not restarted, and a certificate that you
    /// have installed yourself stays. Run it as root.
    Renew(renew::RenewOptions),
    /// Restart all members, one at a time, without downtime
    RollingRestart(rolling_restart::RestartOptions),
    /// Migrate all members to SQLite, one at a time
    ///
    /// The cluster serves meanwhile. First, aspenctl makes a dry run on every node, and checks that all nodes hold the same data.
    /// Then it restarts one node at a time, the leader last. After each restart, it compares the
    /// data again.
    ///
    /// A node migrates only if its configuration has storage_backend = "sqlite". Set that
    /// beforehand, or in the --restart command, as the example does.
    ///
    /// If a check fails, aspenctl stops. Run it again to continue with the remaining nodes.
    RollingMigrate(rolling_restart::RollingOptions),
    /// Wait until every endpoint has migrated to SQLite
    ///
    /// On a terminal, it shows the progress. It has no time limit by default. With --timeout, it
    /// exits 75 after that time in total, and the migration continues. It also exits 75 if a live
    /// migration fails.
    WaitMigration(wait_migration::WaitOptions),
    /// Rebuild corrupt data from the Raft log, without losing writes
    ///
    /// If the log does not have every entry, aspenctl begins with a backup that the log continues. It
    /// looks for one in the data directory and in /var/backups/aspen. If none fits, it changes nothing,
    /// unless you give --salvage. The corrupt file is kept.
    ///
    /// Run it as root. It prints a plan, asks once, and stops and starts the service.
    Repair(repair::RepairOptions),
    /// Export the readable keys of a corrupt file
    ///
    /// It works offline, on the state machine of a stopped node or on a backup. Exits 1 if data is lost.
    /// To have the node serve these keys again, use `aspenctl repair --salvage`.
    Salvage(commands::salvage::SalvageOptions),
    /// Check a backup, or a stopped node's file, for corruption
    ///
    /// It works offline. Exits 65 if the file is corrupt.
    Verify {
        /// The file; - is standard input
        #[arg(value_parser = visible_path())]
        path: PathBuf,
    },
    /// Create a new cluster from a backup, on one node only
    ///
    /// With --replace, the backup takes the place of the data of this machine's service. Otherwise it
    /// is restored into an empty data directory, as SQLite. Each restore creates a separate cluster,
    /// so do not run it on the other nodes: run `aspenctl join --replace` there.
    Restore(restore::RestoreOptions),
    /// Create a new cluster from one node after quorum is lost
    ///
    /// It works offline, on the data directory of a surviving node. Run it on one node only.
    NewCluster(restore::NewClusterOptions),
}

#[derive(Debug, Subcommand)]
enum MembersCommand {
    /// Add a node, make a learner a voter, or change an address
    Add {
        /// The node's ID
        id: u64,
        /// The address at which the other nodes reach it
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        peer: String,
        /// Add it as a learner: it receives the data but does not vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member; stop it afterwards
    Remove {
        /// The node's ID
        id: u64,
    },
}

/// Checks a key before any node is asked.
fn parse_key(text: &str) -> Result<String, InvalidWrite> {
    match text {
        "" => Err(InvalidWrite::EmptyKey),
        key => Ok(key.to_owned()),
    }
}

fn parse_timeout(text: &str) -> Result<u64, String> {
    match quantity::seconds(text)? {
        0 => Err("a timeout is at least one second".to_owned()),
        seconds => Ok(seconds),
    }
}

/// Runs the command, and returns the exit code of the process.
pub fn run(arguments: &CtlArguments) -> ExitCode {
    // This call makes a file size limit cause an error instead of a fatal signal. Its own error
    // only says that the limit on open files is low. Ignore that: `aspenctl` opens few files.
    let _ = system_resources::prepare();
    if let CtlCommand::Backup(backup::BackupOptions { path, .. })
    | CtlCommand::Salvage(commands::salvage::SalvageOptions { file: path, .. })
    | CtlCommand::Export(keys::ExportOptions { file: path, .. }) = &arguments.command
        && standard_stream::is_output(path)
    {
        output::reserve_for_data();
    }
    match run_command(arguments).and_then(|code| output::finish().map(|()| code)) {
        Ok(code) => code,
        // The reader of the pipe has all that it wants, as with `aspenctl list | head`. That is no
        // failure: see `output::require_reader`.
        Err(CtlError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(error) => {
            if arguments.json || arguments.report {
                // If this fails, there is still the line on standard error, and the exit code.
                let mut report = json!({
                    "status": "failed", "exit_code": error.exit(),
                    "error": telemetry::Chain(&error).to_string(),
                });
                if let CtlError::Host(problems) = &error {
                    report["problems"] = problems.iter().map(ToString::to_string).collect();
                }
                let _ = output::json(&report);
            }
            telemetry::print_failure("aspenctl", &error);
            ExitCode::from(error.exit())
        }
    }
}

/// A second reader would find nothing, and `put` would store that.
fn require_one_reader_of_input(arguments: &CtlArguments) -> Result<(), CtlError> {
    let by_command = match &arguments.command {
        CtlCommand::Put(options) => options.value == "-",
        CtlCommand::Import(options) => standard_stream::is_input(&options.file),
        _ => false,
    };
    let connection = &arguments.connection;
    let files = connection.token_file.iter().chain(&connection.cacert);
    let by_options = files.filter(|path| standard_stream::is_input(path)).count();
    if let CtlCommand::Put(keys::PutOptions { expect_file, .. })
    | CtlCommand::Delete(keys::DeleteOptions { expect_file, .. }) = &arguments.command
        && expect_file
            .as_deref()
            .is_some_and(standard_stream::is_input)
        && (by_command || by_options > 0)
    {
        let reason = "standard input is named twice; give --expect-file a file";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    if by_options + usize::from(by_command) > 1 {
        let reason = "standard input is named twice; give --token-file and --cacert a file";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    Ok(())
}

fn require_no_connection_for_local_work(arguments: &CtlArguments) -> Result<(), CtlError> {
    let what = match arguments.command {
        CtlCommand::Verify { .. }
        | CtlCommand::Salvage(_)
        | CtlCommand::Restore(_)
        | CtlCommand::NewCluster(_) => "works on files and asks no node",
        CtlCommand::Health
        | CtlCommand::Upgrade { .. }
        | CtlCommand::ServiceHelper(_)
        | CtlCommand::Rollback(_)
        | CtlCommand::Join(_)
        | CtlCommand::Rotate(_)
        | CtlCommand::Renew(_)
        | CtlCommand::Repair(_)
        | CtlCommand::ClusterFile(_) => "works on this machine",
        _ => return Ok(()),
    };
    if arguments.connection.is_given() {
        let reason =
            format!("this command {what}: leave out --endpoint, --token-file and --cacert");
        return Err(CtlError::Usage(reason));
    }
    Ok(())
}

fn run_command(arguments: &CtlArguments) -> Result<ExitCode, CtlError> {
    let json = arguments.json || arguments.report;
    if arguments.report {
        host::cluster::remote::begin_as_member()?;
    }
    require_one_reader_of_input(arguments)?;
    let mut connection = arguments.connection.clone();
    if let CtlCommand::RollingRestart(_) | CtlCommand::RollingMigrate(_) = arguments.command {
        // Their own `--timeout` is for a step, and must not cut a dry run or a digest short.
        connection.timeout = None;
    }
    if let CtlCommand::Watch(_) | CtlCommand::Lock(_) = arguments.command {
        // Their requests wait for changes.
        connection.timeout = connection
            .timeout
            .map(|it| it.saturating_add(watch::POLL_SECONDS));
    }
    let client = || Client::new(&connection, host::service::environment::of_local_node);
    require_no_connection_for_local_work(arguments)?;
    let is_well = match &arguments.command {
        CtlCommand::Status => host::status::run(&connection, json),
        CtlCommand::Health => health::health(&host::service::environment::of_local_node(), json),
        CtlCommand::Get(options) => keys::get(&client()?, options, json),
        CtlCommand::Put(options) => keys::put(&client()?, options, json),
        CtlCommand::Watch(options) => watch::watch(&client()?, options, json),
        CtlCommand::Lock(options) => return lock::run(client()?, options).map(ExitCode::from),
        CtlCommand::Delete(options) => keys::delete(&client()?, options, json),
        CtlCommand::List(options) => keys::list(&client()?, options, json),
        CtlCommand::Export(options) => keys::export(&client()?, options, json),
        CtlCommand::Import(options) => import::import(&client()?, options, json),
        CtlCommand::Members { change: None } => cluster::members(&client()?, json),
        CtlCommand::Members {
            change: Some(MembersCommand::Add { id, peer, learner }),
        } => cluster::add_member(&client()?, *id, peer, *learner, json),
        CtlCommand::Members {
            change: Some(MembersCommand::Remove { id }),
        } => cluster::remove_member(&client()?, *id, json),
        CtlCommand::Leader { id } => cluster::leader(&client()?, *id, json),
        CtlCommand::Checkpoint => maintenance::run(&client()?, "/admin/checkpoint", json),
        CtlCommand::Compact => maintenance::compact(&client()?, json),
        CtlCommand::Scrub(options) => maintenance::scrub(&client()?, options, json),
        CtlCommand::Salvage(options) => commands::salvage::salvage(options, json),
        CtlCommand::Snapshot => maintenance::run(&client()?, "/admin/snapshot", json),
        CtlCommand::Digest => compare_members::digest(&client()?, json),
        CtlCommand::Backup(options) => backup::backup(&client()?, options, json),
        CtlCommand::RollingRestart(options) => rolling_restart::restart(&client()?, options, json),
        CtlCommand::RollingMigrate(options) => rolling_restart::migrate(&client()?, options, json),
        CtlCommand::WaitMigration(options) => {
            wait_migration::wait(&client()?, options, connection.timeout, json)
        }
        CtlCommand::Upgrade { options, jobs } => match jobs.job() {
            Some(job) => service_helper::run(&job),
            None => upgrade::run(options, json),
        },
        CtlCommand::ServiceHelper(job) => service_helper::run(job),
        CtlCommand::Rollback(options) => host::roll_back(options, json),
        CtlCommand::ClusterFile(options) => cluster_file::run(options, json),
        CtlCommand::Join(options) => join::run(options, json),
        CtlCommand::Rotate(options) => rotate::run(options, json),
        CtlCommand::Renew(options) => renew::run(options, json),
        CtlCommand::Repair(options) => repair::run(options, json),
        CtlCommand::Verify { path } => verify_backup::verify(path, json),
        CtlCommand::Restore(options) if options.replace => match &options.data_dir {
            Some(dir) => host::restore::in_place::run(options, dir, json),
            None => host::restore::run(options, json),
        },
        CtlCommand::Restore(options) => restore::restore(options, json),
        CtlCommand::NewCluster(options) => restore::new_cluster(options, json),
    }?;
    Ok(ExitCode::from(u8::from(!is_well)))
}
