//! How consensus reaches the other nodes: openraft's view of [`network`](crate::raft::network).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use openraft::OptionalSend;
use openraft::alias::VoteOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::BasicNode;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::{Instant, sleep};

use super::heartbeat_link::HeartbeatLink;
use super::message_checks::adoptable_vote;
use super::{Link, PeerError, Peers, append, rpc_error};
use crate::raft::disk::vote_durability::Votes;
use crate::raft::error::report_storage_failure;
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::snapshot::send::send;
use crate::raft::storage::state_machine::{RaftSnapshot, SnapshotData};
use crate::raft::timing::{APPEND_TIME, MIN_CONNECT_TIME, VOTE_TIME};
use crate::raft::types::{Types, from_log_id, from_vote, to_log_id, to_vote};
use crate::store::StorageError;
use aspen_base::protocol::peer::{Call, Candidacy, PeerResponse, Transferred};
use aspen_base::telemetry::events;
use aspen_base::telemetry::storage_failure::Operation;

/// The pause after this node had no disk space to make a snapshot. Without the pause, openraft would
/// ask for the next snapshot at once.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(10);

/// After how many heartbeat intervals an unanswered heartbeat is given up. openraft sends no other
/// heartbeat to that follower until then. A follower whose disk hangs before its vote is durable does
/// not respond, so without this limit it would get no more heartbeats, and take its leader for dead.
const HEARTBEAT_INTERVALS: u32 = 4;

/// Creates openraft's clients for peers.
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) snapshot_files: Arc<SnapshotFiles>,
    pub(crate) votes: Votes,
}

/// One of openraft's clients for a peer.
pub(crate) struct Peer {
    id: u64,
    address: String,
    peers: Peers,
    snapshot_files: Arc<SnapshotFiles>,
    votes: Votes,
    /// Set in the client that sends heartbeats.
    heartbeat_link: Option<HeartbeatLink>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        Peer {
            id: target,
            address: node.addr.clone(),
            peers: self.peers.clone(),
            snapshot_files: Arc::clone(&self.snapshot_files),
            votes: self.votes.clone(),
            heartbeat_link: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        let mut client = self.new_client(target, node).await;
        client.heartbeat_link = Some(HeartbeatLink::default());
        client
    }
}

impl Peer {
    async fn link(&self, option: &RPCOption) -> Result<Link, RPCError<Types>> {
        let time_limit = option.soft_ttl().max(MIN_CONNECT_TIME);
        let link = self.peers.link(self.id, &self.address, time_limit).await;
        link.map_err(rpc_error)
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        option: &RPCOption,
        kind: impl FnOnce(Candidacy) -> Call,
        time_limit: Duration,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let candidacy = Candidacy {
            vote: to_vote(&request.vote),
            last_log_id: request.last_log_id.as_ref().map(to_log_id),
            transfer: request.leadership_transfer_from.is_some(),
        };
        let link = self.link(option).await?;
        let response = link.call(&kind(candidacy), time_limit).await;
        match response.map_err(rpc_error)? {
            PeerResponse::Voted {
                vote,
                granted,
                last_log_id,
            } => Ok(VoteResponse::new(
                from_vote(vote),
                last_log_id.map(from_log_id),
                granted,
            )),
            PeerResponse::NoMember(membership_index) => {
                self.peers.local().cluster.record_removal(membership_index);
                Err(RPCError::Network(NetworkError::from_string(
                    "this node is not a member",
                )))
            }
            other => Err(self.unexpected_response(&other)),
        }
    }

    /// Reports why no snapshot could be made for this peer.
    async fn snapshot_failed(&self, error: StorageError) -> StreamingError<Types> {
        if !error.is_full() {
            let data_dir = self.snapshot_files.data_dir();
            let error = report_storage_failure(Operation::Snapshot, data_dir, error);
            return StreamingError::Unreachable(Unreachable::new(&error));
        }
        let id = self.id;
        let refusals = &self.peers.local().refusals;
        if let Some(reason) = refusals.line_for(&format!("snapshot for {id}"), &error.to_string()) {
            tracing::warn!(
                target: "aspen::raft::snapshot",
                MESSAGE_ID = events::SNAPSHOT_FAILED,
                ASPEN_MEMBER = id,
                "Node {id} stays behind until this node has room for its snapshot: {reason}"
            );
        }
        sleep(NO_ROOM_PAUSE).await;
        StreamingError::Unreachable(Unreachable::new(&error))
    }

    fn unexpected_response(&self, response: &PeerResponse) -> RPCError<Types> {
        rpc_error(PeerError::InvalidResponse {
            id: self.id,
            what: format!("{response:?}"),
        })
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotData;

    /// Sends one append, as a stream with a single request. openraft itself calls `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let input = stream::iter([request]);
        let mut responses = RaftNetworkV2::stream_append(self, input, option).await?;
        match responses.next().await {
            Some(response) => response,
            None => Err(RPCError::Network(NetworkError::from_string("no answer"))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<append::Results<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        async move {
            // Connect only when there is something to send.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            // Open the shared connection even for a heartbeat, which has its own connection. Reads
            // query the voters over the shared connection, and only if it is open already.
            let mut link = self.link(&option).await?;
            let mut time_limit = APPEND_TIME;
            if let Some(separate) = &mut self.heartbeat_link {
                time_limit = HEARTBEAT_INTERVALS * option.hard_ttl();
                link = separate
                    .get(&self.peers, self.id, &self.address)
                    .unwrap_or(link);
            }
            let input = stream::iter([first]).chain(input);
            Ok(append::stream(self.peers.clone(), link, input, time_limit))
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, &option, Call::Vote, VOTE_TIME)
            .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let round_trip = option.soft_ttl();
        if self.votes.is_in_flight(round_trip) {
            let error = NetworkError::from_string("the last election is not decided yet");
            return Err(RPCError::Network(error));
        }
        self.request_vote(request, &option, Call::PreVote, round_trip)
            .await
    }

    /// Ignores `_snapshot`, and sends a new copy of the state machine. That copy is at least as
    /// recent as the snapshot that openraft asks to send.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        _snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let transfer = async {
            // Connect first: otherwise a copy would be made again and again for an unreachable
            // member.
            self.link(&option).await.map_err(StreamingError::from)?;
            let (sending, began) = (self.snapshot_files.count_as_sending(), Instant::now());
            let copy = self.snapshot_files.make().await;
            let copy = match copy {
                Ok(copy) => copy,
                Err(error) => return Err(self.snapshot_failed(error).await),
            };
            let vote = to_vote(&vote);
            let sent = send(&self.peers, self.id, &self.address, vote, copy).await;
            let peer_vote = sent.map_err(|error| StreamingError::from(rpc_error(error)))?;
            // The member now needs the entries that were written during the transfer.
            // `log_compaction` keeps more entries while `sending` exists. So keep `sending` after
            // the transfer, for the same time that the transfer took.
            tokio::spawn(async move {
                sleep(began.elapsed()).await;
                drop(sending);
            });
            let vote = from_vote(adoptable_vote(peer_vote, vote));
            Ok(SnapshotResponse::new(vote))
        };
        tokio::select! {
            sent = transfer => sent,
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let call = Call::Transfer {
            from: to_vote(request.from_leader()),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().map(to_log_id),
        };
        // The successor answers only when it has this leader's last entry, and waits for that entry
        // for up to `hard_ttl`. So this call uses `hard_ttl`, not the shorter `soft_ttl`.
        let link = self.link(&option).await?;
        let response = link.call(&call, option.hard_ttl()).await;
        Ok(match response.map_err(rpc_error)? {
            PeerResponse::Transferred(Transferred::Accepted) => Ok(()),
            PeerResponse::Transferred(Transferred::VoteChanged(vote)) => {
                Err(TransferLeaderError::VoteChanged {
                    expected: *request.from_leader(),
                    actual: from_vote(vote),
                })
            }
            PeerResponse::Transferred(Transferred::Behind(last)) => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: last.map(from_log_id),
                })
            }
            other => return Err(self.unexpected_response(&other)),
        })
    }
}
