//! A member with corrupt data forwards its reads of keys to an intact member. A member that is checking its
//! rows after a wrong page checksum also forwards the reads that would have to wait for that check.
//!
//! The answering member confirms the read as it does for its own clients, so the result is as fresh as the
//! client has asked. The answering member never forwards the read again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::members::other_members;
use crate::raft::context::Context;
use crate::raft::network::grpc;
use crate::raft::requests::Consistency;
use crate::raft::router::Router;
use crate::raft::snapshot::incoming::{internal_error, next_message};
use crate::raft::timing::{CONNECT_TIME, LEADER_WAIT_LIMIT, REQUEST_TIME};
use crate::store::{PairPage, Query, QueryResult, Range, StorageError, without_row_check};
use aspen_base::os::blocking_pool::{READS, ROW_CHECKS, SCANS};
use aspen_base::protocol::peer::{decode, encode};

/// After this time without a response, the next member is asked too, because the first may be down.
const HEDGE_AFTER: Duration = Duration::from_millis(100);

/// What to read. The wire format identifies a variant by its position, so do not reorder the variants of
/// this enum or of [`ConsistencyMessage`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum ReadTarget {
    Key(String),
    Page(#[serde(with = "RangeMessage")] Range),
}

impl ReadTarget {
    fn query(&self) -> Query<'_> {
        match self {
            Self::Key(key) => Query::Keys(std::slice::from_ref(key)),
            Self::Page(range) => Query::Page(range),
        }
    }

    /// Reads this node's own copy, and waits for the check of all rows. Call this after
    /// [`without_row_check`] has returned `None`. The read waits in a lane of its own, so it blocks no
    /// other reads. A check that has begun continues if the caller stops waiting, and reports any
    /// corruption that it finds.
    pub(crate) async fn read_after_row_check(
        self,
        context: &Context,
    ) -> Result<QueryResult, StorageError> {
        let machine = Arc::clone(&context.state_machine);
        let corruption = Arc::clone(&context.shared.corruption);
        let reading = ROW_CHECKS.run(move || {
            let read = machine.read(self.query());
            read.inspect_err(|error| _ = corruption.note(error))
        });
        reading.await.unwrap_or(Err(StorageError::Closed))
    }
}

/// The wire format of a [`Range`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Range")]
struct RangeMessage {
    prefix: String,
    after: Option<String>,
    limit: usize,
    max_bytes: usize,
}

/// The wire format of a [`Consistency`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Consistency")]
enum ConsistencyMessage {
    Linearizable,
    Lease,
    Bounded(Duration),
    Stale,
}

#[derive(Serialize, Deserialize)]
struct ForwardedRead {
    wanted: ReadTarget,
    #[serde(with = "ConsistencyMessage")]
    consistency: Consistency,
}

/// The wire format of a [`QueryResult`].
#[derive(Serialize, Deserialize)]
struct ForwardedResponse {
    index: u64,
    values: Vec<Option<String>>,
    pairs: Vec<(String, String)>,
    more: bool,
    ttls: Vec<Option<u32>>,
}

/// Asks the other members for `wanted`, and returns the first result; `None` if no member returns one.
pub(crate) async fn forward(
    context: &Context,
    wanted: ReadTarget,
    consistency: Consistency,
) -> Option<QueryResult> {
    let request = Bytes::from(
        encode(&ForwardedRead {
            wanted,
            consistency,
        })
        .ok()?,
    );
    let mut unasked = other_members(context)?;
    // Voters are asked first, because a learner may be far behind.
    unasked.sort_by_key(|member| member.is_voter);
    let mut pending = FuturesUnordered::new();
    let response: ForwardedResponse = loop {
        if let Some(member) = unasked.pop() {
            let request = request.clone();
            pending.push(async move {
                let link = context
                    .peers
                    .link(member.id, &member.address, CONNECT_TIME)
                    .await?;
                link.unary(grpc::READ, request, REQUEST_TIME).await
            });
        }
        match timeout(HEDGE_AFTER, pending.next()).await {
            Ok(Some(Ok(response))) => break response,
            Ok(None) => return None,
            Ok(Some(Err(_))) | Err(_) => {}
        }
    };
    Some(QueryResult {
        index: response.index,
        values: response.values,
        page: PairPage {
            pairs: response.pairs,
            more: response.more,
        },
        ttls: response.ttls,
    })
}

/// Answers a read that another member has forwarded to this node.
pub(in crate::raft) async fn respond(
    router: &Router,
    mut messages: Streaming<Bytes>,
) -> Result<Bytes, Status> {
    let request: ForwardedRead = decode(&next_message(&mut messages).await?)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let corruption = &router.context.shared.corruption;
    corruption.ensure_intact().map_err(internal_error)?;
    if let Some(confirmation) = router.confirmation(request.consistency) {
        let confirmed = router.confirm(confirmation, LEADER_WAIT_LIMIT).await;
        confirmed.map_err(internal_error)?;
    }
    let machine = Arc::clone(&router.context.state_machine);
    let target = request.wanted.clone();
    let lane = match target {
        ReadTarget::Key(_) => &READS,
        ReadTarget::Page(_) => &SCANS,
    };
    let reading = lane.run(move || without_row_check(|| machine.read(target.query())));
    let read = match reading.await.map_err(internal_error)?.transpose() {
        Some(read) => read,
        None => request.wanted.read_after_row_check(&router.context).await,
    };
    let found = read.map_err(|error| {
        corruption.note(&error);
        internal_error(error)
    })?;
    // Check again: since the first check, corruption may have made this member skip an entry.
    corruption.ensure_intact().map_err(internal_error)?;
    let response = ForwardedResponse {
        index: found.index,
        values: found.values,
        pairs: found.page.pairs,
        more: found.page.more,
        ttls: found.ttls,
    };
    Ok(encode(&response).map_err(internal_error)?.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_bytes_of_the_messages_never_change() {
        let request = |wanted, consistency| {
            encode(&ForwardedRead {
                wanted,
                consistency,
            })
            .unwrap()
        };
        assert_eq!(
            request(ReadTarget::Key("k".into()), Consistency::Stale),
            b"\0\0\0\0\x01\0\0\0\0\0\0\0k\x03\0\0\0"
        );
        let range = Range {
            prefix: "p".into(),
            after: None,
            limit: 2,
            max_bytes: 3,
        };
        assert_eq!(
            request(ReadTarget::Page(range), Consistency::Lease),
            b"\x01\0\0\0\x01\0\0\0\0\0\0\0p\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0"
        );
        let response = ForwardedResponse {
            index: 7,
            values: vec![None],
            pairs: Vec::new(),
            more: true,
            ttls: vec![Some(9)],
        };
        assert_eq!(
            encode(&response).unwrap(),
            b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0\x01\x09\0\0\0"
        );
    }
}
