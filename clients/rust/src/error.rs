//! Why a call failed, and whether its write may have happened.

use std::fmt;
use std::sync::Arc;

use crate::internal::cause::{Cause, Doubt};

const UNCONFIRMED: &str = "unconfirmed";

/// Why a call failed. The client has already made the retries that are safe within its time limit.
///
/// Its [`source`](std::error::Error::source) is the underlying error of I/O, TLS or JSON, if there is one.
/// If no node has responded, that is the [`std::io::Error`] of the first endpoint that was tried.
#[derive(Clone, Debug)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) cause: Cause,
    pub(crate) doubt: Doubt,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No node could serve the request in time. A later call may succeed.
    Unavailable,
    /// A condition did not hold, so nothing was written.
    Conflict,
    /// The lock is no longer held, so nothing was written.
    LockLost,
    /// The nodes do not have the changes that a watch needs. Read the keys again.
    HistoryGone,
    /// The token is missing or unknown, or does not permit the request.
    Denied,
    /// A key, value, TTL or batch is invalid or too large.
    InvalidInput,
    /// The endpoints, the CA file or the token file cannot be used, or do not fit the nodes.
    Configuration,
    /// Anything else, such as a full disk; see [`Error::code`]. Match this with `_`, because a later
    /// release may give some of these errors their own kind.
    Other,
}

impl Error {
    /// The class of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the write may have been applied, or may still be applied later. If so, a second call
    /// could apply it twice. Always `false` for a read.
    #[must_use]
    pub fn may_have_happened(&self) -> bool {
        self.doubt != Doubt::None
    }

    /// The error code of the HTTP API, such as `disk_full`, if a node has sent one.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match &self.cause {
            Cause::Refused { code, .. } if !code.is_empty() => Some(code),
            _ => None,
        }
    }

    /// The key whose condition did not hold.
    #[must_use]
    pub fn conflicting_key(&self) -> Option<&str> {
        match &self.cause {
            Cause::Refused { key, .. } => key.as_deref(),
            _ => None,
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn into_parts(self) -> (Cause, Doubt) {
        (self.cause, self.doubt)
    }

    pub(crate) fn new(cause: Cause) -> Self {
        let kind = match &cause {
            Cause::NoAnswer(_) | Cause::TooSlow => ErrorKind::Unavailable,
            Cause::Refused { status, code, .. } => match status {
                400 | 413 | 414 | 431 => ErrorKind::InvalidInput,
                401 | 403 => ErrorKind::Denied,
                409 => ErrorKind::Conflict,
                410 if code == UNCONFIRMED => ErrorKind::Unavailable,
                410 => ErrorKind::HistoryGone,
                421 => ErrorKind::Configuration,
                408 | 429 | 502..=504 => ErrorKind::Unavailable,
                _ => ErrorKind::Other,
            },
            Cause::Protocol { .. }
            | Cause::Tls { .. }
            | Cause::Trust(_)
            | Cause::Clusters(_)
            | Cause::Unreadable { .. } => ErrorKind::Configuration,
            Cause::InvalidAnswer { .. } | Cause::Local(_) => ErrorKind::Other,
        };
        let doubt = Doubt::None;
        Self { kind, cause, doubt }
    }

    pub(crate) fn local(kind: ErrorKind, reason: impl Into<String>) -> Self {
        Self::new(Cause::Local(reason.into())).with_kind(kind)
    }

    pub(crate) fn invalid_response(endpoint: &str, source: serde_json::Error) -> Self {
        let cause = Cause::InvalidAnswer {
            endpoint: endpoint.to_owned(),
            source: Arc::new(source),
        };
        Self::new(cause).with_doubt(Doubt::ThisAttempt)
    }

    pub(crate) fn no_thread(name: &str) -> Self {
        let reason = format!(
            "cannot start a thread ({name}): this user, service or machine has reached its thread \
             limit; raise `ulimit -u`, or TasksMax= of the service, or end other processes of this user"
        );
        Self::local(ErrorKind::Other, reason)
    }

    pub(crate) fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn with_doubt(self, doubt: Doubt) -> Self {
        Self { doubt, ..self }
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self.cause {
            Cause::Refused { status, .. } => Some(status),
            _ => None,
        }
    }

    /// Whether the cluster may have forgotten the earlier attempts of a write, and so did not apply it.
    pub(crate) fn is_forgotten(&self) -> bool {
        self.status() == Some(410) && self.code() == Some(UNCONFIRMED)
    }

    pub(crate) fn is_no_response(&self) -> bool {
        matches!(self.cause, Cause::NoAnswer(_))
    }

    /// Whether a retry may succeed, on another node or later: the node cannot be asked, there is no
    /// leader, or a node starts or stops.
    #[doc(hidden)]
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self.cause,
            Cause::Refused {
                status: 502..=504,
                ..
            } | Cause::NoAnswer(_)
                | Cause::Protocol { .. }
                | Cause::Tls { .. }
                | Cause::Trust(_)
        )
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == ErrorKind::LockLost {
            f.write_str("the lock is no longer held: ")?;
        }
        write!(f, "{}", self.cause)?;
        if self.may_have_happened() {
            f.write_str("; an attempt to write was not confirmed, and may still take effect")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.cause {
            Cause::NoAnswer(silences) => Some(&*silences.first()?.source),
            Cause::Tls { source, .. } => Some(source),
            Cause::Trust(source) => Some(&**source),
            Cause::InvalidAnswer { source, .. } => Some(&**source),
            Cause::Unreadable { source, .. } => Some(&**source),
            Cause::Refused { .. }
            | Cause::Protocol { .. }
            | Cause::Clusters(_)
            | Cause::TooSlow
            | Cause::Local(_) => None,
        }
    }
}
