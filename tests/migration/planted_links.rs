//! Symlink attacks. The owner of a data directory can put a link under any name in it. Root works
//! there too, with a node, the tool or `aspenctl`. Root must not write, create or `chown` any file
//! outside the directory through such a link.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use aspen::DataDir;
use aspen::internal::durable;
use aspen::internal::names::{retired, sqlite_companions, temporary, with_companions};
use time::OffsetDateTime;

use crate::migration::rollback::STAMP;
use common::client::put;
use common::disk::is_root;
use common::fixture::{self, Scratch, scratch};
use common::node::{bare_node, node_on, reserved_address};
use common::scenario::{Scenario, ScenarioCopy};
use common::{Run, ctl, listing, migrate, some};

/// The owner of the data directory, who plants the links.
const USER: u32 = 65_534;

/// Where the names in a data directory are defined.
const DEFINED: &str = include_str!("../../crates/base/src/fs/names.rs");

/// Every name that a program opens or creates in a data directory, in groups that are tested
/// together. Each name is a group of its own. The last group has all temporary files.
fn names() -> Vec<Vec<String>> {
    let dir = DataDir::new("");
    let text = |path: &PathBuf| path.to_str().unwrap().to_owned();
    let defined = DEFINED.lines().filter_map(|line| {
        let (_, name) = line.split_once("const ")?.1.split_once(": &str = \"")?;
        name.strip_suffix("\";")
    });
    // A constant that begins with a dot is a suffix, not a name.
    let whole = defined.filter(|name| !name.starts_with('.'));
    let mut names: Vec<_> = whole.map(str::to_owned).collect();
    assert!(names.len() > 8, "{names:?}");
    names.extend(sqlite_companions(&dir.sqlite()).iter().map(text));
    names.extend([text(&retired(&dir.redb())), "node.log".to_owned()]);
    let mut names: Vec<_> = names.into_iter().map(|name| vec![name]).collect();
    names.push(dir.possible_leftovers().iter().map(text).collect());
    names
}

/// Content, uid, gid, mode, ctime, link count and inode: any change to a file shows in these.
type FileState = (String, u32, u32, u32, i64, u64, u64);

/// Files of root outside the data directory: the targets of the links.
pub(super) struct Outside {
    dir: Scratch,
    before: BTreeMap<String, FileState>,
}

impl Outside {
    pub(super) fn new() -> Self {
        let dir = scratch();
        std::fs::write(dir.join("shadow"), "root:secret\n").unwrap();
        std::fs::write(dir.join("empty"), "").unwrap();
        let before = Self::inventory(&dir);
        Self { dir, before }
    }

    fn inventory(dir: &Path) -> BTreeMap<String, FileState> {
        let describe = |name: String| {
            let path = dir.join(&name);
            let (metadata, text) = (path.metadata().unwrap(), std::fs::read(&path).unwrap());
            let text = String::from_utf8_lossy(&text).into_owned();
            let changed = metadata.ctime() * 1_000_000_000 + metadata.ctime_nsec();
            let (mode, nlink) = (metadata.mode(), metadata.nlink());
            let of = (
                text,
                metadata.uid(),
                metadata.gid(),
                mode,
                changed,
                nlink,
                metadata.ino(),
            );
            (name, of)
        };
        listing(dir).into_iter().map(describe).collect()
    }

    /// The link targets: two existing files and a missing one.
    pub(super) fn targets(&self) -> [PathBuf; 3] {
        ["shadow", "empty", "absent"].map(|name| self.dir.join(name))
    }

    pub(super) fn is_untouched(&self) {
        assert_eq!(Self::inventory(&self.dir), self.before);
    }
}

/// Gives a data directory and what is in it to the user.
fn give_to_user(dir: &Path) {
    for name in listing(dir) {
        lchown(dir.join(name), Some(USER), Some(USER)).unwrap();
    }
    chown(dir, Some(USER), Some(USER)).unwrap();
}

/// Replaces `link` with a symbolic link to `target`.
pub(super) fn plant(target: &Path, link: &Path) {
    let _ = std::fs::remove_file(link);
    symlink(target, link).unwrap();
    lchown(link, Some(USER), Some(USER)).unwrap();
}

/// Plants a link under each of `names` in `dir`, and returns their paths.
fn plant_all(outside: &Outside, target: usize, dir: &Path, names: &[String]) -> Vec<PathBuf> {
    let links: Vec<_> = names.iter().map(|name| dir.join(name)).collect();
    for link in &links {
        plant(&outside.targets()[target % 3], link);
    }
    links
}

/// Whether an error message names one of the links.
fn is_named(text: &str, links: &[PathBuf]) -> bool {
    links
        .iter()
        .any(|link| text.contains(link.to_str().unwrap()))
}

/// Starts a node as root on a directory where `names` are links.
fn start_with(scenario: &Scenario, names: &[String], target: usize) {
    let (outside, copy) = (Outside::new(), scenario.copy());
    give_to_user(&copy.data());
    let links = plant_all(&outside, target, &copy.data(), names);
    let log = copy.data().join("node.log");
    let mut node = copy.launch().env("ASPEN_LOG__FILE", log).start();
    if node.wait_for_notification("READY=1") {
        node.stop().with(0);
    } else {
        let log = node.end().log;
        assert!(is_named(&log, &links), "{names:?}: {log}");
    }
    outside.is_untouched();
}

/// Data that a node has served.
fn served() -> Scenario {
    Scenario::alone("sqlite").after(|dir| drop(node_on(dir).start().ready_then_stop()))
}

/// Calls `check` with each group of names and its index.
fn for_each_name(check: impl Fn(usize, &[String]) + Sync) {
    let names: Vec<_> = names().into_iter().enumerate().collect();
    let of = |(_, names): &(usize, Vec<String>)| format!("{names:?}");
    some(2, &names, of, |(at, names)| check(*at, names));
}

#[test(slow)]
fn a_node_that_runs_as_root_follows_no_planted_link() {
    if !is_root("links planted by another user") {
        return;
    }
    let (legacy, served) = (Scenario::alone("sqlite"), served());
    for_each_name(|at, names| {
        start_with(&legacy, names, at);
        start_with(&served, names, at + 1);
    });
}

fn convert_in(copy: &ScenarioCopy<'_>, target: &str) -> Run {
    let source = copy.data().join("state-machine.redb");
    let target = copy.data().join(target);
    migrate([
        "--source".as_ref(),
        source.as_os_str(),
        "--target".as_ref(),
        target.as_os_str(),
    ])
}

#[test]
fn the_tool_follows_no_planted_link() {
    if !is_root("links planted by another user") {
        return;
    }
    let scenario = Scenario::alone("sqlite");
    for_each_name(|at, names| {
        let (outside, copy) = (Outside::new(), scenario.copy());
        give_to_user(&copy.data());
        let links = plant_all(&outside, at, &copy.data(), names);
        let run = convert_in(&copy, "state-machine.db");
        assert!(run.code == 0 || is_named(&run.err, &links), "{run:?}");
        outside.is_untouched();
    });
}

/// `file`, its temporary name, and the SQLite companions of both.
fn names_around(file: &Path) -> Vec<PathBuf> {
    [with_companions(file), with_companions(&temporary(file))].concat()
}

#[test(slow)]
fn backup_and_export_as_root_follow_no_planted_link() {
    if !is_root("links planted by another user") {
        return;
    }
    let data = scratch();
    let mut node = node_on(&data.join("data")).start();
    let address = node.ready();
    put(address, "key", "value");
    let endpoint = format!("--endpoint=http://{address}");
    let of_user = || {
        let dir = scratch();
        chown(&*dir, Some(USER), Some(USER)).unwrap();
        dir
    };
    for command in ["backup", "export"] {
        for n in 0..names_around(Path::new("file")).len() {
            let (outside, dir) = (Outside::new(), of_user());
            let file = dir.join("file");
            let link = names_around(&file).swap_remove(n);
            plant(&outside.targets()[n % 3], &link);
            let run = ctl(&[&endpoint, command, file.to_str().unwrap()]);
            let named = is_named(&run.err, &[link]);
            assert!(run.code == 0 || named, "{command} {n}: {run:?}");
            outside.is_untouched();
        }
    }
    // A backup into a directory has the time in its name, and takes the next free name.
    let (outside, dir) = (Outside::new(), of_user());
    for seconds in 0..60 {
        let at = OffsetDateTime::now_utc() + time::Duration::seconds(seconds);
        let file = dir.join(format!("aspen-{}.db", at.format(STAMP).unwrap()));
        for link in [temporary(&file), file] {
            plant(&outside.targets()[0], &link);
        }
    }
    let run = ctl(&[&endpoint, "backup", dir.to_str().unwrap()]);
    assert_eq!(run.code, 0, "{run:?}");
    outside.is_untouched();
    node.stop().with(0);
}

#[test(slow)]
fn restore_and_new_cluster_as_root_follow_no_planted_link() {
    if !is_root("links planted by another user") {
        return;
    }
    let (backup, served) = (fixture::one("legacy", "plain").unpack(), served());
    let from = format!("--from={}", backup.join("state-machine.redb").display());
    for_each_name(|at, names| {
        let (outside, empty, copy) = (Outside::new(), scratch(), served.copy());
        let with = |data: &Path, arguments: [&str; 3]| {
            give_to_user(data);
            let links = plant_all(&outside, at, data, names);
            let data = format!("--data-dir={}", data.display());
            let run = ctl(&[&arguments[..], &[&data]].concat());
            assert!(run.code == 0 || is_named(&run.err, &links), "{run:?}");
            outside.is_untouched();
        };
        with(&empty, ["restore", "--node-id=1", &from]);
        with(&copy.data(), ["new-cluster", "--yes", "--json"]);
    });
}

/// Without `fs.protected_hardlinks`, any user can create such a link, and it looks like a regular
/// file.
#[test]
fn root_writes_to_no_hard_link_to_a_file_of_somebody_else() {
    if !is_root("links planted by another user") {
        return;
    }
    let (outside, dir) = (scratch(), scratch());
    chown(&*dir, Some(USER), Some(USER)).unwrap();
    let (file, link) = (outside.join("shadow"), dir.join("aspen.lock"));
    std::fs::write(&file, "root:secret").unwrap();
    std::fs::hard_link(&file, &link).unwrap();
    let refused = durable::open_to_write(&link).unwrap_err().to_string();
    let reason = "a hard link to a file of another user (uid 0)";
    assert!(refused.contains(reason), "{refused}");
    // Reading is allowed. So is writing, once the file has no other name.
    durable::open(&link).unwrap();
    std::fs::remove_file(&file).unwrap();
    durable::open_to_write(&link).unwrap();
}

/// Runs a migration, a node, and every `aspenctl` command that writes to a data directory.
fn work_in(copy: &ScenarioCopy<'_>, backup: &Path) {
    convert_in(copy, "state-machine.db");
    let (data, address) = (copy.data(), reserved_address().to_string());
    let file = |name: &str| data.join(name).display().to_string();
    let (dir, from) = (data.display().to_string(), backup.display().to_string());
    let launch = bare_node().arguments(["--http-addr", &address, "--data-dir", &dir]);
    let mut node = launch.env("ASPEN_LOG__FILE", file("node.log")).start();
    if node.wait_for_notification("READY=1") {
        let endpoint = format!("--endpoint=http://{address}");
        ctl(&[&endpoint, "backup", &file("backup.db")]);
        ctl(&[&endpoint, "export", &file("keys.jsonl")]);
        node.stop();
    } else {
        node.end();
    }
    ctl(&["new-cluster", "--yes", "--data-dir", &dir]);
    ctl(&[
        "restore",
        "--node-id=1",
        "--from",
        &from,
        "--data-dir",
        &dir,
    ]);
}

/// The same attack as a race: while root's programs run, a thread replaces names in the directory
/// with links and restores them, thousands of times.
#[test(slow)]
fn root_follows_no_link_that_is_planted_while_it_works() {
    const LINKS: u64 = 3_000;
    if !is_root("links planted by another user") {
        return;
    }
    let time = std::env::var("ASPEN_TEST_PLANT_SECONDS").ok();
    let time = Duration::from_secs(time.map_or(10, |time| time.parse().unwrap()));
    let (scenario, outside) = (Scenario::alone("sqlite"), Outside::new());
    let backup = fixture::one("legacy", "plain").unpack();
    let mut names = names().concat();
    for file in ["backup.db", "keys.jsonl"] {
        let around = names_around(Path::new(file)).into_iter();
        names.extend(around.map(|path| path.to_str().unwrap().to_owned()));
    }
    let (done, planted, mut runs) = (AtomicBool::new(false), AtomicU64::new(0), 0);
    let began = Instant::now();
    while began.elapsed() < time || planted.load(Ordering::Relaxed) < LINKS {
        let copy = scenario.copy();
        give_to_user(&copy.data());
        done.store(false, Ordering::Relaxed);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (targets, dir) = (outside.targets(), copy.data());
                // Any order will do, as long as it is never the same.
                let mut random = planted.load(Ordering::Relaxed) + 1;
                while !done.load(Ordering::Relaxed) {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    let pick = usize::try_from(random >> 40).unwrap();
                    swap(
                        &dir.join(&names[pick % names.len()]),
                        &targets[pick % targets.len()],
                    );
                    planted.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_micros(random >> 54));
                }
            });
            work_in(&copy, &backup.join("state-machine.redb"));
            done.store(true, Ordering::Relaxed);
        });
        runs += 1;
        outside.is_untouched();
    }
    println!(
        "{} links in {runs} runs of all programs",
        planted.into_inner()
    );
}

/// Replaces the file with a link for a moment.
fn swap(name: &Path, target: &Path) {
    let (kept, link) = (name.with_extension("kept"), name.with_extension("link"));
    plant(target, &link);
    let was_there = std::fs::rename(name, &kept).is_ok();
    let _ = std::fs::rename(&link, name);
    std::thread::yield_now();
    match was_there {
        true => drop(std::fs::rename(&kept, name)),
        false => drop(std::fs::remove_file(name)),
    }
}
