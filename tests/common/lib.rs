//! Helpers that the test programs share: fixtures, nodes, clusters, clients, and independent
//! readers of the files that Aspen writes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::new_without_default)]
#![allow(missing_docs)] // only tests use this library; a name that says enough needs no comment

mod clients;
mod data;
pub mod disk;
pub mod harness;
pub mod history;
pub mod linearizable;
pub mod manual;
pub mod needs;
mod programs;
pub mod rig;
pub mod seed;
pub mod watched;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use aspen_test_attribute::test;
pub use clients::*;
pub use data::*;
pub use needs::{all_tests_required, faketime_library, find, has, has_next_release, skip};
use paths::migrate_program;
pub use programs::*;

/// Runs `work` as a user without privileges, in a thread of its own; `None`
/// where this process may not change users. Root passes every check of permissions.
pub fn unprivileged<T: Send>(user: u32, work: impl FnOnce() -> T + Send) -> Option<T> {
    if !nix::unistd::Uid::effective().is_root() {
        eprintln!("not tested: needs root to become another user");
        return None;
    }
    std::thread::scope(|threads| {
        let thread = threads.spawn(|| {
            // SAFETY: the bare system call changes the ids of this thread alone, where the
            // wrapper of libc would change them for all tests; it touches no memory.
            let changed = unsafe { nix::libc::syscall(nix::libc::SYS_setresuid, user, user, user) };
            assert_eq!(changed, 0);
            work()
        });
        Some(thread.join().unwrap())
    })
}

/// The exit code of `timeout` when the program ran too long.
const HUNG: i32 = 124;
/// Seconds after which a program counts as hung, even on the slowest disk.
pub const TIMEOUT: &str = "300";
/// Checks that run at once: the machines that tests run on have at least so many cores.
const AT_ONCE: usize = 2;

/// The exit code and output of a program.
#[derive(Debug)]
pub struct Run {
    /// The exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Runs `aspen-migrate`, which must neither hang nor die of a signal nor panic.
pub fn migrate<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Run {
    finished(&migration(arguments).output().unwrap())
}

fn migration<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new("timeout");
    command.args([TIMEOUT, migrate_program()]).args(arguments);
    command
}

/// The same, converting `source` to `target` and then `options`.
pub fn convert(source: &Path, target: &Path, options: &[&str]) -> Run {
    migrate(conversion(source, target, options))
}

/// The same on a machine whose memory is smaller than any source.
pub fn convert_in_little_memory(source: &Path, target: &Path, options: &[&str]) -> Run {
    let mut command = migration(conversion(source, target, options));
    command.env("ASPEN_TEST_MEMORY_BYTES", "1");
    finished(&command.output().unwrap())
}

fn conversion<'a>(source: &'a Path, target: &'a Path, options: &'a [&'a str]) -> Vec<&'a OsStr> {
    let mut arguments: Vec<&OsStr> = vec!["--source".as_ref(), source.as_ref()];
    arguments.extend(["--target".as_ref(), target.as_os_str()]);
    arguments.extend(options.iter().map(OsStr::new));
    arguments
}

/// The result of a program, which must not have hung, panicked or died of a signal.
pub fn finished(output: &Output) -> Run {
    let run = Run {
        code: output.status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    };
    // A shell and `timeout` report a signal as 128 and its number.
    assert!((0..128).contains(&run.code), "died of a signal: {run:?}");
    assert_ne!(run.code, HUNG, "hung: {run:?}");
    for text in [&run.out, &run.err] {
        assert!(!text.contains("panicked at"), "panicked: {run:?}");
    }
    run
}

/// Every entry of a directory with the SHA-256 of what is in it; directories
/// end in a slash. Two of these are equal only if nothing came, went or changed,
/// except for the name of its last owner in the lock file.
pub fn contents(dir: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type().unwrap().is_dir() {
            found.insert(format!("{name}/"), String::new());
        } else if name == "aspen.lock" {
            found.insert(name, String::new());
        } else {
            found.insert(name, read::sha256(&entry.path()));
        }
    }
    found
}

/// The names in a directory, in order.
pub fn listing(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    names.sort_unstable();
    names
}

/// Runs `check` on every item, and fails at the end with all that failed.
pub fn each<T: Sync>(items: &[T], name: impl Fn(&T) -> String + Sync, check: impl Fn(&T) + Sync) {
    assert!(!items.is_empty(), "nothing to check");
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if catch_unwind(AssertUnwindSafe(|| check(item))).is_err() {
                        failed.lock().unwrap().push(name(item));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "{} of {} failed: {failed:#?}",
        failed.len(),
        items.len()
    );
}

/// [`each`], on a [sample](seed::sample) of `count` items.
pub fn some<T: Sync>(
    count: usize,
    items: &[T],
    name: impl Fn(&T) -> String + Sync,
    check: impl Fn(&T) + Sync,
) {
    each(&seed::sample(count, items), |it| name(it), |it| check(it));
}

/// `aspenctl` with these arguments.
pub fn ctl_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(paths::ctl_program());
    command.args(arguments);
    command
}

/// Runs `aspenctl` to its end.
pub fn ctl(arguments: &[&str]) -> Run {
    finished(&ctl_command(arguments).output().unwrap())
}

/// Runs `aspenctl`, which must succeed. Returns its standard output.
pub fn ctl_ok(arguments: &[&str]) -> String {
    let run = ctl(arguments);
    assert_eq!(run.code, 0, "{arguments:?}: {run:?}");
    run.out
}

/// Runs `aspenctl` against the node at `address`.
pub fn ctl_at(address: std::net::SocketAddr, arguments: &[&str]) -> Run {
    ctl(&[&["--endpoint", &format!("http://{address}")], arguments].concat())
}

/// Removes what the nodes have noted in `dir` of how far they have come, as the reset of a whole virtual
/// machine does. Only its peers can then tell that a node runs on an older copy.
pub fn forget_positions(dir: &Path) {
    for name in listing(dir).iter().filter(|it| it.ends_with(".position")) {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
}
