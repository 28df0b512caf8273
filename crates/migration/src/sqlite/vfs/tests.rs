#![allow(clippy::unwrap_used)]
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown, symlink};
use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use super::{install, large_writes, vfs, vfs_without_locks, with_large_writes};
use crate::sqlite;
use aspen_base::fs::directory_handle::HeldDirectory;

const WRITE: &str = "CREATE TABLE t(x); PRAGMA journal_mode = WAL; INSERT INTO t VALUES (1)";

fn connect(path: &Path) -> Connection {
    sqlite::connect(path, OpenFlags::default()).unwrap()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

#[test]
fn only_the_programs_own_database_opens_through_a_link() {
    install();
    let dir = tempfile::tempdir().unwrap();
    let [file, link, aspen] = ["file", "link", "aspen"].map(|name| dir.path().join(name));
    File::create(&file).unwrap();
    symlink(&file, &link).unwrap();
    for vfs in [vfs(), vfs_without_locks()] {
        Connection::open_with_flags_and_vfs(&link, OpenFlags::default(), vfs).unwrap_err();
    }
    let attached = connect(&aspen).execute("ATTACH ?1 AS other", [link.to_str()]);
    attached.unwrap_err();
    let program = Connection::open(&link).unwrap();
    program.execute_batch(WRITE).unwrap();
    assert!(dir.path().join("file-wal").exists());
}

#[test]
fn only_aspens_files_are_private_even_in_a_locked_directory() {
    let dir = tempfile::tempdir().unwrap();
    let _held = HeldDirectory::open(dir.path()).unwrap();
    let path = |name: &str| dir.path().join(name);
    // SQLite's mode under this process's umask.
    let mut usual = File::options();
    usual.write(true).create_new(true).mode(0o644);
    usual.open(path("usual")).unwrap();
    let aspen = connect(&path("aspen"));
    let program = Connection::open(path("program")).unwrap();
    aspen.execute_batch(WRITE).unwrap();
    program.execute_batch(WRITE).unwrap();
    for suffix in ["", "-wal", "-shm"] {
        assert_eq!(mode(&path(&format!("aspen{suffix}"))), 0o600);
        assert_eq!(
            mode(&path(&format!("program{suffix}"))),
            mode(&path("usual"))
        );
    }
}

/// SQLite itself refuses only a symbolic link. The hard link is a threat only if this runs as root.
#[test]
fn no_file_beside_aspens_database_is_written_through_a_link() {
    for suffix in ["-journal", "-wal", "-shm"] {
        let dir = tempfile::tempdir().unwrap();
        let (other, link) = (
            dir.path().join("other"),
            dir.path().join(format!("db{suffix}")),
        );
        File::create(&other).unwrap();
        if nix::unistd::geteuid().is_root() && chown(&other, Some(1), None).is_ok() {
            fs::hard_link(&other, link).unwrap();
        } else {
            symlink(&other, link).unwrap();
        }
        let owner = other.metadata().unwrap().uid();
        let written = connect(&dir.path().join("db")).execute_batch(WRITE);
        let after = other.metadata().unwrap();
        assert_eq!(
            (after.len(), after.uid()),
            (0, owner),
            "{suffix}: {written:?}"
        );
    }
}

#[test]
fn large_writes_leave_the_programs_own_database_alone() {
    install();
    let dir = tempfile::tempdir().unwrap();
    with_large_writes(|| {
        Connection::open(dir.path().join("db"))?.execute_batch(WRITE)?;
        assert!(!large_writes::has_file());
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_temporary_file_of_aspen_is_written_through_the_replacements() {
    let dir = tempfile::tempdir().unwrap();
    let aspen = connect(&dir.path().join("db"));
    let create =
        "PRAGMA temp_store = FILE; PRAGMA temp.cache_size = 10; BEGIN; CREATE TEMP TABLE t(x)";
    aspen.execute_batch(create).unwrap();
    with_large_writes(|| {
        aspen.execute_batch("INSERT INTO t VALUES (zeroblob(500000))")?;
        assert!(large_writes::has_file());
        Ok(())
    })
    .unwrap();
}
