//! Detects the backend and the file format of a source from its first bytes.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::redb::header::Header;
use crate::rows::kind::FileKind;
use crate::rows::read_error::SourceError;
use crate::sqlite::read;
use aspen_base::fs::durable;

/// The facts about a source that are known before its backend opens it.
#[derive(Clone, Debug)]
pub struct Identity {
    /// redb or SQLite.
    pub kind: FileKind,
    /// Identifies the content. For redb, see [`Header::fingerprint`]. For SQLite, it is a hash of
    /// file lengths and modification times.
    pub fingerprint: String,
    /// redb's file format version; `None` for SQLite.
    pub version: Option<u8>,
    /// Whether the last writer closed the file. Always true for SQLite, where this is not checked.
    pub closed_cleanly: bool,
    /// Whether redb has to recover the file on opening. Recovery reads the whole file.
    pub recovers: bool,
    /// Length in bytes.
    pub length: u64,
}

impl Identity {
    /// Whether the file has redb's format v2, which legacy nodes use.
    #[must_use]
    pub(crate) fn is_legacy(&self) -> bool {
        self.version == Some(2)
    }

    /// Whether the redb backend would use the file's stored allocator state as it is. Recovery rebuilds
    /// that state, and a file of format 2 is copied before a node uses it.
    pub(crate) fn has_trusted_allocator(&self) -> bool {
        self.version == Some(3) && !self.recovers
    }
}

/// Opens `path` for reading and identifies it.
///
/// # Errors
/// When the file is missing, inaccessible or not a database, has an unknown file format, or has a
/// corrupt header.
pub fn identify(path: &Path) -> Result<(File, Identity), SourceError> {
    let file = open_file(path)?;
    let identity = identity_of(path, &file)?;
    Ok((file, identity))
}

pub(super) fn open_file(path: &Path) -> Result<File, SourceError> {
    // A symbolic link is left to `open`, whose error names the link's target.
    if durable::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_symlink()) {
        return Err(SourceError::NotADatabase {
            path: path.to_owned(),
            found: "not a regular file",
        });
    }
    durable::open(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => SourceError::Missing(path.to_owned()),
        _ => SourceError::read(path)(source),
    })
}

pub(super) fn identity_of(path: &Path, file: &File) -> Result<Identity, SourceError> {
    let read = SourceError::read(path);
    let metadata = file.metadata().map_err(read)?;
    let not_a_database = |found| {
        Err(SourceError::NotADatabase {
            path: path.to_owned(),
            found,
        })
    };
    if !metadata.is_file() {
        return not_a_database("not a regular file");
    }
    let kind = FileKind::of(file).map_err(read)?;
    let identity = match kind {
        FileKind::Empty => return not_a_database("it is empty"),
        FileKind::Unknown => return not_a_database("its first bytes match neither format"),
        FileKind::Sqlite => Identity {
            kind,
            fingerprint: read::fingerprint(path, &metadata),
            version: None,
            closed_cleanly: true,
            recovers: false,
            length: metadata.len(),
        },
        FileKind::Redb => {
            let header_error = SourceError::header(path);
            let header = Header::read(file).map_err(header_error)?;
            let commit = header.commit().map_err(header_error)?;
            if !matches!(commit.version, 2 | 3) {
                return Err(SourceError::FileFormat {
                    path: path.to_owned(),
                    version: commit.version,
                });
            }
            header.check_length().map_err(header_error)?;
            Identity {
                kind,
                fingerprint: header.fingerprint(),
                version: Some(commit.version),
                closed_cleanly: header.closed_cleanly(),
                recovers: header.needs_recovery(),
                length: metadata.len(),
            }
        }
    };
    Ok(identity)
}
