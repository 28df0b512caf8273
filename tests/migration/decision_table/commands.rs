//! Every command that a refusal prints can be pasted into a shell, whatever the data directory's
//! path is.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use aspen::{Backend, BackupKind, NoObserver};

use super::on_disk::start_watched;
use super::{R, S};
use common::fixture::{self, Scratch, scratch};
use common::paths::migrate_program;
use common::{finished, listing, read};

/// A data directory with spaces, quotes and other shell syntax in its name.
fn oddly_named_dir() -> (Scratch, PathBuf) {
    let (data, root) = (
        fixture::one("golden", "ordinary-redb-4.6-clean").unpack(),
        scratch(),
    );
    let dir = root.join("data dir'x; touch $HOME *");
    std::fs::create_dir(&dir).unwrap();
    std::fs::copy(data.join(R), dir.join(R)).unwrap();
    (root, dir)
}

fn start(dir: &Path, backend: Backend) -> Result<(), String> {
    let started = start_watched(dir, backend, BackupKind::Copy, 3, &NoObserver);
    started.map(|_| ()).map_err(|error| error.to_string())
}

/// Runs all of `text` after `label` in a shell.
fn paste(text: &str, label: &str) {
    let (_, command) = text.split_once(label).expect(text);
    let programs = Path::new(migrate_program()).parent().unwrap();
    let mut path = programs.as_os_str().to_owned();
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap());
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", command]).env("PATH", OsStr::new(&path));
    assert_eq!(finished(&shell.output().unwrap()).code, 0, "{command}");
}

#[test]
fn the_commands_of_every_refusal_work_in_a_directory_with_blanks_and_quotes_in_its_name() {
    let (_root, dir) = oddly_named_dir();
    let source = read::sha256(&dir.join(R));
    start(&dir, Backend::Sqlite).unwrap();

    let migrated = start(&dir, Backend::Redb).unwrap_err();
    paste(&migrated, "with all writes: ");
    start(&dir, Backend::Redb).unwrap();
    std::fs::rename(dir.join("set-aside").join(S), dir.join(S)).unwrap();
    let both = start(&dir, Backend::Redb).unwrap_err();
    paste(&both, "To finish a rollback: ");
    start(&dir, Backend::Redb).unwrap();

    start(&dir, Backend::Sqlite).unwrap();
    let migrated = start(&dir, Backend::Redb).unwrap_err();
    paste(&migrated, "has all later writes: ");
    start(&dir, Backend::Redb).unwrap();

    start(&dir, Backend::Sqlite).unwrap();
    let (_other, other) = oddly_named_dir();
    std::fs::rename(other.join(R), dir.join(R)).unwrap();
    assert_eq!(read::sha256(&dir.join(R)), source);
    let conflict = start(&dir, Backend::Sqlite).unwrap_err();
    paste(&conflict, "To go on with SQLite: ");
    start(&dir, Backend::Sqlite).unwrap();
    std::fs::rename(dir.join("state-machine.redb.set-aside"), dir.join(R)).unwrap();
    let conflict = start(&dir, Backend::Sqlite).unwrap_err();
    paste(&conflict, "To migrate redb again: ");
    start(&dir, Backend::Sqlite).unwrap();
    assert!(dir.join(S).exists());
    let beside = listing(dir.parent().unwrap());
    assert_eq!(beside.len(), 1, "{beside:?}");
}
