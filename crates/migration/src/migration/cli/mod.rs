//! The program `aspen-migrate`, with which an operator converts the state machine of a stopped node from
//! redb to SQLite or back.
//!
//! The source's first bytes decide the direction. With `--for-legacy`, the target's name decides the
//! backend instead. No backup is made: the source stays where it is, untouched, and the operators'
//! migration guide says to copy it first.
//!
//! - `arguments` defines the command line.
//! - `for_legacy` writes the files for a rollback to the legacy release.
//! - `output` prints the progress and the result.
//! - `error` defines the errors and their exit codes.

mod arguments;
mod error;
mod for_legacy;
mod output;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

pub use self::arguments::MigrateArguments;
pub(crate) use self::error::ConversionError;
use self::error::ToolError;
use self::output::Output;
use super::detect::messages::report;
use super::detect::standalone::{SourceOverrides, require_flushed};
use crate::datafile::reader::identify;
use crate::migration::convert::{Conversion, IfExists, checks, convert_dry_at, convert_with};
use crate::migration::history::{Record, RunInfo};
use crate::migration::legacy::limits::LegacyLimit;
use crate::migration::legacy::rollback_to_legacy;
use crate::migration::progress::Control;
use crate::migration::{MigrationError, dry_run_log, live};
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::os::exit::Exit;
use aspen_base::os::{system_resources, threads};

/// How often the tool checks whether a signal asked it to stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

const PACKAGED_CTL: &str = "/usr/bin/aspenctl";
/// A warning for standard error. Standard output must match the migration guide, whose last step is to
/// restart the node. That step is dangerous while the node's unit still starts the legacy program.
const LEGACY_UNIT_NOTE: &str = "if the node's unit still starts the legacy program, do not restart it. That \
    program ignores the backend in the configuration file, and can lose writes when it starts on redb. \
    To start this release on the converted data instead, run: aspenctl upgrade";

/// Returns a flag that is set by SIGTERM, SIGINT and, except under `nohup`, SIGHUP. The conversion polls
/// the flag and stops. If it has not stopped within `threads::STOP_WITHIN`, the process exits anyway.
/// That is safe, because the source is only read. An unfinished copy has a reserved name, and the next
/// run replaces it.
#[must_use]
pub fn stop_on_signals() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        if signal == SIGHUP && threads::is_ignored(signal) {
            continue;
        }
        // Without a handler the signal ends the tool at once, which is as safe.
        let _ = signal_hook::flag::register(signal, Arc::clone(&stop));
    }
    system_resources::sigbus::end_waits_on_sigterm();
    let stopped = Arc::clone(&stop);
    // The error is ignored: if this thread cannot start, the conversion's threads cannot start
    // either, and the tool reports that error.
    let _ = threads::start_for_signals("stop", move || {
        while !stopped.load(Ordering::Relaxed) {
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        threads::end_process_unless(&AtomicBool::new(false), Exit::TemporaryFailure);
    });
    stop
}

/// Converts as `arguments` specify, and reports on standard output and standard error.
#[must_use]
pub fn run(arguments: &MigrateArguments, stop: Arc<AtomicBool>) -> Exit {
    if let Err(error) = system_resources::prepare() {
        let _ = writeln!(std::io::stderr(), "Error: {error}");
        return error.exit();
    }
    let output = Output::new(arguments);
    match convert_files(arguments, &output, stop) {
        Ok((record, limits)) => {
            output.summary(&record, &limits);
            if !arguments.dry_run && may_restart_legacy_program(arguments) {
                output.warn(LEGACY_UNIT_NOTE);
            }
            output.finish()
        }
        Err(error) => {
            output.failure(&error);
            error.exit()
        }
    }
}

/// Whether to print [`LEGACY_UNIT_NOTE`]: the conversion was within a node's data directory, the legacy
/// program was the last to run there, and the packaged `aspenctl` is installed.
fn may_restart_legacy_program(arguments: &MigrateArguments) -> bool {
    let dir = DataDir::new(durable::parent(&arguments.source));
    !arguments.for_legacy
        && durable::exists(Path::new(PACKAGED_CTL))
        && durable::exists(&dir.legacy_metadata())
        && !retired_later(&arguments.source, &arguments.target).is_empty()
        && identify(&dir.raft_log()).is_ok_and(|(_, log)| log.is_legacy())
}

fn convert_files(
    arguments: &MigrateArguments,
    output: &Output<'_>,
    stop: Arc<AtomicBool>,
) -> Result<(Record, Vec<LegacyLimit>), ToolError> {
    let (source, target) = (&arguments.source, arguments.target.as_path());
    let source = &durable::follow(source).map_err(|error| {
        let path = source.clone();
        MigrationError::from(match error.kind() {
            std::io::ErrorKind::NotFound => SourceError::Missing(path),
            _ => SourceError::Read {
                path,
                source: error,
            },
        })
    })?;
    let (_, identity) = identify(source).map_err(MigrationError::from)?;
    if arguments.for_legacy {
        rollback_to_legacy::require_no_log(target).map_err(MigrationError::from)?;
    }
    if durable::exists(target) {
        return Err(MigrationError::TargetExists(target.to_owned()).into());
    }
    let dir = durable::parent(target);
    if !durable::is_dir(dir) {
        return Err(ConversionError::NoDirectory(dir.to_owned()).into());
    }
    let (target_kind, files_to_retire) = if arguments.for_legacy {
        (rollback_to_legacy::backend_of(target), Vec::new())
    } else {
        (
            other_backend(identity.kind, source, target)?,
            retired_later(source, target),
        )
    };
    // During a live migration, the newest writes are only in the Raft log. The node replays them into a
    // copy that it opens itself, but any other copy would lack them.
    if files_to_retire.is_empty() {
        live::require_finished(source).map_err(MigrationError::from)?;
    }
    output.begin(identity.kind, target_kind);
    let control = Control {
        observer: output,
        stop,
    };
    let run_info = RunInfo::now(concat!("aspen-migrate ", env!("CARGO_PKG_VERSION")));
    let request = Conversion {
        source,
        target,
        target_kind,
        for_legacy: arguments.for_legacy,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &files_to_retire,
        run_info: &run_info,
    };
    let _locks = if arguments.dry_run {
        Vec::new()
    } else {
        lock_data_directories(source, target)?
    };
    // A rollback has a stricter check of its own.
    if !arguments.for_legacy {
        require_flushed(source).map_err(MigrationError::from)?;
    }
    let overrides = SourceOverrides::read(source);
    check_overrides(source, &overrides, !files_to_retire.is_empty(), output)?;
    match (arguments.for_legacy, arguments.dry_run) {
        (true, dry_run) => for_legacy::run(&request, dry_run, &control),
        (false, true) => Ok((
            check_only(&request, &overrides, &control, output)?,
            Vec::new(),
        )),
        (false, false) => Ok((
            convert_and_publish(&request, &overrides, &control)?,
            Vec::new(),
        )),
    }
}

/// Prints warnings about what the Raft log has revealed about `source`. `is_for_its_node` says that the
/// source's own node will open the copy. In that case, fails if the log is out of order and the cluster
/// has other members, because the node would refuse to start.
fn check_overrides(
    source: &Path,
    overrides: &SourceOverrides,
    is_for_its_node: bool,
    output: &Output<'_>,
) -> Result<(), MigrationError> {
    if let Some((invalid_state, log)) = &overrides.invalid_state {
        if is_for_its_node && invalid_state.alone.is_none() {
            return Err(invalid_state.refusal(log));
        }
        if invalid_state.shifted.is_some() {
            output.warn(&invalid_state.cause());
        }
    }
    for warning in report::of_overrides(source, overrides) {
        output.warn(&warning);
    }
    Ok(())
}

/// The backend to which a source of `kind` is converted. Fails if a node would take the target for a
/// file of the source's backend.
fn other_backend(kind: FileKind, source: &Path, target: &Path) -> Result<FileKind, ToolError> {
    match kind {
        FileKind::Redb if target.ends_with(names::STATE_MACHINE_REDB) => {
            Err(ToolError::NamedLikeRedb(target.to_owned()))
        }
        FileKind::Redb => Ok(FileKind::Sqlite),
        _ if !target.ends_with(names::STATE_MACHINE_SQLITE) => Ok(FileKind::Redb),
        _ if source.ends_with(names::STATE_MACHINE_REDB) => {
            Err(ToolError::AlreadySqlite(source.to_owned()))
        }
        _ => Err(ToolError::NamedLikeSqlite(target.to_owned())),
    }
}

/// Makes the copy and gives it the target's name. Fails with [`MigrationError::TargetExists`] if
/// another file has taken that name meanwhile.
fn convert_and_publish(
    request: &Conversion<'_>,
    overrides: &SourceOverrides,
    control: &Control<'_>,
) -> Result<Record, MigrationError> {
    let target = request.target;
    let converted = convert_with(request, overrides, control)?;
    let copy = converted.handle_of_copy()?;
    // If the sync of the directory fails, the file at `target` may be this run's own copy.
    let is_taken_by_other_file =
        || durable::exists(target) && matches!(durable::is_name_of(target, &copy), Ok(false));
    match converted.publish_to(target, IfExists::Fail, control) {
        Ok((_, record, _)) => Ok(record),
        Err(_) if is_taken_by_other_file() => Err(MigrationError::TargetExists(target.to_owned())),
        Err(error) => Err(error),
    }
}

/// The dry run: finds the problems that would prevent the conversion, and writes nothing.
fn check_only(
    request: &Conversion<'_>,
    overrides: &SourceOverrides,
    control: &Control<'_>,
    output: &Output<'_>,
) -> Result<Record, MigrationError> {
    let log = DataDir::new(durable::parent(request.target)).raft_log();
    let (mut files_to_retire, mut extra_bytes) = (request.files_to_retire.to_vec(), 0);
    if !files_to_retire.is_empty() {
        // The node's next start will also convert a legacy Raft log in this directory, so check
        // that log and count the space that it needs.
        extra_bytes = dry_run_log(&log, control)?;
        files_to_retire.extend((extra_bytes > 0).then_some(log));
    }
    let with_log = Conversion {
        extra_bytes,
        files_to_retire: &files_to_retire,
        ..*request
    };
    let record = convert_dry_at(&with_log, overrides.commit, control)?;
    if let Some(warning) = checks::warning_of_reserve(request.source, with_log.planned_writes()) {
        output.warn(&warning);
    }
    Ok(record)
}

/// The files that the node's next start will retire. The list holds the source if source and target
/// are the redb and SQLite state machines of one data directory. Otherwise it is empty.
fn retired_later(source: &Path, target: &Path) -> Vec<PathBuf> {
    let has_name = |path: &Path, name: &str| path.file_name().is_some_and(|own| own == name);
    // Compare the resolved directories, because one path may be relative and the other absolute.
    let [from, to] = [source, target].map(|path| durable::resolved_dir(durable::parent(path)).ok());
    let of_the_same_node = from == to
        && has_name(source, names::STATE_MACHINE_REDB)
        && has_name(target, names::STATE_MACHINE_SQLITE);
    Vec::from_iter(of_the_same_node.then(|| source.to_owned()))
}

/// Takes the node's lock in the directories of the source and the target, if they are data
/// directories. Two kinds of directory are not locked:
///
/// - A directory that this user cannot write to, if it has no lock file. No node of this user can
///   run there, and the lock on the source file keeps other nodes away.
/// - The source's directory on a read-only file system, such as a file system snapshot or a disk
///   that has failed.
fn lock_data_directories(source: &Path, target: &Path) -> Result<Vec<LockedDir>, ConversionError> {
    let mut dirs: Vec<PathBuf> = [source, target]
        .into_iter()
        .filter(|path| is_in_data_directory(path))
        .filter_map(|path| durable::resolved_dir(durable::parent(path)).ok())
        .collect();
    dirs.sort_unstable();
    dirs.dedup();
    let mut locks = Vec::new();
    for dir in dirs {
        let readonly = nix::unistd::access(&dir, nix::unistd::AccessFlags::W_OK).is_err();
        let dir = DataDir::new(dir);
        if !readonly || durable::exists(&dir.lock()) {
            let is_of_target = durable::is_same_dir(dir.path(), durable::parent(target));
            match LockedDir::take(dir, "aspen-migrate") {
                Err(error) if error.is_read_only() && !is_of_target => {}
                lock => locks.push(lock?),
            }
        }
    }
    Ok(locks)
}

/// Whether `path` has the name of a node's state machine, or its directory has a node's lock file,
/// Raft log or state machine.
fn is_in_data_directory(path: &Path) -> bool {
    let state_machines = [names::STATE_MACHINE_REDB, names::STATE_MACHINE_SQLITE];
    let dir = durable::parent(path);
    path.file_name()
        .is_some_and(|name| state_machines.iter().any(|known| name == *known))
        || [names::LOCK, names::RAFT_LOG]
            .iter()
            .chain(&state_machines)
            .any(|name| durable::exists(&dir.join(name)))
}
