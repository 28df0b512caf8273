//! Interferes with a migration at each kind of durable operation: an operator replaces the source,
//! a user plants a link, a program takes SQLite's lock, a quota runs out, or a file becomes
//! immutable.
//!
//! The start pauses right before the operation (`ASPEN_TEST_PAUSE_AT`) and resumes after the
//! interference.
//!
//! - If the start fails, its exit code fits, and its message is true and names the file.
//! - Every file of the operator that existed during the pause survives, byte for byte, under some
//!   name. No file outside is touched.
//! - After the interference ends, the next start has the outcome of an undisturbed one. If there
//!   are two state machines, it refuses to choose.
//!
//! All temporary files count as one kind, and so do all backups. Each actor tries a different file
//! of each kind. With `ASPEN_TEST_EXHAUSTIVE=all` it tries all of them.
#![cfg(debug_assertions)] // release builds cannot be made to wait

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::Duration;

use aspen::internal::names::{TEMPORARY, with_suffix};
use nix::sys::signal::Signal;

use crate::migration::planted_links::{Outside, plant};
use common::disk::{Disk, is_root};
use common::node::Node;
use common::outcome::Outcome;
use common::scenario::{Scenario, ScenarioCopy, write_older_state};
use common::{has, listing, read, some};

const SOURCE: &str = "state-machine.redb";
const COPY: &str = "state-machine.db";
const DISK: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Actor {
    /// `mv newer state-machine.redb`.
    Renames,
    /// `cp newer state-machine.redb`.
    Overwrites,
    /// Replaces the operation's file with a symbolic link.
    Links,
    /// `BEGIN IMMEDIATE` on the copy, for a moment.
    Locks,
    /// No byte is left in the quota.
    FillsQuota,
    /// `chattr +i` on the file that the operation is about, or on the source.
    MakesImmutable,
}

const ACTORS: [Actor; 6] = [
    Actor::Renames,
    Actor::Overwrites,
    Actor::Links,
    Actor::Locks,
    Actor::FillsQuota,
    Actor::MakesImmutable,
];

/// Ends an interference, if it is a temporary one.
type Undo = Box<dyn FnOnce()>;

/// Parses a line of a trace into the operation, as `ASPEN_TEST_PAUSE_AT` takes it, and its file.
fn operation(line: &str) -> (String, PathBuf) {
    const BACKUP: &str = ".backup-";
    let (_, line) = line.split_once(' ').unwrap();
    let (what, path) = line.split_at(line.find('/').unwrap());
    let name = Path::new(path).file_name().unwrap().to_str().unwrap();
    // Cuts the time stamp off a backup's name.
    let end = name.find(BACKUP).map_or(name.len(), |at| at + BACKUP.len());
    (format!("{what}{}", &name[..end]), path.into())
}

/// What an undisturbed start does before it is ready, each operation once.
fn operations(scenario: &Scenario, disk: &Disk) -> Vec<String> {
    let copy = scenario.copy_to(disk.path());
    let trace = copy.root.join("trace");
    let launch = copy.launch().env("ASPEN_TEST_CRASH_TRACE", &trace);
    let mut node = launch.start();
    node.ready();
    let text = std::fs::read_to_string(&trace).unwrap();
    node.stop().with(0);
    let mut operations = Vec::new();
    for (operation, _) in text.lines().map(operation) {
        // The record of the cluster and the write-ahead log belong to the running node, not to the migration.
        if operation.contains("cluster-id-") {
            break;
        }
        let serves = operation.ends_with("state-machine.db-wal");
        if !operations.contains(&operation) && !serves {
            operations.push(operation);
        }
    }
    operations
}

/// The operations at which `actor` interferes.
fn sample(operations: &[String], actor: Actor) -> Vec<String> {
    if std::env::var("ASPEN_TEST_EXHAUSTIVE").as_deref() == Ok("all") {
        return operations.to_vec();
    }
    let mut kinds = BTreeMap::<String, Vec<&String>>::new();
    for operation in operations {
        let (what, name) = operation.rsplit_once(' ').unwrap();
        let kind = match name {
            name if name.contains(TEMPORARY) => format!("{what} a new file"),
            name if name.ends_with('-') => format!("{what} a backup"),
            _ => operation.clone(),
        };
        kinds.entry(kind).or_default().push(operation);
    }
    let at = 7 * ACTORS.iter().position(|other| *other == actor).unwrap();
    let chosen = kinds.values().map(|alike| alike[at % alike.len()].clone());
    chosen.collect()
}

/// Waits until a start pauses. Returns false if it exits or becomes ready first.
fn wait_until_paused(node: &mut Node) -> bool {
    let stat = format!("/proc/{}/stat", node.pid());
    loop {
        let text = std::fs::read_to_string(&stat).unwrap_or_default();
        match text
            .rsplit(") ")
            .next()
            .and_then(|rest| rest.chars().next())
        {
            Some('T') => return true,
            Some('Z') | None => return false,
            _ if node
                .next_notification_within(Duration::from_millis(2))
                .is_some_and(|m| m.contains("READY=1")) =>
            {
                return false;
            }
            _ => {}
        }
    }
}

/// The SHA-256 of every regular file in a directory, except those that go with an open database.
fn file_hashes(dir: &Path) -> BTreeSet<String> {
    let mut names = listing(dir);
    names.retain(|name| {
        !["-wal", "-shm", ".applied"]
            .iter()
            .any(|end| name.ends_with(end))
    });
    let paths = names.into_iter().map(|name| dir.join(name));
    let files = paths.filter(|path| path.symlink_metadata().unwrap().is_file());
    files.map(|path| read::sha256(&path)).collect()
}

/// The files of a paused start, on which an actor works.
struct Testbed<'a> {
    copy: &'a ScenarioCopy<'a>,
    disk: &'a Disk,
    outside: &'a Outside,
    /// The file of the paused operation.
    path: PathBuf,
    /// The file to make immutable: `path`, or the source or its copy if `path` is temporary or no
    /// file.
    immutable: PathBuf,
}

impl<'a> Testbed<'a> {
    fn new(
        copy: &'a ScenarioCopy<'a>,
        disk: &'a Disk,
        outside: &'a Outside,
        path: PathBuf,
    ) -> Self {
        let is_new = path.to_str().unwrap().contains(TEMPORARY);
        let files = [
            path.clone(),
            copy.data().join(SOURCE),
            copy.data().join(COPY),
        ];
        let mut files = files.into_iter().skip(usize::from(is_new));
        Self {
            immutable: files.find(|path| path.is_file()).unwrap(),
            copy,
            disk,
            outside,
            path,
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.copy.data().join(name)
    }

    /// Replaces the file with a link. The file has another name until the undo.
    fn link(&self) -> Option<Undo> {
        let (link, kept) = (self.path.clone(), with_suffix(&self.path, ".kept"));
        if link.is_dir() {
            return None;
        }
        let was_there = std::fs::rename(&link, &kept).is_ok();
        plant(&self.outside.targets()[0], &link);
        Some(Box::new(move || {
            if link.is_symlink() {
                std::fs::remove_file(&link).unwrap();
            }
            if was_there && link.ends_with(".config.toml.aspen-tmp") {
                // The start has made another, and no later start looks beside the configuration.
                std::fs::remove_file(kept).unwrap();
            } else if was_there && !link.exists() {
                std::fs::rename(kept, link).unwrap();
            }
        }))
    }

    /// Takes SQLite's lock on the copy, if the copy exists.
    fn lock(&self) -> Option<Undo> {
        const MOMENT: Duration = Duration::from_millis(300);
        let copies = [self.file(COPY), self.file(&format!("{COPY}{TEMPORARY}"))];
        let copy = copies.into_iter().find(|path| path.exists())?;
        let connection = rusqlite::Connection::open(copy).unwrap();
        connection.busy_timeout(Duration::ZERO).unwrap();
        // This may fail: the start may hold the lock, or the copy may have no tables yet.
        let _ = connection.execute_batch("BEGIN IMMEDIATE");
        let holder = std::thread::spawn(move || {
            std::thread::sleep(MOMENT);
            drop(connection);
        });
        Some(Box::new(|| holder.join().unwrap()))
    }

    /// Exhausts the quota until the undo or a timeout. The timeout is needed because a migration
    /// waits for space when it writes to a memory-mapped file (`crates/base/src/os/system_resources/sigbus.rs`).
    fn fill(&self) -> Undo {
        const LONG_ENOUGH: Duration = Duration::from_secs(2);
        let (quota, (undo, undone)) = (self.disk.quota(), channel::<()>());
        quota.set("4096");
        let gives_back = std::thread::spawn(move || {
            let _ = undone.recv_timeout(LONG_ENOUGH);
            quota.set("none");
        });
        Box::new(move || {
            drop(undo);
            gives_back.join().unwrap();
        })
    }

    fn make_immutable(&self) -> Undo {
        let file = self.immutable.clone();
        let chattr = |change: &str, file: &Path| {
            let done = Command::new("chattr").arg(change).arg(file).status();
            assert!(done.unwrap().success(), "chattr {change}");
        };
        chattr("+i", &file);
        Box::new(move || chattr("-i", &file))
    }
}

impl Actor {
    fn disk(self) -> Disk {
        match self {
            Self::FillsQuota => Disk::btrfs(4 * DISK),
            _ => Disk::ext4(DISK),
        }
    }

    /// Interferes. Returns the undo action, or `None` if there is nothing to act on.
    fn act(self, testbed: &Testbed<'_>, newer: &Path) -> Option<Undo> {
        match self {
            Self::Renames => std::fs::rename(newer, testbed.file(SOURCE)).unwrap(),
            Self::Overwrites => drop(std::fs::copy(newer, testbed.file(SOURCE)).unwrap()),
            Self::Links => return testbed.link(),
            Self::Locks => return testbed.lock(),
            Self::FillsQuota => return Some(testbed.fill()),
            Self::MakesImmutable => return Some(testbed.make_immutable()),
        }
        Some(Box::new(|| ()))
    }

    /// Whether the exit code fits the interference, and the log names the cause and the file.
    fn is_explained(self, testbed: &Testbed<'_>, code: Option<i32>, log: &str) -> bool {
        let mentions = |path: &Path, reason: &str| {
            let path = path.to_str().unwrap();
            log.lines()
                .any(|line| line.contains(path) && line.contains(reason))
        };
        let (source, database) = (testbed.file(SOURCE), testbed.file(COPY));
        match (self, code) {
            (Self::MakesImmutable, Some(0)) if source.exists() => {
                mentions(&source, "cannot be taken out of the way")
            }
            (_, Some(0)) => true,
            (Self::Renames | Self::Overwrites, Some(75)) => {
                mentions(&source, "was replaced or changed by another program")
            }
            (Self::Links, Some(74 | 75 | 77)) => mentions(&testbed.path, ""),
            (Self::Locks, Some(74 | 75)) => {
                mentions(&database, "locked") || mentions(&database, "another pro")
            }
            (Self::FillsQuota, Some(74)) => mentions(&testbed.copy.data(), "quota"),
            (Self::MakesImmutable, Some(77)) => {
                mentions(&testbed.immutable, "Operation not permitted")
            }
            _ => false,
        }
    }

    /// Runs one case. Returns false if there was nothing to act on.
    fn check(self, scenario: &Scenario, chosen: &str, expected: &Outcome) -> bool {
        let (disk, outside) = (self.disk(), Outside::new());
        let copy = scenario.copy_to(disk.path());
        let (data, newer) = (copy.data(), copy.root.join("newer"));
        write_older_state(&newer);
        let mut theirs = BTreeSet::from([read::sha256(&newer), scenario.source.clone()]);
        theirs.extend(scenario.log.iter().map(|[log, _]| log.clone()));

        let trace = copy.root.join("trace");
        let launch = copy.launch().env("ASPEN_TEST_PAUSE_AT", chosen);
        let mut node = launch.env("ASPEN_TEST_CRASH_TRACE", &trace).start();
        assert!(wait_until_paused(&mut node), "it never came to that");
        let trace = std::fs::read_to_string(trace).unwrap();
        let mut passed = trace.lines().map(operation);
        let (_, path) = passed.find(|(passed, _)| passed == chosen).unwrap();
        let testbed = Testbed::new(&copy, &disk, &outside, path);
        let mut there = file_hashes(&data);
        let Some(undo) = self.act(&testbed, &newer) else {
            return false;
        };
        if matches!(self, Self::Renames | Self::Overwrites) {
            // The operator has destroyed the old source, so it need only survive if a copy existed.
            there = file_hashes(&data);
        }
        theirs.retain(|file| there.contains(file));
        node.signal(Signal::SIGCONT);
        let ended = match node.wait_for_notification("READY=1") {
            true => node.stop(),
            false => node.end(),
        };
        let (code, log) = (ended.code(), &ended.log);
        assert!(!log.contains("panicked at"), "{log}");
        assert!(self.is_explained(&testbed, code, log), "{code:?}: {log}");
        undo();
        if !matches!(self, Self::Renames | Self::Overwrites) {
            assert_eq!(copy.complete(), *expected, "{log}");
        } else if data.join(COPY).exists() {
            let mut next = copy.launch().start();
            assert!(!next.wait_for_notification("READY=1"));
            let message = next.end().with(65).log;
            assert!(
                message.contains("there are two state machines"),
                "{message}"
            );
        }
        let left = || format!("{:?}\n{log}", listing(&data));
        assert!(theirs.is_subset(&file_hashes(&data)), "{}", left());
        outside.is_untouched();
        true
    }
}

#[test(slow)]
fn no_interference_at_any_moment_of_a_migration_loses_data() {
    if !is_root("what others do during a migration") {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite").with_any_backup();
    let expected = scenario.copy().complete();
    let mut cases = Vec::new();
    for actor in ACTORS {
        // Without a quota, the others are tried all the same.
        if actor == Actor::FillsQuota && !has(&["mkfs.btrfs"]) {
            continue;
        }
        let operations = operations(&scenario, &actor.disk());
        assert!(operations.len() > 20, "{operations:#?}");
        let chosen = sample(&operations, actor).into_iter();
        cases.extend(chosen.map(|operation| (actor, operation)));
    }
    let acted = Mutex::new(Vec::new());
    some(
        8,
        &cases,
        |case| format!("{case:?}"),
        |(actor, operation)| {
            if actor.check(&scenario, operation, &expected) {
                acted.lock().unwrap().push(*actor);
            }
        },
    );
    if common::seed::is_sampled() {
        return;
    }
    let acted = acted.into_inner().unwrap();
    for actor in ACTORS {
        let tried = cases.iter().filter(|(by, _)| *by == actor).count();
        let did = acted.iter().filter(|by| **by == actor).count();
        println!("{actor:?}: {did} of {tried} operations");
        assert!(2 * did >= tried, "{actor:?}: {did} of {tried}");
    }
}
