//! The details of an [`Error`](crate::Error), from which `aspenctl` makes its own messages.

use std::sync::Arc;
use std::{fmt, io};

#[derive(Clone, Debug)]
pub enum Cause {
    /// A reason for each endpoint that was tried.
    NoAnswer(Vec<Silence>),
    /// A node, or a proxy in front of it, answered with an error status.
    Refused {
        endpoint: String,
        status: u16,
        code: String,
        message: String,
        /// Tells cases of one code apart.
        detail: Option<Box<str>>,
        /// The key whose condition has failed.
        key: Option<Box<str>>,
    },
    Protocol {
        endpoint: String,
        why: String,
    },
    Tls {
        endpoint: String,
        source: rustls::Error,
    },
    /// The error of a [`Trust`](super::tls::Trust).
    Trust(Arc<dyn std::error::Error + Send + Sync>),
    InvalidAnswer {
        endpoint: String,
        source: Arc<serde_json::Error>,
    },
    /// Names two endpoints and their clusters.
    Clusters(String),
    /// Most of a lock's TTL had passed when the cluster confirmed the lock.
    TooSlow,
    /// The client itself has found the problem.
    Local(String),
    /// A file of the settings cannot be read.
    Unreadable {
        /// What the file is for, and its path.
        file: String,
        source: Arc<io::Error>,
    },
}

/// Why one endpoint has sent no response.
#[derive(Clone, Debug)]
pub struct Silence {
    endpoint: String,
    pub kind: SilenceKind,
    pub(crate) source: Arc<io::Error>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceKind {
    /// The name was not resolved, or no connection was made.
    NotConnected,
    /// The other side closed the connection before the response was complete.
    Dropped,
    TimedOut,
    /// The request has timed out, although the node answers its liveness probe.
    Busy,
    Other,
}

impl Silence {
    pub(super) fn new(endpoint: &str, kind: SilenceKind, source: io::Error) -> Self {
        Self {
            endpoint: endpoint.to_owned(),
            kind,
            source: Arc::new(source),
        }
    }
}

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.source)
    }
}

/// Which attempt of a failed request may have been carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    None,
    ThisAttempt,
    EarlierAttempt,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer(silences) => {
                let reasons = Vec::from_iter(silences.iter().map(Silence::to_string));
                write!(f, "no node answers: {}", reasons.join("; "))
            }
            Self::Refused {
                endpoint,
                status,
                code,
                ..
            } if code.is_empty() => write!(f, "{endpoint} answered {status}"),
            Self::Refused {
                endpoint,
                status,
                code,
                message,
                ..
            } => write!(f, "{endpoint} answered {status} {code}: {message}"),
            Self::Protocol { endpoint, why } => write!(f, "{endpoint} {why}"),
            Self::Tls { endpoint, source } => write!(
                f,
                "{endpoint} cannot be reached by TLS: {source}; check the CA file, and the scheme \
                 and host of the URL"
            ),
            Self::Trust(error) => write!(f, "{error}"),
            Self::InvalidAnswer { endpoint, source } => write!(
                f,
                "{endpoint} gave an answer that is not understood ({source}); is it an Aspen node?"
            ),
            Self::Clusters(nodes) => {
                write!(f, "the endpoints are nodes of different clusters ({nodes})")
            }
            Self::TooSlow => f.write_str("the cluster answers too slowly for the TTL of this lock"),
            Self::Local(why) => f.write_str(why),
            Self::Unreadable { file, source } => write!(f, "cannot read {file}: {source}"),
        }
    }
}
