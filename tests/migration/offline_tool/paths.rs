//! Which paths the tool accepts, and how it handles owners and permissions.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{REDB, SQLITE, legacy_node, plain_rows, rows_of, run, tool};
use common::disk::is_root;
use common::fixture::{self, scratch};
use common::paths::migrate_program;
use common::{contents, convert, has, listing, read};

#[test(slow)]
fn odd_file_names_are_file_names_like_any_other() {
    let data = fixture::one("legacy", "plain").unpack();
    let names: [&[u8]; 5] = [
        b"with space",
        b"quote'\"%?#&=\\",
        b"-dash",
        "\u{e4}\u{1f600}".as_bytes(),
        b"not utf-8 \xff\xfe",
    ];
    for name in names {
        let work = scratch();
        let name = Path::new(OsStr::from_bytes(name));
        let (source, there) = (name.join("a.redb"), name.join("b.db"));
        let back = name.join("c.redb");
        std::fs::create_dir(work.join(name)).unwrap();
        std::fs::copy(data.join("state-machine.redb"), work.join(&source)).unwrap();
        for (from, to) in [(&source, &there), (&there, &back)] {
            for options in [["--json", "--dry-run"], ["--json", "--full-verify"]] {
                // A name that begins with a dash is an option unless it is attached.
                let attached = |option: &str, path: &Path| {
                    let mut joined = std::ffi::OsString::from(option);
                    joined.push(path);
                    joined
                };
                let mut command = Command::new(migrate_program());
                command.current_dir(&*work).args(options);
                command
                    .arg(attached("--source=", from))
                    .arg(attached("--target=", to));
                let run = run(&mut command);
                assert_eq!(run.code, 0, "{name:?}: {}", run.err);
                let object: Value = serde_json::from_str(&run.out).unwrap();
                assert_eq!(object["source"], *from.to_string_lossy());
                assert_eq!(object["keys"], 1234);
            }
        }
        let (rows, _) = read::redb_tables(&work.join(&back));
        assert_eq!(read::rows_sha256(&rows), plain_rows());
        assert_eq!(listing(&work.join(name)), ["a.redb", "b.db", "c.redb"]);
        let failed = run(tool(&work, work.join(name).join("none"), "x").arg("--json"));
        assert_eq!(failed.code, 66);
        let object: Value = serde_json::from_str(&failed.out).unwrap();
        assert_eq!(object["exit_code"], 66);
    }
}

/// With an invisible character in its name, the node would not find the target.
#[test]
fn a_path_with_an_invisible_character_is_refused_and_the_character_is_named() {
    let work = legacy_node();
    for (source, target, named) in [
        (REDB, "x\r.db", "U+000D"),
        ("./\u{feff}x.redb", "x.db", "U+FEFF"),
    ] {
        let refused = run(&mut tool(&work, source, target));
        assert_eq!(refused.code, 64, "{}", refused.err);
        assert!(refused.err.contains(named), "{}", refused.err);
    }
    assert_eq!(listing(&work), ["data"]);
}

/// SQLite gives some names a special meaning, and a URI can name another file or none.
#[test]
fn a_name_with_a_special_meaning_in_sqlite_is_treated_as_a_plain_path() {
    let data = fixture::one("legacy", "plain").unpack();
    for name in [
        "file:x.db",
        ":memory:",
        "file:x.db?mode=memory",
        "file:%78#.db",
    ] {
        let work = scratch();
        std::fs::copy(data.join("state-machine.redb"), work.join("a.redb")).unwrap();
        for (from, to) in [("a.redb", name), (name, "b.redb")] {
            let run = run(tool(&work, from, to).arg("--full-verify"));
            assert_eq!(run.code, 0, "{from} {to}: {}", run.err);
            let mode = work.join(to).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{to}");
        }
        let mut names = ["a.redb", "b.redb", name];
        names.sort_unstable();
        assert_eq!(listing(&work), names);
        let (rows, _) = read::redb_tables(&work.join("b.redb"));
        assert_eq!(read::rows_sha256(&rows), plain_rows());
    }
}

#[test]
fn relative_paths_absolute_paths_and_other_directories_work() {
    let work = legacy_node();
    let elsewhere = scratch();
    std::fs::create_dir(work.join("out")).unwrap();
    let node = work.join("data/node-1");
    let absolute = work.join(REDB);
    let pairs: [(&Path, &Path, PathBuf); 5] = [
        (&work, REDB.as_ref(), "out/a.db".into()),
        (&work, &absolute, elsewhere.join("b.db")),
        (&node, "state-machine.redb".as_ref(), "c.db".into()),
        (&node, "./state-machine.redb".as_ref(), "../d.db".into()),
        (&elsewhere, &absolute, "e.db".into()),
    ];
    for (from, source, target) in pairs {
        let run = run(&mut tool(from, source, &target));
        assert_eq!(run.code, 0, "{source:?} {target:?}: {}", run.err);
        assert_eq!(rows_of(&from.join(target)), plain_rows());
    }
    // The tool creates no lock file outside a data directory.
    assert_eq!(listing(&elsewhere), ["b.db", "e.db"]);
}

#[test]
fn a_symbolic_link_is_followed_to_the_source_and_never_overwritten_as_target() {
    let work = legacy_node();
    symlink(work.join(REDB), work.join("link.redb")).unwrap();
    let linked = run(tool(&work, "link.redb", "a.db").arg("--full-verify"));
    assert_eq!(linked.code, 0, "{}", linked.err);
    assert_eq!(rows_of(&work.join("a.db")), plain_rows());

    // The log of a SQLite source lies beside the file, not beside the link.
    let unclean = fixture::one("golden", "ordinary-sqlite-unclean");
    let data = unclean.unpack();
    let before = contents(&data);
    symlink(data.join("state-machine.db"), work.join("link.db")).unwrap();
    let linked = run(tool(&work, "link.db", "a.redb").arg("--full-verify"));
    assert_eq!(linked.code, 0, "{}", linked.err);
    let (rows, _) = read::redb_tables(&work.join("a.redb"));
    assert_eq!(read::rows_sha256(&rows), unclean.state().rows_sha256);
    let mut after = contents(&data);
    assert!(
        after.remove("aspen.lock").is_some(),
        "the lock of the node's directory"
    );
    assert_eq!(after, before);

    symlink("nowhere", work.join("dangling.db")).unwrap();
    let dangling = run(&mut tool(&work, REDB, "dangling.db"));
    assert_eq!(dangling.code, 73);
    assert!(!work.join("nowhere").exists());
}

#[test]
fn a_source_that_is_not_a_regular_file_is_refused_at_once() {
    let work = legacy_node();
    nix::unistd::mkfifo(&work.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    for source in ["fifo", "data", "/dev/zero", "/dev/null"] {
        let run = convert(&work.join(source), &work.join("x.db"), &[]);
        assert_eq!(run.code, 65, "{source}: {}", run.err);
        assert!(run.err.contains(source) && run.err.contains("not a regular file"));
    }
    assert_eq!(listing(&work), ["data", "fifo"]);
}

#[test]
fn a_target_whose_directory_is_missing_is_an_error_that_names_it() {
    let work = legacy_node();
    for options in [[].as_slice(), &["--dry-run"], &["--for-legacy"]] {
        let run = run(tool(&work, REDB, "missing/state-machine.db").args(options));
        assert_eq!(run.code, 74, "{}", run.err);
        let reason = "there is no directory missing; make it (mkdir)";
        assert!(run.err.contains(reason), "{}", run.err);
    }
    assert_eq!(listing(&work), ["data"]);
}

#[test]
fn a_write_that_fails_leaves_nothing_behind() {
    let work = legacy_node();
    let before = contents(&work.join("data/node-1"));
    // No file may grow past 16 KiB. SIGXFSZ would kill a process that does not handle it.
    let tool = migrate_program();
    let limited = format!("ulimit -f 16; exec {tool} --source {REDB} --target {SQLITE}");
    let run = run(Command::new("bash")
        .current_dir(&*work)
        .args(["-c", &limited]));
    assert_eq!(run.code, 74, "{}", run.err);
    assert!(run.err.contains("state-machine.db"), "{}", run.err);
    let mut after = contents(&work.join("data/node-1"));
    after.remove("aspen.lock");
    assert_eq!(after, before);
}

/// Otherwise a power cut could lose the target after the operator has removed the source.
#[test]
fn a_target_whose_name_cannot_be_made_durable_is_taken_away_again() {
    if !has(&["strace"]) {
        return;
    }
    let work = legacy_node();
    let node = work.join("data/node-1");
    let before = contents(&node);
    let mut failing = Command::new("strace");
    failing
        .current_dir(&*work)
        .args(["-f", "-qq", "-o", "/dev/null"]);
    failing.args(["-e", "trace=fsync", "-e", "inject=fsync:error=EIO", "-P"]);
    failing.arg(&node).arg(migrate_program());
    failing.args(["--source", REDB, "--target", SQLITE]);
    let run = run(&mut failing);
    assert_eq!(run.code, 74, "{}", run.err);
    let mut after = contents(&node);
    after.remove("aspen.lock");
    assert_eq!(after, before);
}

/// Regression test: the sync of the directory failed, and the target could not be removed. The tool
/// hid the I/O error, and reported its own copy as a target that already exists.
#[test]
fn a_failed_sync_is_reported_even_if_the_target_cannot_be_taken_away() {
    if !has(&["strace"]) {
        return;
    }
    let data = fixture::one("golden", "ordinary-sqlite-clean").unpack();
    let trace = data.join("trace");
    let files_left_by = |faults: &[&str]| {
        let out = scratch();
        let mut failing = Command::new("strace");
        failing.args(["-f", "-qq", "-o"]).arg(&trace).args(faults);
        failing.args(["--trace=fsync,unlinkat", "--inject=fsync:error=EIO"]);
        failing.arg("-P").arg(&*out).arg(migrate_program());
        failing.arg("--source").arg(data.join("state-machine.db"));
        failing.arg("--target").arg(out.join("x.redb"));
        let run = run(&mut failing);
        assert_eq!(run.code, 74, "{}", run.err);
        assert!(run.err.contains("cannot fsync directory"), "{}", run.err);
        listing(&out)
    };
    let left = files_left_by(&[]);
    assert!(left.is_empty(), "{left:?}");

    let fault = failing_removal(&trace, "x.redb");
    assert_eq!(files_left_by(&[&fault]), ["x.redb"]);
}

/// Regression test: the Raft log stayed behind, and the next attempt was refused because of it.
#[test]
fn a_log_for_the_legacy_release_whose_name_cannot_be_made_durable_is_taken_away_again() {
    if !has(&["strace"]) {
        return;
    }
    let (work, back) = (legacy_node(), scratch());
    let mut failing = Command::new("strace");
    failing.args(["-f", "-qq", "-o", "/dev/null"]);
    failing.args(["-e", "trace=fsync", "-e", "inject=fsync:error=EIO", "-P"]);
    failing
        .arg(&*back)
        .args([migrate_program(), "--for-legacy"]);
    failing.arg("--source").arg(work.join(REDB));
    failing.arg("--target").arg(back.join("state-machine.redb"));
    let run = run(&mut failing);
    assert_eq!(run.code, 74, "{}", run.err);
    let mut left = listing(&back);
    left.retain(|name| name != "aspen.lock");
    assert!(left.is_empty(), "{left:?}");
}

/// Regression test: the sync of the directory failed, and the state machine could not be removed.
/// Its Raft log was removed all the same.
#[test]
fn a_state_machine_for_the_legacy_release_that_cannot_be_taken_away_keeps_its_log() {
    if !has(&["strace"]) {
        return;
    }
    let work = legacy_node();
    let trace = work.join("trace");
    let files_left_by = |faults: &[&str]| {
        let back = scratch();
        let mut failing = Command::new("strace");
        failing.args(["-f", "-qq", "-o"]).arg(&trace).args(faults);
        // The first sync of the directory is for the log, the second for the state machine.
        failing.args(["--trace=fsync,unlinkat", "--inject=fsync:error=EIO:when=2"]);
        failing.arg("-P").arg(&*back);
        failing.args([migrate_program(), "--for-legacy"]);
        failing.arg("--source").arg(work.join(REDB));
        failing.arg("--target").arg(back.join("state-machine.redb"));
        let run = run(&mut failing);
        assert_eq!(run.code, 74, "{}", run.err);
        let mut left = listing(&back);
        left.retain(|name| name != "aspen.lock");
        left
    };
    let left = files_left_by(&[]);
    assert!(left.is_empty(), "{left:?}");

    let fault = failing_removal(&trace, "state-machine.redb");
    let left = files_left_by(&[&fault]);
    assert_eq!(left, ["raft-log.redb", "state-machine.redb"]);
}

/// The owner of a node's files may differ from the owner of its directory. The new state machine
/// must have the owner of the files.
#[test]
fn a_target_of_root_gets_the_sources_owner_only_in_the_sources_directory() {
    const USER: u32 = 65_534;
    if !is_root("a source of another user") {
        return;
    }
    let (work, elsewhere) = (legacy_node(), scratch());
    chown(work.join("data/node-1"), Some(0), Some(0)).unwrap();
    let source = work.join(REDB);
    chown(&source, Some(USER), Some(USER)).unwrap();
    for (target, user) in [(work.join(SQLITE), USER), (elsewhere.join("x.db"), 0)] {
        let run = convert(&source, &target, &[]);
        assert_eq!(run.code, 0, "{}", run.err);
        assert_eq!(target.metadata().unwrap().uid(), user);
    }
}

/// The tool's command for an unprivileged user. Root passes every permission check, so tests that
/// run as root use `nobody`.
fn as_another_user(work: &Path, source: &Path, target: &Path) -> Command {
    if !nix::unistd::geteuid().is_root() {
        return tool(work, source, target);
    }
    // Other users may have no access to the build directory, so the tool is copied. `cp` does that:
    // if this process had the copy open for writing while another test forks, exec would fail.
    let copy = work.join("aspen-migrate");
    if !copy.exists() {
        let copied = Command::new("cp")
            .arg(migrate_program())
            .arg(&copy)
            .status();
        assert!(copied.unwrap().success());
    }
    let mut command = Command::new(copy);
    command.current_dir(work).arg("--source").arg(source);
    command.arg("--target").arg(target).uid(65534).gid(65534);
    command
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn missing_permissions_have_their_own_exit_code() {
    let work = legacy_node();
    set_mode(&work, 0o755);
    let (node, source) = (work.join("data/node-1"), work.join(REDB));
    let (closed, open) = (work.join("closed"), work.join("open"));
    std::fs::create_dir(&closed).unwrap();
    std::fs::create_dir(&open).unwrap();
    set_mode(&open, 0o777);
    set_mode(&closed, 0o555);
    set_mode(&node, 0o555);
    let before = contents(&node);

    set_mode(&source, 0o000);
    let unreadable = run(&mut as_another_user(&work, &source, &open.join("x.db")));
    assert_eq!(unreadable.code, 77, "{}", unreadable.err);
    assert!(unreadable.err.contains("state-machine.redb"));

    set_mode(&source, 0o444);
    let unwritable = run(&mut as_another_user(&work, &source, &closed.join("x.db")));
    assert_eq!(unwritable.code, 77, "{}", unwritable.err);
    assert!(unwritable.err.contains("closed"), "{}", unwritable.err);
    assert_eq!((listing(&closed), listing(&open)), (vec![], vec![]));
    assert_eq!(contents(&node), before);

    // The tool needs only read access to the source's directory.
    let made = run(&mut as_another_user(&work, &source, &open.join("x.db")));
    assert_eq!(made.code, 0, "{}", made.err);
    assert_eq!(contents(&node), before);
    assert_eq!(rows_of(&open.join("x.db")), plain_rows());
    set_mode(&node, 0o755);
}

/// Regression test: the tool called the source corrupt and advised to restore a backup.
#[test]
fn an_unreadable_write_ahead_log_is_not_reported_as_corruption() {
    let (data, work) = (
        fixture::one("golden", "ordinary-sqlite-unclean").unpack(),
        scratch(),
    );
    set_mode(data.parent().unwrap(), 0o755);
    set_mode(&data, 0o755);
    set_mode(&work, 0o777);
    set_mode(&data.join("state-machine.db"), 0o444);
    set_mode(&data.join("state-machine.db-wal"), 0o000);
    let (source, target) = (data.join("state-machine.db"), work.join("x.redb"));
    let run = run(&mut as_another_user(&work, &source, &target));
    assert!([74, 77].contains(&run.code), "{run:?}");
    assert!(run.err.contains("state-machine.db"), "{}", run.err);
}

/// The tool must not change a SQLite source. So it can read the source, including the write-ahead
/// log, in a read-only directory.
#[test]
fn a_sqlite_source_can_be_read_where_nothing_can_be_written() {
    for name in ["ordinary-sqlite-clean", "ordinary-sqlite-unclean"] {
        let fixture = fixture::one("golden", name);
        let (data, work) = (fixture.unpack(), scratch());
        set_mode(data.parent().unwrap(), 0o755);
        set_mode(&work, 0o777);
        for entry in listing(&data) {
            set_mode(&data.join(entry), 0o444);
        }
        set_mode(&data, 0o555);
        let before = contents(&data);
        let (source, target) = (data.join("state-machine.db"), work.join("x.redb"));
        let run = run(&mut as_another_user(&work, &source, &target));
        assert_eq!(run.code, 0, "{name}: {}", run.err);
        assert_eq!(contents(&data), before);
        let (rows, _) = read::redb_tables(&target);
        assert_eq!(read::rows_sha256(&rows), fixture.state().rows_sha256);
        set_mode(&data, 0o755);
    }
}

/// The option of strace that fails the removal of `name`. The `trace` of an earlier run shows which
/// call that is.
fn failing_removal(trace: &Path, name: &str) -> String {
    let calls = std::fs::read_to_string(trace).unwrap();
    let mut removals = calls.lines().filter(|call| call.contains("unlinkat("));
    let earlier = removals.position(|call| call.contains(&format!("\"{name}\"")));
    format!("--inject=unlinkat:error=EIO:when={}", earlier.unwrap() + 1)
}

/// Regression test: the last legacy version kept SQLite in `state-machine.redb`. The guide's command
/// then wrote redb into `state-machine.db`.
#[test]
fn a_target_with_the_standard_name_of_the_other_backend_is_refused() {
    let work = legacy_node();
    let refuses = |source, target, code, advice| {
        let run = run(&mut tool(&work, source, target));
        assert_eq!(run.code, code, "{run:?}");
        assert!(run.err.contains(advice), "{run:?}");
        assert!(!work.join(target).exists());
    };
    refuses(REDB, "state-machine.redb", 64, "target state-machine.db");
    assert_eq!(run(&mut tool(&work, REDB, "copy")).code, 0);
    refuses("copy", SQLITE, 64, "target state-machine.redb");
    std::fs::rename(work.join("copy"), work.join(REDB)).unwrap();
    refuses(REDB, SQLITE, 65, "start aspen-node");
}
