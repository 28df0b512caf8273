//! Files that are recognized by device and inode, not by their names.
//!
//! Between a look at a name and a rename or a removal, another program can give that name to
//! another file. So a file is first moved to a name that only Aspen uses, and examined there. If it
//! is another file than expected, it is put back.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use nix::fcntl::RenameFlags;

use super::directory::Entry;
use super::durable::{self, DurableError, FILE_MODE, context, crash_point};

/// Device and inode: as long as the file is open, no other has both.
type Inode = (u64, u64);

/// An open file, and what it was like when it was examined.
#[derive(Debug)]
pub struct ExaminedFile {
    file: File,
    inode: Inode,
    length: u64,
    modified: (i64, i64),
}

impl ExaminedFile {
    /// Holds `file`, which is being examined now.
    ///
    /// # Errors
    /// When it cannot be looked at.
    pub fn new(file: File) -> io::Result<Self> {
        let about = file.metadata()?;
        Ok(Self {
            file,
            inode: (about.dev(), about.ino()),
            length: about.len(),
            modified: (about.mtime(), about.mtime_nsec()),
        })
    }

    /// The file.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Whether `path` is a name of this very file. A symbolic link to it is none.
    ///
    /// # Errors
    /// When the name cannot be looked at. That it does not exist is no error.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        durable::is_name_of(path, &self.file)
    }

    /// Whether its length and the time of its last change are what they were.
    ///
    /// # Errors
    /// When it cannot be looked at.
    pub fn is_unchanged(&self) -> io::Result<bool> {
        let about = self.file.metadata()?;
        let now = (about.len(), (about.mtime(), about.mtime_nsec()));
        Ok(now == (self.length, self.modified))
    }

    /// Whether both are the same file, under whatever names.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.inode == other.inode
    }

    /// How many names it has.
    ///
    /// # Errors
    /// When it cannot be looked at.
    pub fn names(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.nlink())
    }

    /// Gives it `to` as another name, even if another file has its first name by now. Durable after
    /// [`durable::fsync_parent`].
    ///
    /// # Errors
    /// When `to` exists, the file system has no hard links, or this user may
    /// not link the file.
    pub fn link(&self, to: &Path) -> Result<(), DurableError> {
        crash_point("link", to);
        let linked = Entry::of(to).and_then(|to| to.link_to(&self.file));
        context(linked, "link", to)
    }

    /// Lets only its owner use it; `path` is one of its names. Not durable by itself. If it also has
    /// names in other directories, it keeps its mode: those are a snapshot by links, which another
    /// user's backup program may have to read.
    ///
    /// # Errors
    /// When it belongs to somebody else, or the directory cannot be read.
    pub fn keep_private(&self, path: &Path) -> Result<(), DurableError> {
        let about = context(self.file.metadata(), "look at", path)?;
        if about.mode() & 0o077 == 0 {
            return Ok(());
        }
        let dir = durable::parent(path);
        let names = context(durable::list(dir), "list", dir)?;
        let here = names
            .iter()
            .filter(|name| self.is_at(&dir.join(name)).unwrap_or(false));
        if about.nlink() > here.count() as u64 {
            return Ok(());
        }
        crash_point("set the mode", path);
        let private = Permissions::from_mode(FILE_MODE);
        context(self.file.set_permissions(private), "set the mode of", path)
    }

    /// Renames it from `from` to `to`, which must not exist. False if `from` leads to another file,
    /// which then keeps that name.
    ///
    /// # Errors
    /// When nothing has the name `from`, something has the name `to`, or the
    /// file system refuses.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<bool, DurableError> {
        durable::rename_new(from, to)?;
        if context(self.is_at(to), "look at", to)? {
            return Ok(true);
        }
        durable::rename_new(to, from)?;
        Ok(false)
    }

    /// Gives the file `new` the name `path` in place of this one. This one then has the name `new`,
    /// or none where the file system cannot exchange names. False if `path` leads to another file,
    /// which keeps it.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn replace(&self, path: &Path, new: &Path) -> Result<bool, DurableError> {
        if !context(self.is_at(path), "look at", path)? {
            return Ok(false);
        }
        crash_point("rename over", path);
        match exchange(new, path) {
            // File systems that cannot (NFS, some FUSE): the check above has to be enough.
            Err(error) if matches!(error.raw_os_error(), Some(EINVAL | ENOSYS)) => {
                return durable::rename_over(new, path).map(|()| true);
            }
            exchanged => context(exchanged, "rename over", path)?,
        }
        if context(self.is_at(new), "look at", new)? {
            return Ok(true);
        }
        context(exchange(new, path), "rename over", path)?;
        Ok(false)
    }

    /// Gives the file `new` the name `path` in place of this one, which then has none. Durable after
    /// [`durable::fsync_parent`]. False if `path` leads to another file, which keeps it.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn give_way(&self, path: &Path, new: &Path) -> Result<bool, DurableError> {
        let replaced = self.replace(path, new)?;
        if replaced {
            // A start removes what is left under the name `new`, which is a temporary one.
            let _ = durable::remove(new);
        }
        Ok(replaced)
    }

    /// Puts a file with these bytes in place of this one, whose name is `path`, at once and durably.
    /// `temporary` is a name beside it; what has it is removed. `prepare` gets the new file while it
    /// is empty, to set its owner and mode. False if somebody has saved the file since it was
    /// examined, or has put another file in place of the new one: then what is there keeps the name.
    ///
    /// # Errors
    /// When any step fails. `path` then has its old content, or the new one if only the last sync
    /// failed.
    pub fn replace_content(
        &self,
        path: &Path,
        temporary: &Path,
        bytes: &[u8],
        prepare: impl FnOnce(&File) -> io::Result<()>,
    ) -> Result<bool, DurableError> {
        self.replace_with(path, temporary, |mut file| {
            context(prepare(file), "set owner and mode of", temporary)?;
            context(file.write_all(bytes), "write", temporary)
        })
    }

    /// Puts a copy of the file `path` in its place, durably, so that what is written there does not
    /// show under other names that the file has. `temporary` is as for [`Self::replace_content`], and
    /// `on_progress` as for [`durable::copy`]. False if somebody has changed the file meanwhile.
    ///
    /// # Errors
    /// As [`Self::replace_content`], or when `on_progress` says to stop.
    pub fn break_hard_link(
        path: &Path,
        temporary: &Path,
        on_progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<bool, DurableError> {
        let held = durable::open(path).and_then(Self::new);
        let held = context(held, "open", path)?;
        held.replace_with(path, temporary, |file| {
            if let Ok(about) = held.file().metadata() {
                // What root copies stays that user's, and nobody else reads it. For others the call
                // fails, or changes nothing.
                let _ = std::os::unix::fs::fchown(file, Some(about.uid()), Some(about.gid()));
            }
            durable::copy(held.file(), file, temporary, on_progress).map(|_| ())
        })
    }

    fn replace_with(
        &self,
        path: &Path,
        temporary: &Path,
        fill: impl FnOnce(&File) -> Result<(), DurableError>,
    ) -> Result<bool, DurableError> {
        durable::remove(temporary)?;
        let file = durable::create_new(temporary)?;
        let replaced = (|| {
            fill(&file)?;
            durable::fsync(&file, temporary)?;
            let is_new = context(durable::is_name_of(temporary, &file), "look at", temporary)?;
            let is_unchanged = context(self.is_unchanged(), "look at", path)?;
            Ok(is_new && is_unchanged && self.replace(path, temporary)?)
        })();
        // The reason of a failure matters more than that of a failed clean-up.
        let removed = durable::remove(temporary);
        let replaced = replaced?;
        removed?;
        durable::fsync_parent(path)?;
        Ok(replaced)
    }
}

const EINVAL: i32 = nix::libc::EINVAL;
const ENOSYS: i32 = nix::libc::ENOSYS;

/// Gives each of two files the name of the other, at once.
fn exchange(a: &Path, b: &Path) -> io::Result<()> {
    Entry::of(a)?.rename(&Entry::of(b)?, RenameFlags::RENAME_EXCHANGE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{read, write};
    use std::path::PathBuf;

    use super::*;

    /// `examined` held open, another file under its name by now, and a free name.
    fn replaced(dir: &Path) -> (ExaminedFile, PathBuf, PathBuf) {
        let (path, free) = (dir.join("name"), dir.join("free"));
        write(&path, "examined").unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        write(dir.join("newer"), "newer").unwrap();
        std::fs::rename(dir.join("newer"), &path).unwrap();
        (held, path, free)
    }

    #[test]
    fn another_file_under_the_name_is_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let (held, path, free) = replaced(dir.path());
        assert!(!held.rename(&path, &free).unwrap());
        assert_eq!(read(&path).unwrap(), b"newer");
        assert!(!free.exists());
    }

    #[test]
    fn another_file_under_the_name_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (held, path, new) = replaced(dir.path());
        write(&new, "converted").unwrap();
        assert!(!held.replace(&path, &new).unwrap());
        assert_eq!(read(&path).unwrap(), b"newer");
        assert_eq!(read(&new).unwrap(), b"converted");
    }

    #[test]
    fn the_file_itself_is_moved_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("name"), dir.path().join("other"));
        write(&path, "examined").unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(held.rename(&path, &other).unwrap());
        assert!(!path.exists() && held.is_at(&other).unwrap());
        write(&path, "converted").unwrap();
        assert!(held.replace(&other, &path).unwrap());
        assert_eq!(read(&other).unwrap(), b"converted");
        assert_eq!(read(&path).unwrap(), b"examined");
    }

    #[test]
    fn a_symbolic_link_is_no_name_of_the_file_and_a_hard_link_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("name"), dir.path().join("link"));
        write(&path, "examined").unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(!held.is_at(&link).unwrap());
        std::fs::remove_file(&link).unwrap();
        held.link(&link).unwrap();
        assert!(held.is_at(&link).unwrap());
        assert_eq!(held.names().unwrap(), 2);
    }

    #[test]
    fn what_somebody_saves_while_a_file_is_replaced_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, saved] = ["name", "temporary", "saved"].map(|n| dir.path().join(n));
        // As editors save: by a new file, or into the old one.
        for by_rename in [true, false] {
            write(&path, "examined").unwrap();
            let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
            let save = |_: &File| match by_rename {
                true => write(&saved, "newer").and_then(|()| std::fs::rename(&saved, &path)),
                false => write(&path, "newer"),
            };
            assert!(
                !held
                    .replace_content(&path, &temporary, b"edited", save)
                    .unwrap()
            );
            assert_eq!(read(&path).unwrap(), b"newer");
            assert!(!temporary.exists());
        }
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(
            held.replace_content(&path, &temporary, b"edited", |_| Ok(()))
                .unwrap()
        );
        assert_eq!(read(&path).unwrap(), b"edited");
        assert!(!temporary.exists());
    }

    #[test]
    fn what_somebody_puts_in_place_of_the_new_file_does_not_get_the_name() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, aside] = ["name", "temporary", "aside"].map(|n| dir.path().join(n));
        write(&path, "examined").unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        let plant = |_: &File| {
            std::fs::rename(&temporary, &aside)?;
            std::os::unix::fs::symlink("/nonexistent", &temporary)
        };
        let replaced = held.replace_content(&path, &temporary, b"edited", plant);
        assert!(!replaced.unwrap());
        assert_eq!(read(&path).unwrap(), b"examined");
        assert!(!path.is_symlink() && !temporary.is_symlink());
    }

    #[test]
    fn a_file_with_a_name_in_another_directory_keeps_its_mode() {
        let (dir, snapshots) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [path, backup] = ["name", "backup"].map(|name| dir.path().join(name));
        write(&path, "examined").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        held.link(&backup).unwrap();
        let snapshot = snapshots.path().join("name");
        std::fs::hard_link(&path, &snapshot).unwrap();
        let mode = || path.metadata().unwrap().mode() & 0o777;
        held.keep_private(&path).unwrap();
        assert_eq!(mode(), 0o640);
        std::fs::remove_file(&snapshot).unwrap();
        held.keep_private(&path).unwrap();
        assert_eq!(mode(), 0o600);
    }

    #[test]
    fn a_file_that_is_written_to_is_not_what_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        write(&path, "examined").unwrap();
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        let held = ExaminedFile::new(File::open(&path).unwrap()).unwrap();
        assert!(held.is_unchanged().unwrap());
        write(&path, "written!").unwrap();
        assert!(!held.is_unchanged().unwrap());
    }

    #[test]
    fn a_private_file_that_is_read_only_stays_so() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o400)).unwrap();
        let held = ExaminedFile::new(File::open(&file).unwrap()).unwrap();
        held.keep_private(file.path()).unwrap();
        assert_eq!(file.path().metadata().unwrap().mode() & 0o777, 0o400);
    }
}
