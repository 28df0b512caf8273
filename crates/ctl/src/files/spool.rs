//! A backup on its way from or to a stream. SQLite reads only files, and a backup is verified
//! before it is passed on, so it rests in a temporary file.
//!
//! After a kill or a power cut, that file stays in `$TMPDIR`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::libc;
use nix::unistd::{AccessFlags, access};

use super::{compressed, output_file};
use crate::error::CtlError;
use crate::progress;
use aspen_base::fs::durable;
use aspen_base::fs::temporary_file::TemporaryFile;
use aspen_base::input::standard_stream;
use aspen_base::telemetry::Chain;

/// Standard input, a named pipe, or a descriptor such as the shell's `<(...)`.
pub(crate) struct InputStream {
    /// What was read from `file` already.
    start: Vec<u8>,
    file: File,
    /// For messages.
    pub(crate) name: String,
}

impl InputStream {
    /// Returns `None` if `path` names no stream.
    #[allow(clippy::disallowed_methods)] // `durable` opens only regular files
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, CtlError> {
        let failed = CtlError::file("read", path);
        if standard_stream::is_input(path) {
            if io::stdin().is_terminal() {
                let reason = "standard input is a terminal; pipe the backup in, or name its file";
                return Err(CtlError::Usage(reason.to_owned()));
            }
            let file = io::stdin().as_fd().try_clone_to_owned().map_err(failed)?;
            let name = Path::new("standard input");
            return Ok(Some(Self::begun(Vec::new(), file.into(), name)));
        }
        let followed = durable::follow(path).map_err(failed)?;
        let flags = match durable::metadata(&followed).map(|it| it.file_type()) {
            // The only links that `follow` leaves are descriptors.
            Ok(kind) if kind.is_symlink() && followed.starts_with("/dev/fd") => 0,
            Ok(kind) if kind.is_symlink() && followed.starts_with("/proc/self/fd") => 0,
            Ok(kind) if kind.is_fifo() => libc::O_NOFOLLOW,
            _ => return Ok(None),
        };
        let mut options = File::options();
        let options = options.read(true).custom_flags(flags | libc::O_NOCTTY);
        let file = options.open(&followed).map_err(failed)?;
        Ok(Some(Self::begun(Vec::new(), file, path)))
    }

    /// A stream whose `start` was read from `file` already.
    pub(crate) fn begun(start: Vec<u8>, file: File, name: &Path) -> Self {
        let name = name.display().to_string();
        Self { start, file, name }
    }

    /// Saves the stream for `place` (see [`create`]), and calls `work` with the file. Its
    /// errors name the stream, because the file is gone when they are read.
    pub(crate) fn as_file<T>(
        &self,
        place: &Path,
        work: impl FnOnce(&Path) -> Result<T, CtlError>,
    ) -> Result<T, CtlError> {
        let spool = self.save(create(place)?)?;
        work(&spool.path).map_err(|error| self.named_in(&error))
    }

    /// Fills `spool` with the stream.
    pub(crate) fn save(&self, mut spool: TemporaryFile) -> Result<TemporaryFile, CtlError> {
        let bar = progress::bytes(None);
        let mut stream = bar.wrap_read(self.start.chain(&self.file));
        let copied = io::copy(&mut stream, &mut spool.file);
        bar.finish_and_clear();
        copied.map_err(CtlError::file("save the input as", &spool.path))?;
        let mut start = [0; 8];
        if spool.file.read_exact_at(&mut start, 0).is_ok()
            && let Some(what) = compressed::describe(&start)
        {
            return Err(CtlError::Data(format!("{} {what}", self.name)));
        }
        Ok(spool)
    }

    /// An error about the saved file, with the name of the stream.
    pub(crate) fn named_in(&self, error: &CtlError) -> CtlError {
        CtlError::Partial {
            message: format!("in the temporary copy of {}: {}", self.name, Chain(error)),
            exit: error.exit(),
        }
    }
}

/// `$TMPDIR`, or else `/var/tmp`: `/tmp` is often in memory. In a container with a read-only root, only
/// the volume that `$STATE_DIRECTORY` names can be written.
pub(crate) fn temporary_dir() -> PathBuf {
    let named = |variable: &str| std::env::var_os(variable).filter(|dir| !dir.is_empty());
    let mut dir = named("TMPDIR");
    if dir.is_none() && access("/var/tmp", AccessFlags::W_OK).is_err() {
        dir = named("STATE_DIRECTORY");
    }
    dir.unwrap_or_else(|| "/var/tmp".into()).into()
}

/// An unused place in [`temporary_dir`].
pub(crate) fn temporary_place() -> PathBuf {
    temporary_dir().join(format!("aspenctl-{:016x}", rand::random::<u64>()))
}

/// Creates a file under the temporary name of `place`. A signal to stop removes it.
pub(crate) fn create(place: &Path) -> Result<TemporaryFile, CtlError> {
    output_file::create(place).inspect(|spool| output_file::remove_on_signal(&spool.path))
}

/// Copies the file to standard output. A reader that closes the pipe early is an error.
pub(crate) fn send(mut spool: TemporaryFile) -> Result<(), CtlError> {
    // The reader may take long, and from here on not even a kill leaves anything behind.
    durable::remove(&spool.path)?;
    let mut out = io::stdout().lock();
    let sent = spool.file.rewind().and_then(|()| {
        io::copy(&mut spool.file, &mut out)?;
        out.flush()
    });
    let name = Path::new("standard output");
    sent.map_err(CtlError::file("write the backup to", name))
}
