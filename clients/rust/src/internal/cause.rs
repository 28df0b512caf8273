//! The details of an [`Error`](crate::Error), from which `aspenctl` makes its own messages.

use std::fmt;
use std::sync::Arc;

/// Why a node that answers its liveness probe has sent no response.
pub const BUSY: &str = "no answer in time, although the node runs";

#[derive(Clone, Debug)]
pub enum Cause {
    /// A reason for each endpoint that was tried.
    NoAnswer(Vec<String>),
    /// A node, or a proxy in front of it, answered with an error status.
    Refused {
        endpoint: String,
        status: u16,
        code: String,
        message: String,
        /// The key whose condition has failed.
        key: Option<String>,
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
        why: String,
    },
    /// Names two endpoints and their clusters.
    Clusters(String),
    /// Most of a lock's TTL had passed when the cluster confirmed the lock.
    TooSlow,
    /// The client itself has found the problem.
    Local(String),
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
            Self::NoAnswer(why) => write!(f, "no node answers: {}", why.join("; ")),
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
            Self::InvalidAnswer { endpoint, why } => write!(
                f,
                "{endpoint} gave an answer that is not understood ({why}); is it an Aspen node?"
            ),
            Self::Clusters(nodes) => {
                write!(f, "the endpoints are nodes of different clusters ({nodes})")
            }
            Self::TooSlow => f.write_str("the cluster answers too slowly for the TTL of this lock"),
            Self::Local(why) => f.write_str(why),
        }
    }
}
