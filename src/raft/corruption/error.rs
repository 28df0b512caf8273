//! The error of a request that is refused because a node knows that its data is corrupt.
//!
//! [`RequestError`] is public and a leader's `WriteResult` is on the wire, so neither can get a
//! variant. There, corruption is `NoMember` or `Stalled` with [`CORRUPT`] in its text, which is what
//! earlier releases send and expect. Only [`Corruption::parse`] reads that text.

use crate::format::wire::api::corruption::CORRUPT;
use crate::raft::RequestError;

/// Whose data is corrupt, with the message for the client. Nothing was done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Corruption {
    /// This node does not serve its own copy.
    #[error("{0}")]
    Node(String),
    /// The leader takes no such write until it is repaired.
    #[error("nothing was done: {0}")]
    Leader(String),
}

impl Corruption {
    /// The corruption that a leader or a public method has reported as `error`, if any.
    pub(crate) fn parse(error: &RequestError) -> Option<Self> {
        match error {
            RequestError::NoMember(reason) if reason.contains(CORRUPT) => {
                Some(Self::Node(reason.clone()))
            }
            RequestError::Stalled(reason) if reason.contains(CORRUPT) => {
                Some(Self::Leader(reason.clone()))
            }
            _ => None,
        }
    }

    /// Not a `From`, so that no `?` loses the type by accident.
    pub(crate) fn into_public(self) -> RequestError {
        match self {
            Self::Node(reason) => RequestError::NoMember(reason),
            Self::Leader(reason) => RequestError::Stalled(reason),
        }
    }
}

/// Why a node does not serve a request: corruption, or the public error `E`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError<E = RequestError> {
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    #[error(transparent)]
    Other(E),
}

impl<E: From<RequestError>> ServeError<E> {
    pub(crate) fn into_public(self) -> E {
        match self {
            Self::Corrupt(corruption) => corruption.into_public().into(),
            Self::Other(error) => error,
        }
    }
}

impl<E: From<RequestError>> From<RequestError> for ServeError<E> {
    fn from(error: RequestError) -> Self {
        Self::Other(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::Request;
    use crate::format::wire::write_result::WriteResult;
    use crate::raft::corruption::state::CorruptionState;

    const RELEASED: &str = "on node 2, the state machine is damaged (a flipped bit). ";

    #[test]
    fn corruption_keeps_its_kind_and_its_message_in_the_public_error() {
        for corruption in [Corruption::Node, Corruption::Leader].map(|new| new(RELEASED.into())) {
            let public = corruption.clone().into_public();
            assert_eq!(public.to_string(), corruption.to_string());
            assert_eq!(Corruption::parse(&public), Some(corruption));
        }
    }

    #[test]
    fn a_corrupt_leader_refuses_in_the_words_that_earlier_releases_match() {
        let state = CorruptionState::default();
        state.found("a flipped bit".to_owned());
        let conditional = Request::CompareAndSet {
            key: "key".to_owned(),
            expect: None,
            value: "value".to_owned(),
        };
        let refusal = state.decidable(2, &[conditional]);
        assert!(
            matches!(&refusal, Err(WriteResult::Stalled(reason)) if reason.starts_with(RELEASED)),
            "{refusal:?}"
        );
    }
}
