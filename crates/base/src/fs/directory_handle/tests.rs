#![allow(clippy::unwrap_used)]
use std::os::unix::fs::symlink;

use super::*;
use crate::fs::durable;

/// A directory, and a file beside it that nothing may touch.
fn planted(name: &str) -> (tempfile::TempDir, PathBuf, PathBuf) {
    let root = tempfile::tempdir().unwrap();
    let (data, outside) = (root.path().join("data"), root.path().join("outside"));
    std::fs::create_dir(&data).unwrap();
    std::fs::write(&outside, "secret").unwrap();
    let link = data.join(name);
    symlink(&outside, &link).unwrap();
    (root, link, outside)
}

#[test]
fn a_link_is_reported_and_not_opened_and_its_target_is_unchanged() {
    let (_root, link, outside) = planted("file");
    let message = durable::open(&link).unwrap_err().to_string();
    assert!(message.contains(outside.to_str().unwrap()), "{message}");
    assert!(durable::open_to_write(&link).is_err());
    assert!(durable::open_to_append(&link, 0o600).is_err());
    assert!(durable::append(&link, b"more").is_err());
    assert!(durable::create_new(&link).is_err());
    assert_eq!(std::fs::read(&outside).unwrap(), b"secret");
}

#[test]
fn a_pipe_is_refused_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    let message = durable::open(&pipe).unwrap_err().to_string();
    assert!(message.contains("not a regular file"), "{message}");
    assert!(durable::open_to_write(&pipe).is_err());
    assert!(durable::read_regular_following_links(&pipe, 9).is_err());
}

/// The node's own user could have root open `/dev/watchdog`, or read `/dev/zero` for ever.
#[test]
fn a_configured_path_is_read_through_links_and_must_be_a_regular_file() {
    let (_root, link, _) = planted("tls.crt");
    assert_eq!(
        durable::read_regular_following_links(&link, 9).unwrap(),
        b"secret"
    );
    assert_eq!(
        durable::read_regular_following_links(&link, 2).unwrap(),
        b"se"
    );
    let device = link.with_file_name("device");
    symlink("/dev/zero", &device).unwrap();
    for other in [
        device.as_path(),
        link.parent().unwrap(),
        Path::new("/dev/zero"),
    ] {
        let message = durable::read_regular_following_links(other, 9)
            .unwrap_err()
            .to_string();
        assert!(message.contains("not a regular file"), "{message}");
    }
}

#[test]
fn a_file_that_was_replaced_after_it_was_examined_is_not_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let (path, other) = (dir.path().join("file"), dir.path().join("other"));
    std::fs::write(&path, "old").unwrap();
    let examined = durable::open(&path).unwrap();
    std::fs::write(&other, "newer").unwrap();
    std::fs::rename(&other, &path).unwrap();
    assert!(durable::rename_examined(&path, &other, &examined).is_err());
    assert_eq!(std::fs::read(&path).unwrap(), b"newer");
    let examined = durable::open(&path).unwrap();
    durable::rename_examined(&path, &other, &examined).unwrap();
    assert!(!durable::exists(&path));
}

#[test]
fn paths_in_a_held_directory_stay_valid_when_its_path_is_reused() {
    let root = tempfile::tempdir().unwrap();
    let (data, moved) = (root.path().join("data"), root.path().join("moved"));
    std::fs::create_dir(&data).unwrap();
    let held = HeldDirectory::open(&data).unwrap();
    std::fs::rename(&data, &moved).unwrap();
    symlink("/nonexistent", &data).unwrap();
    drop(durable::create_new(&data.join("file")).unwrap());
    assert_eq!(durable::list(&data).unwrap(), ["file"]);
    assert!(moved.join("file").exists());
    assert!(!held.is_at_its_path().unwrap());
    drop(held);
    assert!(durable::create_new(&data.join("file")).is_err());
}

#[test]
fn a_path_that_is_too_long_for_a_library_leads_through_a_handle() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    assert_eq!(lasting_path(&file, 4096).unwrap(), file);
    assert!(lasting_path(&file, 5).unwrap().starts_with("/proc/self"));
}

#[test]
fn a_data_directory_that_links_to_an_unmounted_disk_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let (data, disk) = (root.path().join("data"), root.path().join("disk"));
    symlink(&disk, &data).unwrap();
    let message = durable::create_dir(&data)
        .unwrap_err()
        .into_io()
        .to_string();
    assert!(message.contains(disk.to_str().unwrap()), "{message}");
    std::fs::create_dir(&disk).unwrap();
    durable::create_dir(&data).unwrap();
}

/// Root changes the owner of the directories that it creates. It must not follow a link that
/// replaced one of them.
#[test]
fn a_link_is_not_taken_for_a_directory_that_was_just_made() {
    let root = tempfile::tempdir().unwrap();
    let [made, link] = ["made", "link"].map(|name| root.path().join(name));
    std::fs::create_dir(&made).unwrap();
    symlink(&made, &link).unwrap();
    DirectoryEntry::of(&made).unwrap().open_dir().unwrap();
    assert!(DirectoryEntry::of(&link).unwrap().open_dir().is_err());
}

#[test]
fn to_ask_whether_a_file_can_be_renamed_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    assert!(DirectoryEntry::of(&path).unwrap().may_unlink().is_err());
    std::fs::write(&path, "kept").unwrap();
    DirectoryEntry::of(&path).unwrap().may_unlink().unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), b"kept");
}

/// CIFS and the shared folders of virtual machines say that there is nothing to sync.
#[test]
fn a_file_system_that_cannot_sync_a_directory_is_no_failure() {
    durable::fsync_parent(Path::new("/proc/name")).unwrap();
}

#[test]
fn a_watched_file_that_somebody_removes_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    std::fs::write(&path, "").unwrap();
    let held = HeldDirectory::open(dir.path()).unwrap();
    watch(&path).unwrap();
    assert_eq!(held.lost().unwrap(), None);
    std::fs::remove_file(&path).unwrap();
    // A check sees nothing while another test changes a name.
    let lost = (0..1_000).find_map(|_| {
        drop(WATCHED.lock());
        held.lost().unwrap()
    });
    assert_eq!(lost, Some("file".into()));
}

#[test]
fn a_new_file_has_the_bits_that_the_umask_would_take_away() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let made = DirectoryEntry::of(&path)
        .unwrap()
        .create(OFlag::O_RDWR, 0o666);
    assert_eq!(made.unwrap().metadata().unwrap().mode() & 0o777, 0o666);
}

#[test]
fn names_are_watched_only_while_their_directory_is_held() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    std::fs::write(&path, "").unwrap();
    let key = DirectoryEntry::of(&path).unwrap().key().unwrap();
    let held = HeldDirectory::open(dir.path()).unwrap();
    watch(&path).unwrap();
    assert!(WATCHED.lock().contains_key(&key));
    // No other test holds the handle now. A test holds it while it searches for its own.
    let all = HELD.write();
    drop(held);
    drop(all);
    assert!(!WATCHED.lock().contains_key(&key));
}

#[test]
fn to_watch_a_name_that_does_not_exist_does_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let held = HeldDirectory::open(dir.path()).unwrap();
    watch(&dir.path().join("file")).unwrap();
    assert_eq!(held.lost().unwrap(), None);
}

/// The handles are never closed, so that one for each call would use up the descriptors.
#[test]
fn each_directory_has_one_lasting_handle_of_its_own() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for (dir, text) in dirs.iter().zip(["one", "other"]) {
        let file = dir.path().join("file");
        std::fs::write(&file, text).unwrap();
        let through = lasting_path(&file, 5).unwrap();
        assert!(through.starts_with("/proc/self"), "{through:?}");
        assert_eq!(std::fs::read_to_string(&through).unwrap(), text);
        assert_eq!(lasting_path(&file, 5).unwrap(), through);
    }
}

#[test]
fn a_name_that_cannot_be_examined_is_not_treated_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let file = durable::create_new(&path).unwrap();
    assert!(!durable::is_name_of(&dir.path().join("missing"), &file).unwrap());
    assert!(durable::is_name_of(&path.join("below"), &file).is_err());
}
