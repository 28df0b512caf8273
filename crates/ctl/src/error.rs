//! Why a command of `aspenctl` failed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::connection::refusal_kind::RefusalKind;
use super::host::refusal::{self, Refusal};
use aspen_base::config::ConfigError;
use aspen_base::config::rewrite::RewriteFailure;
use aspen_base::fs::durable::DurableError;
use aspen_base::fs::lock::LockError;
use aspen_base::net::certificate::TlsError;
use aspen_base::os::exit::Exit;
use aspen_migration::migration::MigrationError;
use aspen_migration::rows::read_error::SourceError;
use aspen_migration::sqlite::OpenError;
use aspen_node::recovery::new_cluster::NewClusterError;
use aspen_node::recovery::repair_log::RebuildError;

/// `EX_UNAVAILABLE`: no node can be asked, or the state of the cluster does not allow the command.
/// Only `aspenctl` ends with this code.
const UNAVAILABLE: u8 = 69;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CtlError {
    /// No node could be asked.
    #[error("{}", no_response(.0))]
    NoResponse(Vec<EndpointFailure>),
    /// The state of the cluster does not allow the command. Nothing was changed.
    #[error("{0}; nothing was done")]
    Precondition(String),
    /// The endpoints lead to more than one cluster.
    #[error(
        "the endpoints are nodes of different clusters ({0}); name only the nodes of one cluster \
         with --endpoint"
    )]
    Clusters(String),
    /// The endpoint answers, but the protocol or TLS fails.
    #[error("{endpoint} {reason}")]
    Protocol {
        /// The node.
        endpoint: String,
        /// What is wrong with it, and what to do.
        reason: String,
        /// Whether its certificate has expired or is not valid yet.
        is_validity_problem: bool,
    },
    /// The certificate of the node on this machine cannot be read.
    #[error(transparent)]
    Certificate(TlsError),
    /// The same, as the client library passes it on.
    #[error(transparent)]
    Trust(Arc<dyn std::error::Error + Send + Sync>),
    /// A node, or a proxy in front of it, answered with an error status.
    #[error("{endpoint} answered {status} {code}: {message}{}", hint(*status, code))]
    Refused {
        /// The node.
        endpoint: String,
        /// The status of the response.
        status: u16,
        /// The error code in the response, for programs.
        code: String,
        /// The message in the response, for people.
        message: String,
        /// What the code alone does not tell.
        kind: RefusalKind,
    },
    /// A response that no node of this release gives.
    #[error(
        "{endpoint} gave an answer that is not understood; is it an Aspen node of this release?"
    )]
    InvalidResponse {
        /// The node.
        endpoint: String,
        /// The reason.
        source: serde_json::Error,
    },
    /// A repair cannot be made.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    /// The data is invalid, corrupt or inconsistent.
    #[error("{0}")]
    Data(String),
    /// An import ended early.
    #[error(
        "the import stopped after {imported} keys, which need not be the first ones of the file; {}",
        source.retry_advice("import")
    )]
    Import {
        /// How many keys were confirmed.
        imported: usize,
        /// The reason.
        source: Box<CtlError>,
    },
    /// The command was carried out in part, such as on some of its nodes only.
    #[error("{message}")]
    Partial {
        /// Where it failed, and why.
        message: String,
        /// The exit code of the gravest failure.
        exit: u8,
    },
    /// The command failed, and a retry may succeed.
    #[error("{0}")]
    Transient(String),
    /// A file that the command must not replace exists already.
    #[error("{} {reason}", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
        /// What is wrong, and what to do.
        reason: &'static str,
    },
    /// A file cannot be read or written.
    #[error("cannot {operation} {}", path.display())]
    File {
        /// What was tried.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// Standard output cannot be written.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
    /// Standard output cannot be written, and the command has done its work all the same.
    #[error("the command is complete, but its report cannot be written to standard output")]
    Report(#[source] io::Error),
    /// The local configuration, which names the node, is wrong.
    #[error(
        "the configuration of the node on this machine cannot be used; name a node with --endpoint"
    )]
    Config(#[from] ConfigError),
    /// A host name is not valid in a certificate, or a key cannot be made.
    #[error("cannot make a certificate for the API")]
    Issue(#[from] rcgen::Error),
    /// A configuration file cannot be changed.
    #[error(transparent)]
    Rewrite(#[from] RewriteFailure),
    /// A command that changes this machine does not begin. There is at least one refusal.
    #[error("{}", refusal::message(.0))]
    Host(Vec<Refusal>),
    /// The data directory is in use, or its lock cannot be taken.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A file operation failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// A backup cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A state machine cannot be read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// Copying or verifying a state machine failed.
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// The Raft log cannot be read, or written for a new cluster.
    #[error(transparent)]
    NewCluster(#[from] NewClusterError),
}

/// Why one node has not answered.
#[derive(Debug)]
pub(super) struct EndpointFailure {
    pub(super) text: String,
    /// Whether the node has answered its liveness probe meanwhile.
    pub(super) is_busy: bool,
}

impl<T: Into<String>> From<T> for EndpointFailure {
    fn from(text: T) -> Self {
        Self {
            text: text.into(),
            is_busy: false,
        }
    }
}

impl From<Refusal> for CtlError {
    fn from(refusal: Refusal) -> Self {
        Self::Host(vec![refusal])
    }
}

/// Advice to append to a node's error. It names options and commands of `aspenctl`, which the
/// node's own message cannot do.
fn hint(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (401, _) => {
            "; name the file that holds the token with --token-file, or correct the token in that file"
        }
        (_, "no_leader") => "; if this lasts, `aspenctl status` says what to do",
        _ => "",
    }
}

fn joined(reasons: &[EndpointFailure]) -> String {
    Vec::from_iter(reasons.iter().map(|reason| reason.text.as_str())).join("; ")
}

fn no_response(reasons: &[EndpointFailure]) -> String {
    let text = joined(reasons);
    if reasons.iter().any(|reason| reason.is_busy) {
        format!(
            "{text}. It may still be working, or waiting for its cluster (aspenctl status); to wait \
             longer, give a larger --timeout"
        )
    } else {
        format!(
            "no node answers: {text}; check that a node runs at each address (for a service, `aspenctl \
             status` on its machine says why not), or name others with --endpoint"
        )
    }
}

impl CtlError {
    /// For `map_err`: the error of an `operation` on the file `path`.
    pub(super) fn file(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }

    /// The error to show if all nodes have failed. An error status says most about the cluster, so
    /// it is preferred to any other error, whichever node was asked first. A missing response says
    /// least.
    pub(super) fn most_informative(mut failures: Vec<Self>) -> Self {
        failures.sort_by_key(|failure| !matches!(failure, Self::Refused { .. }));
        let mut silent = Vec::new();
        for failure in failures {
            match failure {
                Self::NoResponse(reason) => silent.extend(reason),
                error => return error,
            }
        }
        Self::NoResponse(silent)
    }

    /// Whether a node has answered with this error code.
    pub(super) fn has_code(&self, wanted: &str) -> bool {
        matches!(self, Self::Refused { code, .. } if code == wanted)
    }

    /// Whether to repeat a `command` that has done a part of its work, and has ended with this error.
    pub(super) fn retry_advice(&self, command: &str) -> String {
        let is_lasting = matches!(
            self,
            Self::Refused {
                status: 400..=499,
                ..
            }
        ) && self.exit() != Exit::TemporaryFailure.code();
        if is_lasting {
            return format!("the same {command} will stop there again, until this is corrected");
        }
        format!("the same {command} may be run again")
    }

    /// Whether a node has answered with this kind of error.
    pub(super) fn has_kind(&self, wanted: RefusalKind) -> bool {
        matches!(self, Self::Refused { kind, .. } if *kind == wanted)
    }

    /// The message for one node that failed while others answer. It omits "no node answers".
    pub(super) fn node_message(&self) -> String {
        match self {
            Self::NoResponse(reasons) => joined(reasons),
            error => error.to_string(),
        }
    }

    /// The exit code of the process for this error.
    pub(super) fn exit(&self) -> u8 {
        match self {
            Self::NoResponse(_)
            | Self::Precondition(_)
            | Self::Clusters(_)
            | Self::Protocol { .. } => {
                return UNAVAILABLE;
            }
            Self::Refused { .. } if self.has_code("upgrade_needed") => return UNAVAILABLE,
            _ if self.has_kind(RefusalKind::DataCorrupt) => Exit::Data,
            _ if self.has_code("copy_corrupt") => Exit::Data,
            Self::Certificate(error) => error.exit(),
            Self::Trust(error) => error.downcast_ref().map_or(Exit::Software, TlsError::exit),
            Self::Refused { status, .. } => match status {
                401 | 403 => Exit::Permission,
                408 | 410 | 429 | 502..=504 => Exit::TemporaryFailure,
                400..=499 => Exit::Data,
                507 => Exit::Io,
                _ => Exit::Software,
            },
            Self::Usage(_) => Exit::Usage,
            Self::InvalidResponse { .. } | Self::Data(_) => Exit::Data,
            Self::Transient(_) => Exit::TemporaryFailure,
            Self::Import { source, .. } => return source.exit(),
            Self::Partial { exit, .. } => return *exit,
            Self::Exists { .. } => Exit::TargetExists,
            Self::File { source, .. } if source.kind() == io::ErrorKind::NotFound => Exit::NoInput,
            Self::File { source, .. } | Self::Output(source) | Self::Report(source) => {
                Exit::of_io(source)
            }
            Self::Config(error) => error.exit(),
            Self::Rewrite(_) => Exit::Config,
            Self::Host(refusals) => {
                return refusals
                    .first()
                    .map_or(Exit::Software.code(), Refusal::exit);
            }
            Self::Issue(_) => Exit::Config,
            Self::Lock(error) => error.exit(),
            Self::Durable(error) => error.exit(),
            Self::Open(error) => error.exit(),
            Self::Source(error) => error.exit(),
            Self::Migration(error) => error.exit(),
            Self::NewCluster(error) => error.exit(),
            Self::Rebuild(error) => error.exit(),
        }
        .code()
    }
}
