//! The steps that change a single file.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::error::CtlError;
use crate::host::cluster::certificates::{self, FoundCertificate};
use crate::host::read_text;
use crate::host::service::backend_choice::with_sqlite;
use crate::host::service::drop_ins;
use crate::host::upgrade_record::{DisplacedFile, UpgradeRecord};
use aspen_base::config::rewrite::{self, NewSetting};
use aspen_base::fs::durable;
use aspen_base::fs::durable::system_files::{self, FileOwner};
use aspen_base::fs::names::with_suffix;

/// A change of a file outside the data directory.
#[derive(Debug)]
pub(in crate::host) enum FileStep {
    /// Makes or replaces a file that the command owns.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
        purpose: String,
    },
    /// Removes such a file.
    Remove { path: PathBuf, purpose: String },
    /// Writes files that belong together. One that has other content is set aside.
    Install {
        files: Vec<InstalledFile>,
        purpose: String,
    },
    /// Sets a file aside, or puts it back. It never replaces one.
    Rename { from: PathBuf, to: PathBuf },
    /// Changes the owner of a directory, and of nothing in it.
    GiveDirectory { path: PathBuf, owner: FileOwner },
    /// Sets keys in a configuration file.
    Configure {
        file: PathBuf,
        settings: Vec<NewSetting>,
    },
    /// Replaces redb by SQLite where a script, a unit or an environment file names the backend.
    ChooseSqlite(PathBuf),
    /// Gives a file the content that it had before an earlier step.
    PutBack(InstalledFile),
}

impl FileStep {
    /// Writes a file that all may read.
    pub(crate) fn write(path: PathBuf, text: String, purpose: &str) -> Self {
        Self::write_with_mode(path, text, 0o644, purpose)
    }

    /// Writes a file that only root may read.
    pub(crate) fn write_private(path: PathBuf, text: String, purpose: &str) -> Self {
        Self::write_with_mode(path, text, durable::FILE_MODE, purpose)
    }

    pub(crate) fn remove(path: PathBuf) -> Self {
        let purpose = format!("Remove {}", path.display());
        Self::Remove { path, purpose }
    }

    pub(crate) fn write_with_mode(path: PathBuf, text: String, mode: u32, purpose: &str) -> Self {
        let purpose = purpose.to_owned();
        Self::Write {
            path,
            text,
            mode,
            purpose,
        }
    }

    pub(crate) fn set_aside(file: &DisplacedFile) -> Self {
        Self::Rename {
            from: file.path.clone(),
            to: file.aside.clone(),
        }
    }

    /// Saves `record`, with this value of `is_complete`.
    pub(crate) fn save(record: &UpgradeRecord, is_complete: bool, purpose: &str) -> Self {
        let changed = UpgradeRecord {
            is_complete,
            ..record.clone()
        };
        // Its paths are UTF-8, as an upgrade checks, so it can be serialized.
        let text = serde_json::to_string_pretty(&changed).unwrap_or_default();
        Self::write_private(record.file(), text, purpose)
    }

    pub(crate) fn guard(unit: &str) -> Self {
        let purpose = format!("Keep {unit} from starting");
        Self::write(drop_ins::guard_file(unit), drop_ins::guard(), &purpose)
    }

    pub(crate) fn remove_guard(unit: &str) -> Self {
        Self::Remove {
            path: drop_ins::guard_file(unit),
            purpose: format!("Allow {unit} to start"),
        }
    }

    pub(crate) fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::Write {
                path, text, mode, ..
            } => Ok(system_files::write_file(
                path,
                text.as_bytes(),
                *mode,
                None,
            )?),
            Self::Remove { path, .. } => remove(path),
            Self::Install { files, .. } => files.iter().try_for_each(install),
            Self::Rename { from, to } => rename(from, to),
            Self::GiveDirectory { path, owner } => Ok(system_files::set_dir_owner(path, *owner)?),
            Self::Configure { file, settings } => Ok(rewrite::set(file, settings).map(drop)?),
            Self::ChooseSqlite(file) => choose_sqlite_in(file),
            Self::PutBack(file) => write(file),
        }
    }

    pub(super) fn reversal(&self) -> Result<Vec<Self>, CtlError> {
        let changed_files = match self {
            Self::Rename { from, to } => {
                // Without this, a failed rename would be "undone" by moving the file that was in its way.
                if durable::exists(to) {
                    return Ok(Vec::new());
                }
                return Ok(vec![Self::Rename {
                    from: to.clone(),
                    to: from.clone(),
                }]);
            }
            Self::Write { path, .. } | Self::Remove { path, .. } => vec![path.clone()],
            Self::GiveDirectory { path, .. } => {
                let dir = durable::metadata(path).map_err(CtlError::file("read", path))?;
                return Ok(vec![Self::GiveDirectory {
                    path: path.clone(),
                    owner: FileOwner::of(&dir),
                }]);
            }
            Self::PutBack(file) => vec![file.path.clone()],
            Self::Install { files, .. } => files.iter().map(|file| file.path.clone()).collect(),
            // These two edit the file to which a link leads.
            Self::Configure { file, .. } | Self::ChooseSqlite(file) => {
                vec![durable::follow(file).map_err(CtlError::file("read", file))?]
            }
        };
        changed_files
            .into_iter()
            .map(Self::to_present_state)
            .collect()
    }

    /// The step that makes `path` as it is now.
    fn to_present_state(path: PathBuf) -> Result<Self, CtlError> {
        if !durable::exists(&path) {
            return Ok(Self::remove(path));
        }
        InstalledFile::read(&path).map(Self::PutBack)
    }
}

impl fmt::Display for FileStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { purpose, .. }
            | Self::Remove { purpose, .. }
            | Self::Install { purpose, .. } => f.write_str(purpose),
            Self::Rename { from, to } => {
                let name = to.file_name().unwrap_or_default();
                write!(f, "Rename {} to {}", from.display(), name.display())
            }
            Self::GiveDirectory { path, .. } => write!(
                f,
                "Change the owner of {}, and keep its group and mode",
                path.display()
            ),
            Self::Configure { file, settings } => match settings.as_slice() {
                [only] => write!(f, "Set {} in {}", only.key, file.display()),
                _ => write!(f, "Change the settings in {}", file.display()),
            },
            Self::PutBack(file) => write!(f, "Put back the former {}", file.path.display()),
            Self::ChooseSqlite(file) => write!(
                f,
                "Change the backend to sqlite in {}, and keep a copy beside it",
                file.display()
            ),
        }
    }
}

/// A file with its content, which may be a secret.
pub(in crate::host) struct InstalledFile {
    pub(crate) path: PathBuf,
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
    /// `None` is the owner of its directory.
    pub(crate) owner: Option<FileOwner>,
}

impl fmt::Debug for InstalledFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl InstalledFile {
    /// A file that all may read.
    pub(crate) fn public(path: PathBuf, text: String) -> Self {
        Self {
            path,
            content: text.into(),
            mode: 0o644,
            owner: None,
        }
    }

    /// A file that only root may read.
    pub(crate) fn private(path: PathBuf, text: String) -> Self {
        Self {
            mode: durable::FILE_MODE,
            ..Self::public(path, text)
        }
    }

    pub(crate) fn is_installed(&self) -> bool {
        read_text(&self.path)
            .is_some_and(|it| it.as_bytes().trim_ascii() == self.content.trim_ascii())
    }

    /// The file to which `path` leads.
    fn read(path: &Path) -> Result<Self, CtlError> {
        let read_error = CtlError::file("read", path);
        let target = durable::follow(path).map_err(read_error)?;
        let metadata = durable::metadata(&target).map_err(read_error)?;
        let content = durable::read_regular_following_links(&target, metadata.len());
        Ok(Self {
            path: path.to_owned(),
            content: content.map_err(read_error)?,
            mode: metadata.mode() & 0o7777,
            owner: Some(FileOwner::of(&metadata)),
        })
    }
}

fn write(file: &InstalledFile) -> Result<(), CtlError> {
    Ok(system_files::write_file(
        &file.path,
        &file.content,
        file.mode,
        file.owner,
    )?)
}

fn install(file: &InstalledFile) -> Result<(), CtlError> {
    if file.is_installed() {
        return Ok(());
    }
    if let Some(former) = read_text(&file.path) {
        // A generated certificate can be made again, and may be renewed every day.
        if !matches!(
            certificates::examine(&file.path),
            FoundCertificate::Generated(_)
        ) {
            let aside = durable::unused_name(with_suffix(&file.path, ".replaced"));
            system_files::write_file(&aside, former.as_bytes(), durable::FILE_MODE, None)?;
        }
    }
    write(file)
}

/// Removes a file, and its directory if nothing else is in it.
fn remove(path: &Path) -> Result<(), CtlError> {
    if !durable::exists(path) {
        return Ok(());
    }
    durable::remove(path)?;
    durable::fsync_parent(path)?;
    let dir = durable::parent(path);
    if durable::list(dir).is_ok_and(|names| names.is_empty()) {
        system_files::remove_dir(dir)?;
    }
    Ok(())
}

/// A file that is gone needs no other name. The rollback of another member on this host may move it at the
/// same moment.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), CtlError> {
    if durable::exists(from) {
        match durable::rename_new(from, to) {
            Err(error) if durable::exists(from) || !durable::exists(to) => return Err(error.into()),
            _ => durable::fsync_parent(to)?,
        }
    }
    Ok(())
}

fn choose_sqlite_in(path: &Path) -> Result<(), CtlError> {
    let target = durable::follow(path).map_err(CtlError::file("read", path))?;
    let mut file = InstalledFile::read(&target)?;
    let changed = with_sqlite(&file.content);
    if changed == file.content {
        return Ok(());
    }
    let copy = durable::unused_name(with_suffix(&target, ".on-redb"));
    system_files::write_file(&copy, &file.content, file.mode, file.owner)?;
    file.content = changed;
    write(&file)
}
