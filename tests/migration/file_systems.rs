//! Migration on file systems that lack common features.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use aspen::{DataDir, LockedDir};

use aspen::internal::durable::{self, Copied};

use common::disk::{Disk, is_root};
use common::fixture;
use common::node::node_on;
use common::paths::migrate_program;
use common::scenario::Scenario;
use common::{Run, finished, has, listing};

/// Regression test: every start failed, because the file system reported 0 free bytes.
#[test(slow)]
fn a_migration_works_on_a_file_system_that_reports_no_size() {
    if !is_root("a file system without a size") {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::tmpfs(0);
    assert_eq!(disk.free(), 0);
    let expected = scenario.copy().complete();
    assert_eq!(scenario.copy_to(disk.path()).complete(), expected);
}

/// Regression test: the dry run passed, and the migration failed with the advice to run `df -h`.
#[test]
fn a_file_system_without_shared_mappings_is_refused_before_anything_is_written() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::without_shared_memory();
    let copy = scenario.copy_to(disk.path());
    let found = copy.file_hashes();
    let assert_explained = |text: &str| {
        let reason = "cannot map files into the memory of several processes";
        let dir = copy.data().display().to_string();
        assert!(text.contains(reason) && text.contains(&dir), "{text}");
    };
    let mut node = copy.launch().start();
    assert!(!node.wait_for_notification("READY=1"));
    assert_explained(&node.end().with(78).log);
    let [source, target] =
        ["state-machine.redb", "state-machine.db"].map(|name| copy.data().join(name));
    for options in [&["--dry-run"][..], &[]] {
        let run = common::convert(&source, &target, options);
        assert_eq!(run.code, 78, "{run:?}");
        assert_explained(&run.err);
    }
    assert_eq!(copy.file_hashes(), found);
}

#[test(slow)]
fn a_migration_works_on_a_file_system_without_rename_noreplace() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let scenario = Scenario::new("legacy", "plain", "sqlite");
    let disk = Disk::fuse();
    let expected = scenario.copy().complete();
    assert_eq!(scenario.copy_to(disk.path()).complete(), expected);
}

/// Regression test: the backup of the Raft log kept the legacy file's mode, which lets all read it.
#[test]
fn backups_are_private_on_a_file_system_that_cannot_exchange_names() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let (legacy, disk) = (fixture::one("legacy", "plain").unpack(), Disk::fuse());
    let data = disk.path().join("data");
    std::fs::create_dir(&data).unwrap();
    for name in listing(&legacy) {
        std::fs::copy(legacy.join(&name), data.join(&name)).unwrap();
        set_permissions(data.join(&name), Permissions::from_mode(0o644)).unwrap();
    }
    node_on(&data).start().ready_then_stop();
    let backups = listing(&data)
        .into_iter()
        .filter(|name| name.contains(".backup-"));
    let mode = |name| data.join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(backups.map(mode).collect::<Vec<_>>(), [0o600; 2]);
}

#[test(slow)]
fn a_node_migrates_and_starts_on_a_file_system_without_modes() {
    if !is_root("a file system without modes") || !has(&["bindfs"]) {
        return;
    }
    let legacy = fixture::one("golden", "alone-redb-2.6-clean").unpack();
    let disk = Disk::without_modes();
    let data = disk.path().join("data");
    std::fs::create_dir(&data).unwrap();
    for name in listing(&legacy) {
        // `fs::copy` would try to copy the mode too.
        std::fs::write(data.join(&name), std::fs::read(legacy.join(&name)).unwrap()).unwrap();
    }
    for _ in 0..2 {
        node_on(&data).start().ready_then_stop();
    }
    assert!(data.join("state-machine.db").exists());
}

#[test]
fn a_source_of_another_user_under_the_sticky_bit_is_named_before_anything_is_written() {
    if !is_root("files of another user") {
        return;
    }
    let dir = fixture::one("legacy", "plain").unpack();
    let set_mode = |path: &Path, mode| set_permissions(path, Permissions::from_mode(mode)).unwrap();
    set_mode(dir.parent().unwrap(), 0o755);
    set_mode(&dir, 0o1777);
    std::fs::write(dir.join("aspen.lock"), "").unwrap();
    let before = listing(&dir);
    for name in &before {
        set_mode(&dir.join(name), 0o666);
    }
    let user = [
        "setpriv",
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
    ];
    let mut node = node_on(&dir).wrapped_in(&user).start();
    assert!(!node.wait_for_notification("READY=1"));
    let message = node.end().with(78).log;
    assert!(message.contains("sticky bit"), "{message}");
    assert_eq!(listing(&dir), before);
}

/// Runs the tool under strace, whose `options` inject results into some system calls.
fn convert_with_faults(options: &[&str], source: &Path, target: &Path) -> Run {
    trace_with_faults(options, source, target).0
}

/// The same, and returns the calls that strace saw.
fn trace_with_faults(options: &[&str], source: &Path, target: &Path) -> (Run, String) {
    let dir = fixture::scratch();
    let trace = dir.join("trace");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o"]).arg(&trace).args(options);
    strace
        .args([migrate_program(), "--full-verify", "--source"])
        .arg(source);
    let run = finished(&strace.arg("--target").arg(target).output().unwrap());
    let calls = std::fs::read_to_string(trace).unwrap();
    assert!(calls.contains("(INJECTED"), "no fault: {calls} {run:?}");
    (run, calls)
}

/// Regression test: the message blamed another program, or called the source corrupt.
#[test(slow)]
fn a_source_whose_reads_begin_to_fail_is_reported_with_the_error_of_the_disk() {
    if !has(&["strace"]) {
        return;
    }
    let data = fixture::one("legacy", "plain").unpack();
    // Outside a data directory, the copy begins after fewer reads.
    let scratch = fixture::scratch();
    let dir = scratch.canonicalize().unwrap();
    let (redb, sqlite) = (dir.join("source.redb"), dir.join("source.db"));
    std::fs::copy(data.join("state-machine.redb"), &redb).unwrap();
    assert_eq!(common::convert(&redb, &sqlite, &[]).code, 0);
    for source in [redb, sqlite] {
        let only = format!("--trace-path={}", source.display());
        for first in [1, 8, 11, 14] {
            let fault = format!("--inject=pread64:error=EIO:when={first}+");
            let options = ["--trace=pread64", &fault, &only];
            let run = convert_with_faults(&options, &source, &dir.join("copy"));
            assert!(
                run.code == 74 && run.err.contains("Input/output error"),
                "from read {first} on: {run:?}"
            );
        }
    }
}

#[test]
fn a_target_can_be_on_a_file_system_without_locks() {
    if !has(&["strace"]) {
        return;
    }
    let data = fixture::one("legacy", "plain").unpack();
    let elsewhere = fixture::scratch();
    let target = elsewhere.canonicalize().unwrap().join("copy.db");
    let temporary = aspen::internal::names::temporary(&target);
    let only = format!("--trace-path={}", temporary.display());
    let options = ["--trace=flock", "--inject=flock:error=ENOLCK", &only];
    let run = convert_with_faults(&options, &data.join("state-machine.redb"), &target);
    assert_eq!(run.code, 0, "{run:?}");
    assert_eq!(listing(&elsewhere), ["copy.db"]);
}

#[test]
fn a_data_directory_without_locks_is_not_blamed_on_permissions() {
    if !has(&["strace"]) {
        return;
    }
    let data = fixture::one("legacy", "plain").unpack();
    let [source, target] = ["state-machine.redb", "state-machine.db"].map(|name| data.join(name));
    let options = ["--trace=flock", "--inject=flock:error=ENOLCK"];
    let run = convert_with_faults(&options, &source, &target);
    assert_eq!(run.code, 74, "{run:?}");
    assert!(run.err.contains("file system has no locks"), "{run:?}");
}

/// Regression test: both nodes kept confirming writes until the Raft log was corrupt.
#[test]
fn a_node_ends_when_the_file_system_gives_its_lock_to_another_process() {
    if !is_root("a file system of a program") || !has(&["bindfs"]) {
        return;
    }
    let (data, view) = (fixture::scratch(), fixture::scratch());
    let mut node = node_on(&data).start();
    node.ready();
    let mounted = Command::new("bindfs").args([&*data, &*view]).status();
    assert!(mounted.unwrap().success());
    let second = LockedDir::take(DataDir::new(&*view), "another").map(drop);
    let unmounted = Command::new("umount").arg("--lazy").arg(&*view).status();
    assert!(unmounted.unwrap().success());
    second.unwrap();
    let message = node.end().with(66).log;
    let owner = format!("(pid {} another)", std::process::id());
    assert!(message.contains(&owner), "{message}");
}

/// Regression test: the tool demanded a writable file system, which is bad advice for a failing
/// disk.
#[test]
fn data_can_be_copied_off_a_read_only_file_system() {
    if !is_root("a read-only file system") {
        return;
    }
    let (disk, elsewhere) = (Disk::tmpfs(256 << 20), fixture::scratch());
    node_on(disk.path()).start().ready_then_stop().with(0);
    disk.make_read_only();
    let source = disk.path().join("state-machine.db");
    let run = common::convert(&source, &elsewhere.join("copy.redb"), &["--full-verify"]);
    assert_eq!(run.code, 0, "{run:?}");
}

/// `docker run -v host.db:/data/state-machine.db` mounts a file like this. Regression test: a new
/// container lacked the last writes.
#[test]
fn a_state_machine_that_is_mounted_without_its_directory_is_refused() {
    if !is_root("a mounted file") {
        return;
    }
    for (backend, name) in [
        ("sqlite", "state-machine.db"),
        ("redb", "state-machine.redb"),
    ] {
        let (host, container) = (Disk::tmpfs(256 << 20), fixture::scratch());
        let on = |dir: &Path| node_on(dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        on(host.path()).ready_then_stop().with(0);
        std::fs::write(container.join(name), "").unwrap();
        let _bound = host.bind(name, &container.join(name));
        let message = on(&container).end().with(78).log;
        assert!(
            message.contains("mount the whole data directory"),
            "{message}"
        );
    }
}

/// A security module denies the call like this. The message must not blame the sticky bit.
#[test]
fn a_denied_removal_is_not_blamed_on_the_sticky_bit() {
    if !has(&["strace"]) {
        return;
    }
    let data = fixture::one("legacy", "plain").unpack();
    let [source, target] = ["state-machine.redb", "state-machine.db"].map(|name| data.join(name));
    let options = ["--trace=unlinkat", "--inject=unlinkat:error=EPERM"];
    let run = convert_with_faults(&options, &source, &target);
    assert_eq!(run.code, 78, "{run:?}");
    let message =
        "state-machine.redb can be neither renamed nor removed: the system denies permission";
    assert!(run.err.contains(message), "{run:?}");
}

/// Some kernels lack user quotas, so strace injects the kernel's response.
#[test(slow)]
fn a_users_quota_blocks_a_migration_only_if_too_little_of_it_is_left() {
    const USER: u32 = 65_534;
    const KIB_USED: u64 = 1 << 20;
    if !is_root("the quota of another user") || !has(&["strace", "setpriv"]) {
        return;
    }
    let convert = |limit_kib: u64| {
        let data = fixture::one("legacy", "plain").unpack();
        set_permissions(data.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
        chown(&*data, Some(USER), Some(USER)).unwrap();
        for name in listing(&data) {
            chown(data.join(name), Some(USER), Some(USER)).unwrap();
        }
        // How `struct dqblk` begins: hard limit, soft limit, bytes in use.
        let quota = [limit_kib, 0, KIB_USED * 1024].map(u64::to_ne_bytes);
        let quota = quota
            .as_flattened()
            .iter()
            .map(|byte| format!("{byte:02x}"));
        let quota = quota.collect::<Vec<_>>().concat();
        let response = format!("--inject=quotactl_fd:retval=0:poke_exit=@arg4={quota}");
        let (user, group) = (format!("--reuid={USER}"), format!("--regid={USER}"));
        let options = [
            "--trace=quotactl_fd",
            &response,
            "setpriv",
            &user,
            &group,
            "--clear-groups",
        ];
        let [source, target] = ["state-machine.redb", "copy.db"].map(|name| data.join(name));
        let (run, calls) = trace_with_faults(&options, &source, &target);
        // strace injects its response into any `quotactl_fd` call, so check that the call is the
        // right one.
        assert!(calls.contains("QCMD(Q_GETQUOTA, USRQUOTA)"), "{calls}");
        run
    };
    // A limit of zero means no limit.
    for limit_kib in [0, 2 * KIB_USED] {
        let run = convert(limit_kib);
        assert_eq!(run.code, 0, "{limit_kib}: {run:?}");
    }
    let run = convert(KIB_USED + 4);
    assert_eq!(run.code, 74, "{run:?}");
    let message = "4096 are left of this user's quota";
    assert!(run.err.contains(message), "{run:?}");
}

#[test]
fn a_copy_shares_the_blocks_of_its_original_where_the_file_system_can() {
    if !is_root("a file system with reflinks") || !has(&["mkfs.btrfs"]) {
        return;
    }
    let disk = Disk::btrfs(512 << 20);
    let [original, copy] = ["original", "copy"].map(|name| disk.path().join(name));
    std::fs::write(&original, [7; 8192]).unwrap();
    let from = durable::open(&original).unwrap();
    let to = durable::create_new(&copy).unwrap();
    let copied = durable::copy(&from, &to, &copy, &mut |_| Ok(())).unwrap();
    assert_eq!(copied, Copied::Reflink);
    assert_eq!(std::fs::read(&copy).unwrap(), [7; 8192]);
}

/// The kernel reports missing inodes as a full disk (ENOSPC).
#[test]
fn the_error_says_when_no_inodes_are_left() {
    if !is_root("a file system with few inodes") {
        return;
    }
    let disk = Disk::tmpfs(1 << 20);
    let mut mount = Command::new("mount");
    mount.args(["-o", "remount,nr_inodes=8"]).arg(disk.path());
    assert!(mount.status().unwrap().success());
    let create = |number: u8| durable::create_new(&disk.path().join(number.to_string()));
    let error = (0..=8).find_map(|number| create(number).err()).unwrap();
    let message = error.io().to_string();
    assert!(message.contains("no inodes are left"), "{message}");
}
