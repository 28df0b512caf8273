//! Why a request to another node failed, and how that is reported to openraft.

use std::error::Error as _;
use std::sync::Arc;

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use serde::Serialize;
use tonic::Status;

use super::handshake::HandshakeError;
use crate::raft::types::Types;
use aspen_base::protocol::peer::{MigrationProgress, encode};

/// Why a request to a peer failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// The message could not be encoded, which is a bug in this node. Nothing was sent.
    #[error("this node cannot encode a message for node {id}: {what}")]
    NotEncoded { id: u64, what: String },
    /// There is no connection: nothing was sent.
    #[error("node {id} at {address} cannot be reached")]
    Unreached {
        id: u64,
        address: String,
        source: Arc<HandshakeError>,
    },
    /// The peer has not processed the request: the connection closed first, or the peer refused the
    /// stream. The peer may be stopping, or may reject this node's session or certificate by now.
    #[error("the connection to node {id} closed before the request was processed")]
    Closing { id: u64 },
    /// The peer may have processed the request.
    #[error("node {id} did not answer in time")]
    Timeout { id: u64 },
    /// The request ended with an error, from the network or from either node. The peer may have
    /// processed it.
    #[error("the request to node {id} was interrupted")]
    Interrupted { id: u64, source: Box<Status> },
    /// The peer has lost entries that it had acknowledged. Nothing more is sent to it.
    #[error("node {id} has lost log entries that it had acknowledged")]
    LostEntries { id: u64 },
    /// The peer may have processed the request.
    #[error("node {id} sent an invalid answer: {what}")]
    InvalidResponse { id: u64, what: String },
}

impl PeerError {
    /// Whether the peer certainly did not process the request.
    pub(crate) fn had_no_effect(&self) -> bool {
        matches!(
            self,
            Self::NotEncoded { .. } | Self::Unreached { .. } | Self::Closing { .. }
        )
    }

    /// The progress of the peer's migration, if that is why there is no connection.
    pub(crate) fn migration(&self) -> Option<MigrationProgress> {
        match self {
            Self::Unreached { source, .. } => match **source {
                HandshakeError::Migrating(progress) => Some(progress),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Encodes a message for node `id`.
pub(crate) fn encode_for(id: u64, message: &impl Serialize) -> Result<Bytes, PeerError> {
    encode(message).map(Bytes::from).map_err(|error| {
        // Use the text of the error's source. The error's own text speaks of corrupt data, which is
        // misleading for a message that cannot be encoded.
        let what = error.source().unwrap_or(&error).to_string();
        PeerError::NotEncoded { id, what }
    })
}

/// Converts the error for openraft. `Unreachable` makes openraft back off before it retries;
/// `Network` does not. An interrupted request or a closing connection is `Network`, because the
/// next attempt may succeed.
pub(crate) fn rpc_error(error: PeerError) -> RPCError<Types> {
    match error {
        PeerError::NotEncoded { .. }
        | PeerError::Unreached { .. }
        | PeerError::Timeout { .. }
        | PeerError::LostEntries { .. }
        | PeerError::InvalidResponse { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        PeerError::Interrupted { .. } | PeerError::Closing { .. } => {
            RPCError::Network(NetworkError::new(&error))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    struct Unencodable;

    impl Serialize for Unencodable {
        fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("for the test"))
        }
    }

    /// Regression: the error said that the peer had sent an invalid response.
    #[test]
    fn a_message_that_cannot_be_encoded_is_not_blamed_on_the_peer() {
        let error = encode_for(2, &Unencodable).unwrap_err();
        let expected = "this node cannot encode a message for node 2: for the test";
        assert_eq!(error.to_string(), expected);
        assert!(error.had_no_effect());
    }

    /// Regression: the error said that the peer is stopping, but running peers close connections,
    /// too.
    #[test]
    fn a_closed_connection_is_not_reported_as_a_stopping_peer() {
        let error = PeerError::Closing { id: 2 };
        let expected = "the connection to node 2 closed before the request was processed";
        assert_eq!(error.to_string(), expected);
    }
}
