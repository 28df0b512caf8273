//! Why a node ends with an error: while it starts, serves or stops.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::own_credentials::CredentialError;
use crate::http::TlsError;
use crate::raft::StartError;
use crate::store::StorageError;
use aspen_base::config::ConfigError;
use aspen_base::fs::durable::DurableError;
use aspen_base::fs::lock::LockError;
use aspen_base::os::exit::{Exit, cannot_listen};
use aspen_base::os::system_resources::TooFewFiles;
use aspen_base::os::threads::NoThread;
use aspen_base::telemetry::{Chain, TelemetryError, events};
use aspen_migration::migration::MigrationError;
use aspen_migration::migration::detect::messages::{self, ExplainedError};

/// Why a node ends with an error: while it starts, serves or stops.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeError {
    #[error(transparent)]
    FileLimit(#[from] TooFewFiles),
    #[error(transparent)]
    WatchdogThread(NoThread),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Logging(#[from] TelemetryError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("the node cannot start")]
    Threads(#[from] NoThread),
    #[error("cannot {operation}")]
    System {
        operation: &'static str,
        source: io::Error,
    },
    #[error(
        "there is no data in {}. This configuration belongs to {unit}, whose data is in {}: start \
         the service with `systemctl start {unit}` (`journalctl -u {unit}` says why it fails), or set a \
         data directory with --data-dir",
        own.display(),
        data.display()
    )]
    ManualStart {
        unit: String,
        data: PathBuf,
        own: PathBuf,
    },
    #[error(
        "cannot create the data directory; create it for the node's user, or correct node.data_dir"
    )]
    DataDir(#[source] DurableError),
    #[error(
        "ProtectHome= in the unit hides the data directory {} from the node. No data was changed. {fix}",
        dir.display()
    )]
    HiddenHome {
        dir: PathBuf,
        fix: String,
        exit: Exit,
    },
    #[error(
        "the installation of the package aspen is unfinished, so the node does not start. No file was \
         changed. Install the package again, or run: aspenctl upgrade"
    )]
    UnfinishedInstallation,
    #[error("{0}")]
    NeedsUpgrade(String),
    /// Any refusal of the first start in a legacy unit.
    #[error("{}\nNo file was changed.", Chain(&**.0))]
    InLegacyUnit(Box<NodeError>),
    /// The plan of the start has a problem.
    #[error(transparent)]
    Refused(#[from] ExplainedError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Credential(#[from] CredentialError),
    #[error("{}", numbered(.0))]
    Multiple(Vec<NodeError>),
    /// The result of a dry run beside the process that uses the data directory.
    #[error(
        "{} is in use by another process ({owner}), so the exit code is 75. It may keep running \
         during a dry run. {}",
        path.display(),
        once_stopped(problems)
    )]
    DryRunWhileRunning {
        path: PathBuf,
        owner: String,
        problems: Vec<NodeError>,
    },
    #[error("cannot listen on {address}; {} (http.listen)", cannot_listen(source))]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("the HTTP listener failed")]
    Serve(#[source] io::Error),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Raft(#[from] StartError),
    #[error(
        "the disk does not respond, so the node exits without closing its files; no acknowledged \
         write is lost"
    )]
    CloseTimeout,
    #[error("the node cannot continue: {0}")]
    Failed(String),
    #[error("a thread of the node ended unexpectedly; please report this with the log messages")]
    Bug,
}

fn items(errors: &[NodeError]) -> String {
    let items = (1..).zip(errors);
    items
        .map(|(n, error)| format!("\n({n}) {}", Chain(error)))
        .collect()
}

fn numbered(errors: &[NodeError]) -> String {
    let count = errors.len();
    let items = items(errors);
    format!("the node cannot start, and no data was changed. There are {count} problems:{items}")
}

fn once_stopped(problems: &[NodeError]) -> String {
    if problems.is_empty() {
        return "No problem was found".to_owned();
    }
    format!("Fix this before you stop it:{}", items(problems))
}

impl NodeError {
    /// One error that names all `errors`; the first decides its exit code.
    pub(super) fn combine(mut errors: Vec<Self>) -> Option<Self> {
        match errors.len() {
            0 | 1 => errors.pop(),
            _ => Some(Self::Multiple(errors)),
        }
    }

    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::FileLimit(error) => error.exit(),
            Self::WatchdogThread(_) => Exit::Io,
            Self::Tls(error) => error.exit(),
            Self::Logging(error) => error.exit(),
            Self::DataDir(error) => error.exit(),
            Self::HiddenHome { exit, .. } => *exit,
            Self::Lock(error) => error.exit(),
            Self::System { source, .. } | Self::Listen { source, .. } | Self::Serve(source) => {
                Exit::of_io(source)
            }
            Self::Migration(error) => error.exit(),
            Self::Storage(error) => error.exit(),
            Self::Raft(error) => error.exit(),
            Self::Config(error) => error.exit(),
            Self::Credential(_) => Exit::Config,
            Self::Multiple(all) => all.first().map_or(Exit::Software, Self::exit),
            Self::DryRunWhileRunning { .. } | Self::UnfinishedInstallation => {
                Exit::TemporaryFailure
            }
            Self::InLegacyUnit(error) => error.exit(),
            Self::ManualStart { .. } | Self::NeedsUpgrade(_) => Exit::Config,
            Self::Refused(error) => error.exit,
            Self::Failed(_) | Self::CloseTimeout | Self::Threads(_) => Exit::Io,
            Self::Bug => Exit::Software,
        }
    }

    /// Whether the message is laid out in lines, with settings and commands indented.
    pub(super) fn has_lines_to_copy(&self) -> bool {
        match self {
            Self::Refused(error) => error.text.contains("\n    "),
            Self::DryRunWhileRunning { problems, .. } => !problems.is_empty(),
            other => matches!(other, Self::Multiple(_) | Self::HiddenHome { .. }),
        }
    }

    /// The file at which a migration failed, if known.
    pub(super) fn source_path(&self) -> Option<&Path> {
        match self {
            Self::Migration(error) => error.source_path(),
            Self::Refused(error) => error.path.as_deref(),
            Self::Multiple(all) => all.first()?.source_path(),
            _ => None,
        }
    }

    /// The journal's `MESSAGE_ID` for this error.
    pub(super) fn message_id(&self) -> &'static str {
        match self {
            Self::Lock(LockError::Held { .. }) | Self::DryRunWhileRunning { .. } => {
                events::DATA_DIR_LOCKED
            }
            Self::Multiple(all) => all.first().map_or(events::NODE_FAILED, Self::message_id),
            Self::Refused(error) => error.event,
            Self::Migration(error) => messages::event_of_failure(error),
            _ => events::NODE_FAILED,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: on a read-only file system, the journal advised stopping another process.
    #[test]
    fn only_a_lock_that_another_process_holds_is_logged_as_a_locked_data_directory() {
        let (path, owner) = (PathBuf::from("data"), "pid 7".to_owned());
        let held = NodeError::Lock(LockError::Held { path, owner });
        assert_eq!(held.message_id(), events::DATA_DIR_LOCKED);
        let path = PathBuf::from("data/lock");
        let source = io::Error::from(io::ErrorKind::ReadOnlyFilesystem);
        let failed = NodeError::Lock(LockError::Io { path, source });
        assert_eq!(failed.message_id(), events::NODE_FAILED);
    }
}
