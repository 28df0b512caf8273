//! Makes a backup of a running node. The file is downloaded and verified under a temporary name,
//! and only then gets its final name (`output_file`).

mod origin;
mod space;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde::de::IgnoredAny;
use time::OffsetDateTime;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

use self::space::NodeDisk;
use super::verify_backup::{self, VerifiedBackup};
use crate::connection::client::{Client, HttpRequest, request_in_parallel};
use crate::connection::discover_members::status_of;
use crate::error::CtlError;
use crate::files::output_file::{complete, create};
use crate::files::spool;
use crate::{output, progress};
use aspen_base::fs::temporary_file::{self, TemporaryFile};
use aspen_base::fs::{attributes_and_quota, durable, names, shell_quote};
use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;
use aspen_base::model::raft_metadata::LogId;
use aspen_migration::datafile::reader::Source;
use aspen_migration::sqlite;
use aspen_migration::sqlite::vfs::arriving_pages::ArrivingPages;

/// The prefix of the names of backups in a directory.
const PREFIX: &str = "aspen-";
/// The suffix of these names.
const SUFFIX: &str = ".db";
/// The timestamp between prefix and suffix, in UTC.
const STAMP: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]-[hour][minute][second]");
/// After this time without a write, a temporary file on a network file system counts as the
/// leftover of a killed `aspenctl`. Elsewhere its lock tells.
const LEFTOVER_AGE: Duration = Duration::from_hours(1);

/// Options of `aspenctl backup`.
#[derive(Args, Debug)]
pub(crate) struct BackupOptions {
    /// The file to make, or a directory in which to make a file with a timestamp in its name; - is
    /// standard output
    #[arg(value_parser = visible_path())]
    pub(crate) path: PathBuf,
    /// Keep this many backups of this cluster in the directory, and remove older ones
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// If the directory's disk is too full for another backup, first remove the oldest ones, but never the
    /// newest
    #[arg(long, requires = "keep")]
    make_room: bool,
    /// Shell command to run after the backup is verified and before older ones are removed; {path}
    /// is replaced by the backup's path, already quoted
    #[arg(long, value_name = "COMMAND")]
    hook: Option<String>,
}

pub(crate) fn backup(
    client: &Client,
    options: &BackupOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let is_streamed = standard_stream::is_output(&options.path);
    // Only these may be removed. Two backups that run at once would otherwise remove each other's file.
    let earlier = match options.keep {
        Some(_) => backups_in(&options.path),
        None => Vec::new(),
    };
    let (path, (endpoint, warnings, verified)) = if is_streamed {
        (options.path.clone(), stream(client, options)?)
    } else {
        let (path, file) = create_temporary(options)?;
        let made = complete(&path, file, |file, temporary| {
            make(client, options, file, temporary)
        })?;
        (path, made)
    };
    if !is_streamed {
        origin::record(client, &endpoint, &path, &verified, options.keep.is_some());
    }
    let hook_failure = options.hook.as_ref().and_then(|hook| run_hook(hook, &path));
    // The node's metric shows the time of its last good backup. One with a warning does not count.
    if warnings.is_empty() {
        let target = match hook_failure {
            Some(_) => "/admin/backup?failed",
            None => "/admin/backup",
        };
        let recorded: Result<IgnoredAny, _> =
            client.request_from(&endpoint, HttpRequest::post(target, None));
        if let Err(error) = recorded {
            output::stderr_line(&format!(
                "aspenctl: the backup is good, but its node could not record it: {error}"
            ));
        }
    }
    let faults: Vec<_> = warnings.into_iter().chain(hook_failure).collect();
    if !faults.is_empty() {
        let (path, faults) = (path.display(), faults.join("; and "));
        return Err(CtlError::Transient(if is_streamed {
            format!("the backup is complete and is written, but {faults}")
        } else {
            format!("{path} is complete and is kept, and no older backup was removed: {faults}")
        }));
    }
    let removed = match options.keep {
        Some(keep) => {
            let keep = usize::try_from(keep).unwrap_or(usize::MAX);
            let own_cluster = cluster_and_last_entry(&path).map(|(cluster, _)| cluster);
            // Another run may have removed a file, and so freed its name for this one.
            let others = Vec::from_iter(earlier.into_iter().filter(|other| *other != path));
            prune(&others, keep, |other| {
                last_entry_of(other, own_cluster.as_deref())
            })?
        }
        None => Vec::new(),
    };
    report(&path, &verified, &removed, json)
}

/// Prints what was made, and what was removed.
fn report(
    path: &Path,
    verified: &VerifiedBackup,
    removed: &[PathBuf],
    json: bool,
) -> Result<bool, CtlError> {
    if json {
        // `json!` would panic on a path that is not UTF-8.
        let removed: Vec<_> = removed.iter().map(|old| old.to_string_lossy()).collect();
        output::json(&serde_json::json!({
            "path": path.to_string_lossy(), "keys": verified.keys, "checksum": verified.checksum,
            "last_applied": verified.last_applied, "removed": removed,
        }))?;
    } else {
        let path = if standard_stream::is_output(path) {
            "standard output".into()
        } else {
            path.to_string_lossy()
        };
        let last = verified
            .last_applied
            .as_ref()
            .map(|last| format!("; last applied entry: {}", last.index));
        let last = last.unwrap_or_default();
        let keys = output::keys(verified.keys);
        output::line(&format!("{path}: {keys}, verified{last}"))?;
        for old in removed {
            output::line(&format!("removed {}", old.display()))?;
        }
    }
    Ok(true)
}

/// The endpoint that has sent a backup, the warnings about it, and its contents.
type MadeBackup = (String, Vec<String>, VerifiedBackup);

/// Downloads a backup into `file`, which has the name `temporary`, and verifies it.
fn make(
    client: &Client,
    options: &BackupOptions,
    file: &mut File,
    temporary: &Path,
) -> Result<MadeBackup, CtlError> {
    let (endpoint, stale_warning, pages) = download(client, options, file, temporary)?;
    let mut verified = verify_backup::examine_received(temporary, &pages)?;
    let status = status_of(client, &endpoint);
    // The state machine usually has the cluster id. That of a single node or of an older
    // release may lack it, so the id from the status is saved too. `--keep` never removes a
    // backup that has neither.
    if let Ok(status) = &status {
        verified.contents.cluster_id.clone_from(&status.cluster_id);
    }
    let warnings = all_warnings(status.map(|status| status.members_differ), stale_warning);
    sqlite::backup::write_contents(temporary, &verified.contents)?;
    Ok((endpoint, warnings, verified))
}

/// Makes a backup, and writes it to standard output once it is verified.
fn stream(client: &Client, options: &BackupOptions) -> Result<MadeBackup, CtlError> {
    if options.keep.is_some() || options.hook.is_some() {
        let reason = "--keep and --hook work on files; leave them out, or name a directory";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    if io::stdout().is_terminal() {
        let reason =
            "a backup is binary, and standard output is a terminal; redirect it, or name a file";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    let mut spool = spool::create(&spool::temporary_place())?;
    let made = make(client, options, &mut spool.file, &spool.path)?;
    spool::send(spool)?;
    Ok(made)
}

/// The reasons why a backup must not replace older ones, the gravest first. `members_differ` comes
/// from the status of the node that sent the backup; it is an error if that request failed.
fn all_warnings(
    members_differ: Result<Option<String>, CtlError>,
    stale_warning: Option<String>,
) -> Vec<String> {
    let data_warning = match members_differ {
        Ok(reason) => reason.map(|reason| format!("its data may be wrong: {reason}")),
        Err(error) => Some(format!(
            "it is not known whether the members hold the same data, since {}",
            error.node_message()
        )),
    };
    data_warning.into_iter().chain(stale_warning).collect()
}

/// Creates the temporary file. Returns it with the final path, to which [`complete`] renames it.
fn create_temporary(options: &BackupOptions) -> Result<(PathBuf, TemporaryFile), CtlError> {
    let path = &options.path;
    if durable::is_dir(path) {
        remove_leftovers(path);
        return create_in(path);
    }
    if options.keep.is_some() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        let reason = format!("{} is not a directory; make it first", path.display());
        return Err(CtlError::Usage(reason));
    }
    // If `path` exists, the companions belong to it, and `require_no_companions` would wrongly
    // advise removing them. `create` refuses that case.
    if !durable::exists(path) {
        verify_backup::require_no_companions(path)?;
    }
    Ok((path.clone(), create(path)?))
}

/// Like [`create_temporary`], for a file in `dir` with the time in its name. If two backups start
/// in the same second, one gets a later time.
fn create_in(dir: &Path) -> Result<(PathBuf, TemporaryFile), CtlError> {
    let mut at = OffsetDateTime::now_utc();
    loop {
        let path = dir.join(backup_name(at));
        if !durable::exists(&names::temporary(&path)) {
            match create(&path) {
                Ok(temporary) if !durable::exists(&path) => return Ok((path, temporary)),
                // Another backup has begun within this second.
                Ok(_) | Err(CtlError::Exists { .. } | CtlError::Transient(_)) => {}
                Err(error) => return Err(error),
            }
        }
        at += Duration::from_secs(1);
    }
}

/// Removes the unfinished backups that killed programs left in `dir`. A failed removal does not
/// prevent a new backup.
fn remove_leftovers(dir: &Path) {
    for name in durable::list(dir).unwrap_or_default() {
        let path = dir.join(&name);
        let final_name = name
            .to_str()
            .and_then(|name| name.strip_suffix(names::TEMPORARY));
        if final_name.is_some_and(is_backup)
            && let Ok(file) = durable::open_to_write(&path)
            && let Ok(written) = file.metadata().and_then(|metadata| metadata.modified())
            && (!attributes_and_quota::is_on_network_fs(&file)
                || written.elapsed().is_ok_and(|age| age > LEFTOVER_AGE))
        {
            let _ = temporary_file::remove_leftover(&path);
        }
    }
}

/// Runs the operator's hook for a backup. Returns the reason if it failed.
fn run_hook(hook: &str, path: &Path) -> Option<String> {
    let parts: Vec<&[u8]> = hook.split("{path}").map(str::as_bytes).collect();
    let command: Vec<u8> = parts.join(shell_quote::path_bytes(path).as_slice());
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(OsStr::from_bytes(&command));
    // Standard output is reserved for the result of `aspenctl`.
    match shell.stdout(io::stderr()).status() {
        Ok(exit_status) if exit_status.success() => None,
        Ok(exit_status) => Some(format!("the --hook command failed: {exit_status}")),
        Err(error) => Some(format!("the --hook command cannot be run: {error}")),
    }
}

/// Downloads a backup from the first node that sends a complete one. Returns its endpoint, a warning if the
/// backup may be stale, and its pages. A node that is cut off from its cluster is asked last.
fn download(
    client: &Client,
    options: &BackupOptions,
    file: &mut File,
    path: &Path,
) -> Result<(String, Option<String>, ArrivingPages), CtlError> {
    // A linearizable read tests each node. It succeeds only if the node reaches a leader and has
    // applied all earlier writes. So a node that passes the test has up-to-date data.
    let (endpoints, mut failures) = client.responding()?;
    let reads = request_in_parallel(&endpoints, |endpoint| {
        client.request_from::<IgnoredAny>(endpoint, HttpRequest::get("/api/kv?limit=1"))
    });
    let mut nodes: Vec<_> = endpoints.iter().zip(reads).collect();
    nodes.sort_by_key(|(_, read)| read.is_err());
    for (endpoint, read) in nodes {
        if let Err(CtlError::NoResponse(reason)) = read {
            failures.push(CtlError::NoResponse(reason));
            continue;
        }
        // A single backup to another disk stays possible however full the node is: it may be the rescue.
        let dir = durable::parent(path);
        let disk = NodeDisk::fetch(client, endpoint)
            .filter(|disk| options.keep.is_some() || disk.holds(dir));
        // Only a backup that is likely to be good may take the place of older ones.
        let may_make_room = options.make_room && read.is_ok();
        if let Some(disk) = &disk {
            if may_make_room && disk.holds(dir) {
                make_room(disk, dir, disk.missing_for_backup(dir))?;
            }
            if let Err(error) = disk.require_room_for_copy(dir) {
                failures.push(error);
                continue;
            }
        }
        let mut response = match client.send_long(endpoint, HttpRequest::get("/admin/backup")) {
            Ok(response) => response,
            Err(error) => {
                failures.push(error);
                continue;
            }
        };
        let length = response.body().content_length();
        if let Some(disk) = &disk {
            let length = length.unwrap_or(0);
            if may_make_room {
                make_room(disk, dir, space::missing_for_file(dir, length))?;
            }
            disk.require_room_in(dir, length)?;
        }
        let bar = progress::bytes(length);
        let body = response.body_mut().with_config().limit(u64::MAX).reader();
        let mut pages = ArrivingPages::default();
        let received = receive(&mut bar.wrap_read(body), file, &mut pages);
        bar.finish_and_clear();
        let received = received.map_err(CtlError::file("write a backup to", path))?;
        if let Err(error) = received {
            let reason =
                format!("the download from {endpoint} failed in the middle of a backup: {error}");
            failures.push(CtlError::NoResponse(vec![reason.into()]));
            continue;
        }
        let warning = read.err().map(|error| {
            let reason = error.node_message();
            format!("it may lack the cluster's latest writes, since {reason}")
        });
        return Ok((endpoint.clone(), warning, pages));
    }
    Err(CtlError::most_informative(failures))
}

/// Replaces the content of `file` with `body`. The outer error means that writing the file failed,
/// the inner error that the download failed.
fn receive(
    body: &mut dyn Read,
    file: &mut File,
    pages: &mut ArrivingPages,
) -> io::Result<io::Result<()>> {
    // The file may hold a partial download from another node.
    file.set_len(0)?;
    file.rewind()?;
    let mut bytes = vec![0; 256 << 10];
    let mut since_writeback = 0;
    loop {
        let read = match body.read(&mut bytes) {
            Ok(0) => return Ok(Ok(())),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Ok(Err(error)),
        };
        let chunk = bytes.get(..read).unwrap_or_default();
        pages.add(chunk);
        file.write_all(chunk)?;
        since_writeback += read as u64;
        // The disk works during the download, and not only at the sync that ends the backup.
        if since_writeback >= durable::COPY_CHUNK {
            durable::start_writeback(file, 0, 0);
            since_writeback = 0;
        }
    }
}

fn backup_name(at: OffsetDateTime) -> String {
    let stamp = at.format(STAMP);
    let stamp = stamp.unwrap_or_else(|_| at.unix_timestamp().to_string());
    format!("{PREFIX}{stamp}{SUFFIX}")
}

/// Whether a file has the name of a backup that was made in a directory.
fn is_backup(name: &str) -> bool {
    let stamp = name
        .strip_prefix(PREFIX)
        .and_then(|name| name.strip_suffix(SUFFIX));
    stamp.is_some_and(|stamp| time::PrimitiveDateTime::parse(stamp, STAMP).is_ok())
}

/// The cluster id and the last applied entry of a backup. `None` if the file has no cluster id, or
/// cannot be read as a state machine.
fn cluster_and_last_entry(path: &Path) -> Option<(String, Option<LogId>)> {
    let source = Source::open(path, Arc::default()).ok()?;
    let metadata = source.metadata().ok()?;
    Some((metadata.cluster_id()?.to_owned(), metadata.last_applied))
}

/// The last applied entry of the backup `path`; `None` unless it is known to be of `cluster`.
fn last_entry_of(path: &Path, cluster: Option<&str>) -> Option<Option<LogId>> {
    let (found, last) = cluster_and_last_entry(path)?;
    (Some(found.as_str()) == cluster).then_some(last)
}

/// The files in `dir` that are named like backups.
fn backups_in(dir: &Path) -> Vec<PathBuf> {
    let mut names = durable::list(dir).unwrap_or_default();
    names.retain(|name| name.to_str().is_some_and(is_backup));
    names.iter().map(|name| dir.join(name)).collect()
}

/// Sorts `backups` by their last applied entry, which `last_entry` reads from a file. The time in the
/// name only breaks ties, because the clock may have been wrong.
///
/// If `last_entry` returns `None`, the file is not known to be a backup of this cluster, and is left
/// out. So if a new cluster is created by mistake, its backups never replace those of the old cluster.
fn newest_first<T: Ord>(
    backups: &[PathBuf],
    last_entry: impl Fn(&Path) -> Option<T>,
) -> Vec<PathBuf> {
    let mut known = Vec::from_iter(
        backups
            .iter()
            .filter_map(|path| Some((last_entry(path)?, path))),
    );
    known.sort_unstable_by(|a, b| b.cmp(a));
    known.into_iter().map(|(_, path)| path.clone()).collect()
}

/// Removes all but the `keep - 1` newest of the `earlier` backups, and returns their paths.
fn prune<T: Ord>(
    earlier: &[PathBuf],
    keep: usize,
    last_entry: impl Fn(&Path) -> Option<T>,
) -> Result<Vec<PathBuf>, CtlError> {
    let old = Vec::from_iter(
        newest_first(earlier, last_entry)
            .into_iter()
            .skip(keep.saturating_sub(1)),
    );
    for path in &old {
        durable::remove(path)?;
    }
    Ok(old)
}

/// Frees the `missing` bytes in `dir` by removing backups of the node's cluster, from the oldest on. The
/// newest intact one stays. Without this, old backups on a full disk would prevent every new one.
fn make_room(node: &NodeDisk, dir: &Path, mut missing: u64) -> Result<(), CtlError> {
    if missing == 0 || !node.is_healthy {
        return Ok(());
    }
    let backups = newest_first(&backups_in(dir), |path| {
        last_entry_of(path, node.cluster.as_deref())
    });
    let Some(intact) = backups
        .iter()
        .position(|path| verify_backup::read_all(path).is_ok())
    else {
        return Ok(());
    };
    let older = backups.iter().skip(intact + 1);
    let bytes_of = |path: &PathBuf| durable::metadata(path).map_or(0, |file| file.len());
    // Something else has filled the disk, and giving them up would not help.
    if older.clone().map(bytes_of).sum::<u64>() < missing {
        return Ok(());
    }
    for old in older.rev() {
        missing = missing.saturating_sub(bytes_of(old));
        durable::remove(old)?;
        output::stderr_line(&format!(
            "Warning: removed {}, because the disk is nearly full",
            old.display()
        ));
        if missing == 0 {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::SystemTime;
    use time::macros::datetime;

    #[test]
    fn only_files_named_like_backups_are_removed() {
        let file_name = backup_name(datetime!(2026-12-18 01:02:03 UTC));
        assert_eq!(file_name, "aspen-20261218-010203.db");
        assert!(is_backup(&file_name));
        for other in [
            "aspen-monday.db",
            "aspen-20261218-010203.db.gz",
            "aspen-20261399-000000.db",
        ] {
            assert!(!is_backup(other), "{other}");
        }
    }

    /// Regression: backups with a date in the future were kept in place of newer ones.
    #[test]
    fn the_new_backup_and_those_with_the_last_entries_stay_even_if_the_clock_was_wrong() {
        let dir = tempfile::tempdir().unwrap();
        let path = |year: u16| dir.path().join(format!("aspen-{year}1210-000000.db"));
        let years = [2099, 2026, 2027, 2024, 2025, 2030];
        for (year, last) in years.into_iter().zip(["1", "2", "2", "3", "0", ""]) {
            std::fs::write(path(year), last).unwrap();
        }
        let last = |path: &Path| std::fs::read(path).ok().filter(|last| !last.is_empty());
        let mut earlier = backups_in(dir.path());
        earlier.retain(|other| *other != path(2025));
        let removed = prune(&earlier, 3, last).unwrap();
        assert_eq!(removed, [path(2026), path(2099)]);
        let left = [2024, 2025, 2027, 2030].map(|year| path(year).exists());
        assert_eq!(left, [true; 4]);
    }

    #[test]
    fn leftovers_of_killed_programs_are_removed_and_files_that_may_be_in_use_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let begin = |name: &str, age: Duration| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
            file
        };
        let old = 2 * LEFTOVER_AGE;
        begin("aspen-20261210-000000.db.aspen-tmp", old);
        begin("aspen-20261211-000000.db.aspen-tmp", Duration::ZERO);
        let written = begin("aspen-20261212-000000.db.aspen-tmp", old);
        fs2::FileExt::try_lock_shared(&written).unwrap();
        begin("aspen-20261213-000000.db", old);
        begin("of-another.db.aspen-tmp", old);
        remove_leftovers(dir.path());
        let mut left = durable::list(dir.path()).unwrap();
        left.sort_unstable();
        let kept = [
            "aspen-20261212-000000.db.aspen-tmp",
            "aspen-20261213-000000.db",
            "of-another.db.aspen-tmp",
        ];
        assert_eq!(left, kept);
    }

    /// Regression: the warning about stale data hid the one about wrong data.
    #[test]
    fn a_backup_that_may_be_wrong_and_stale_gets_both_warnings() {
        let warnings = all_warnings(Ok(Some("node 2 differs".into())), Some("stale".into()));
        assert_eq!(warnings, ["its data may be wrong: node 2 differs", "stale"]);
    }

    /// Regression: a failed request counted as "no difference", so older backups were removed.
    #[test]
    fn a_backup_gets_a_warning_if_its_node_does_not_report_its_status() {
        assert!(all_warnings(Ok(None), None).is_empty());
        let no_response = CtlError::NoResponse(vec!["node 1 is silent".into()]);
        let warnings = all_warnings(Err(no_response), None);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].ends_with("since node 1 is silent"));
    }

    /// Regression: bytes that are not UTF-8 were replaced, so the hook did not find the backup.
    #[test]
    fn the_hook_gets_the_exact_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(OsStr::from_bytes(b"it's \xff $HOME.db"));
        let hook = "test -f {path} && test -r {path}";
        assert!(run_hook(hook, &path).is_some());
        std::fs::write(&path, "").unwrap();
        assert_eq!(run_hook(hook, &path), None);
    }
}
