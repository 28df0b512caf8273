//! Why a redb file cannot be read, and how that is reported as a [`SourceError`].

use std::path::Path;

use super::header::HeaderError;
use super::tree::TreeError;
use crate::rows::read_error::{SourceError, Unsortable};
use aspen_base::model::raft_metadata::TooMuchMetadata;

/// Why a redb file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RedbError {
    /// A table or a row has the wrong type, or redb returned an error.
    #[error("redb: {0}")]
    Redb(Box<dyn std::error::Error + Send + Sync>),
    /// Corruption in the file's trees, found by Aspen's own walk, not by redb.
    #[error(transparent)]
    Tree(TreeError),
    /// The metadata table exceeds its size limit.
    #[error(transparent)]
    Metadata(#[from] TooMuchMetadata),
    /// A panic inside redb, which corrupt files can cause.
    #[error("redb failed internally: {0}")]
    Panic(String),
    /// The sink ended the scan.
    #[error("the scan was stopped")]
    Stopped,
}

impl RedbError {
    pub(crate) fn in_file(self, path: &Path) -> SourceError {
        let path = path.to_owned();
        match self {
            Self::Tree(TreeError::Read(source)) => SourceError::Read { path, source },
            Self::Tree(TreeError::Foreign) => SourceError::WrongContent {
                path,
                wanted: "database",
                reason: self.to_string(),
            },
            source => SourceError::Corrupt {
                path,
                source: source.into(),
            },
        }
    }
}

impl SourceError {
    /// Returns a function that converts an error in the header of the file `path`.
    pub(crate) fn header(path: &Path) -> impl Fn(HeaderError) -> Self + Copy {
        move |source| match source {
            // An I/O error does not show that the header is corrupt.
            HeaderError::Read(source) => Self::read(path)(source),
            source => Self::Header {
                path: path.to_owned(),
                source: source.into(),
            },
        }
    }
}

impl From<TreeError> for Unsortable {
    fn from(error: TreeError) -> Self {
        Self::Tree(error.into())
    }
}
