//! Handles requests from other nodes.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use http::{Request, Response};
use hyper::body::Incoming;
use openraft::alias::VoteOf;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::server::StreamingService;
use tonic::{Status, Streaming};

use crate::raft::corruption::actions::forwarded_read;
use crate::raft::corruption::periodic_comparison::ComparisonState;
use crate::raft::disk::usage::DiskUsageReader;
use crate::raft::disk::vote_durability::Votes;
use crate::raft::liveness::observe;
use crate::raft::liveness::vote_lease::VoteLease;
use crate::raft::membership::compare_settings::SettingsComparison;
use crate::raft::network::grpc::{
    APPEND, BytesCodec, CALL, COPY, MAX_MESSAGE_BYTES, READ, RECEIPTS, REPORT, SETTINGS, SNAPSHOT,
    TOKENS, TURN,
};
use crate::raft::network::keep_alive::Receipts;
use crate::raft::network::message_checks::implausible;
use crate::raft::network::{LocalNode, Peers, append};
use crate::raft::router::{Confirmation, Router};
use crate::raft::snapshot::fetch;
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::snapshot::receive::{self, Receiver};
use crate::raft::storage::state_machine::Raft;
use crate::raft::timing::PRE_VOTE_TIME;
use crate::raft::types::{Types, from_log_id, from_vote, to_log_id, to_vote};
use crate::raft::{RequestError, core_state};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::model::{entry, limits};
use aspen_base::os::pauses::Moment;
use aspen_base::protocol::peer::{
    Call, Candidacy, MemberCondition, PeerResponse, Transferred, decode, encode,
};
use aspen_base::telemetry::counters;

/// How long peers may take to learn that their connections are closing, and to close them.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// Answers requests from other nodes.
pub(crate) struct Service {
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    pub(crate) router: Router,
    pub(crate) receiver: Arc<Receiver>,
    pub(crate) snapshot_files: Arc<SnapshotFiles>,
    pub(crate) vote_lease: VoteLease,
    pub(crate) votes: Votes,
    pub(crate) comparison: ComparisonState,
    pub(crate) settings: SettingsComparison,
    pub(crate) disk_usage: DiskUsageReader,
    /// Turns true when the node stops. Each open connection holds a receiver, so that a stop can
    /// wait until all are closed.
    pub(crate) stopping: watch::Sender<bool>,
}

/// One stream of requests from node `from`.
struct Rpc {
    service: Arc<Service>,
    from: u64,
    /// The version of the peer protocol on this connection.
    protocol: u32,
    /// Turns true when this node begins to close the connection.
    closing: watch::Receiver<bool>,
    receipts: Receipts,
    path: String,
}

type MessageStream = BoxStream<'static, Result<Bytes, Status>>;
type StreamResponse = Result<tonic::Response<MessageStream>, Status>;

impl StreamingService<Bytes> for Rpc {
    type Response = Bytes;
    type ResponseStream = MessageStream;
    type Future = Pin<Box<dyn Future<Output = StreamResponse> + Send>>;

    fn call(&mut self, request: tonic::Request<Streaming<Bytes>>) -> Self::Future {
        let (service, from) = (Arc::clone(&self.service), self.from);
        let protocol = self.protocol;
        let mut closing = self.closing.clone();
        let receipts = self.receipts.clone();
        let path = std::mem::take(&mut self.path);
        Box::pin(async move {
            let messages = request.into_inner();
            if let Some(reason) = service.local().cluster.fenced() {
                return Err(Status::failed_precondition(reason));
            }
            let closing = async move { drop(closing.wait_for(|closing| *closing).await) };
            let responses = match path.as_str() {
                CALL => {
                    return Ok(tonic::Response::new(
                        service.call(from, protocol, messages).await?,
                    ));
                }
                SETTINGS => return Ok(tonic::Response::new(service.settings(messages).await?)),
                TOKENS => return Ok(tonic::Response::new(service.tokens(messages).await?)),
                REPORT => return Ok(tonic::Response::new(service.report(messages).await?)),
                TURN => return Ok(tonic::Response::new(service.turn(messages, closing).await?)),
                RECEIPTS => {
                    let receipts = receipts.respond(messages, service.peers.traffic().clone());
                    return Ok(tonic::Response::new(receipts.take_until(closing).boxed()));
                }
                APPEND => {
                    let gate = &service.router.context.gate;
                    append::receive(&service.raft, service.local(), gate, from, messages)
                }
                SNAPSHOT => receive::receive(&service.receiver, from, messages),
                COPY | READ if !service.local().cluster.is_member(from) => {
                    return Err(Status::failed_precondition("only a member gets a copy"));
                }
                READ => {
                    let response = forwarded_read::respond(&service.router, messages).await?;
                    return Ok(tonic::Response::new(
                        futures_util::stream::iter([Ok(response)]).boxed(),
                    ));
                }
                COPY => {
                    let context = &service.router.context;
                    let (machine, corruption) = (
                        Arc::clone(&context.state_machine),
                        &context.shared.corruption,
                    );
                    fetch::respond(machine, corruption, &service.snapshot_files, messages).await?
                }
                _ => return Err(Status::unimplemented("no such request")),
            };
            // An append or a snapshot may change this node's vote. Hold each response back until that
            // vote is durable.
            let votes = service.votes.clone();
            let responses = responses.then(move |response| {
                let votes = votes.clone();
                async move {
                    votes.wait_until_durable().await;
                    response
                }
            });
            // The stream must end with the connection, even if the other node keeps sending.
            let responses: MessageStream = responses.take_until(Box::pin(closing)).boxed();
            Ok(tonic::Response::new(responses))
        })
    }
}

impl Service {
    /// Tells the peers that their connections are closing, and answers the requests that are
    /// already on their way. Returns when all connections are closed, or after `CLOSE_TIME`.
    pub(crate) async fn close_connections(&self) {
        self.stopping.send_replace(true);
        // The timeout does no harm: a peer that is still connected sees its connection break.
        let _ = timeout(CLOSE_TIME, self.stopping.closed()).await;
    }

    /// Resolves when the node stops.
    pub(super) fn until_stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stopping = self.stopping.subscribe();
        async move { drop(stopping.wait_for(|stopping| *stopping).await) }
    }

    pub(super) fn local(&self) -> &Arc<LocalNode> {
        self.peers.local()
    }

    pub(super) async fn respond(
        self: Arc<Self>,
        from: u64,
        protocol: u32,
        closing: watch::Receiver<bool>,
        receipts: Receipts,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, !> {
        let path = request.uri().path().to_owned();
        let rpc = Rpc {
            service: self,
            from,
            protocol,
            closing,
            receipts,
            path,
        };
        let mut grpc = tonic::server::Grpc::new(BytesCodec)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Ok(grpc.streaming(rpc, request).await)
    }

    async fn call(
        &self,
        from: u64,
        protocol: u32,
        mut messages: Streaming<Bytes>,
    ) -> Result<MessageStream, Status> {
        let arrived = Moment::now();
        let message = messages.message().await?;
        let message = message.ok_or_else(|| Status::invalid_argument("no message"))?;
        let call = decode::<Call>(&message).map_err(|error| {
            let what = format!("a request that was refused: {error}");
            self.local().refusals.log_invalid_message(from, &what);
            Status::invalid_argument(error.to_string())
        })?;
        // Free the encoded message now. Otherwise a write of several megabytes would be in memory
        // twice until it is answered.
        drop(message);
        let response = self.execute(from, call, arrived).await?;
        single_response(&response.to_send_in(protocol))
    }

    /// Returns this node's settings. Non-members get a response too, because a new member is asked
    /// before it knows the membership.
    async fn settings(&self, mut messages: Streaming<Bytes>) -> Result<MessageStream, Status> {
        // Read the request first. A response that ended before the request had arrived would reset the
        // stream.
        messages.message().await?;
        let Some(settings) = self.settings.own_settings() else {
            return Err(Status::unimplemented("this node has no API"));
        };
        single_response(&settings)
    }

    async fn tokens(&self, mut messages: Streaming<Bytes>) -> Result<MessageStream, Status> {
        let key = messages.message().await?.unwrap_or_default();
        single_response(&self.settings.own_tokens(&key))
    }

    async fn report(&self, mut messages: Streaming<Bytes>) -> Result<MessageStream, Status> {
        let question = messages.message().await?.unwrap_or_default();
        let with_reach =
            decode(&question).map_err(|error| Status::invalid_argument(error.to_string()))?;
        single_response(&observe::respond(&self.router.context, with_reach).await)
    }

    async fn turn(
        &self,
        mut messages: Streaming<Bytes>,
        closing: impl Future<Output = ()>,
    ) -> Result<MessageStream, Status> {
        let request = messages.message().await?.unwrap_or_default();
        let request =
            decode(&request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        single_response(&tokio::select! {
            has_turn = self.router.wait_in_own_queue(&request) => has_turn,
            () = closing => false,
        })
    }

    /// Refuses the call if node `from` is not a member. The response has the log index of the
    /// membership that this node knows. There are two exceptions: a leadership transfer, and a vote
    /// request from a candidate whose log reaches that index. Such a candidate may have been added
    /// by a later entry that this node does not have yet. A node that knows no membership refuses
    /// nobody.
    fn refuse_non_member(&self, from: u64, call: &Call) -> Option<PeerResponse> {
        let membership_index = self.local().cluster.membership_index()?;
        let last_log_id = match call {
            Call::Vote(candidacy) | Call::PreVote(candidacy) => candidacy.last_log_id,
            Call::Transfer { .. } => return None,
            Call::Write(_)
            | Call::Unused3
            | Call::Unused4
            | Call::LeaseRead
            | Call::Command(_)
            | Call::Disk
            | Call::DigestsAt(_)
            | Call::Compared(_)
            | Call::Condition
            | Call::ReadIndex(_)
            | Call::LastVote => None,
        };
        let is_behind = last_log_id.is_none_or(|last| last.index < membership_index);
        (is_behind && !self.local().cluster.is_member(from))
            .then_some(PeerResponse::NoMember(membership_index))
    }

    async fn execute(
        &self,
        from: u64,
        call: Call,
        arrived: Moment,
    ) -> Result<PeerResponse, Status> {
        if let Some(response) = self.refuse_non_member(from, &call) {
            return Ok(response);
        }
        match call {
            Call::Vote(Candidacy {
                transfer: false, ..
            })
            | Call::PreVote(_)
                if self.vote_lease.holds() || self.local().leader_contact.ignores(from) =>
            {
                Ok(self.deny_vote())
            }
            Call::Vote(candidacy) => {
                let mut asked = self.vote_request(&candidacy, from)?;
                if candidacy.transfer {
                    asked.leadership_transfer_from = self.transferring_leader(&candidacy).await?;
                }
                let response = voted(&self.raft.vote(asked).await.map_err(stopped)?);
                self.votes.wait_until_durable().await;
                Ok(response)
            }
            Call::PreVote(candidacy) => {
                let asked = self.vote_request(&candidacy, from)?;
                let mut response = self.raft.pre_vote(asked).await.map_err(stopped)?;
                // Deny the pre-vote while an election may still be decided. Check that after openraft
                // has answered, because the request may have waited behind a vote request.
                let round_trip = PRE_VOTE_TIME.of(self.router.context.election_timeout);
                if self.votes.is_in_flight(round_trip) {
                    response.vote_granted = false;
                }
                Ok(voted(&response))
            }
            Call::Transfer {
                from: leader,
                to,
                last_log_id,
            } => {
                if leader.node_id != from || !leader.committed {
                    return Err(self.refused(
                        from,
                        "a leadership transfer, but is not the leader that it names",
                    ));
                }
                if let Some(what) = implausible(&self.raft, &leader, last_log_id) {
                    return Err(self.refused(from, what));
                }
                let last = last_log_id.map(from_log_id);
                let request = TransferLeaderRequest::new(from_vote(leader), to, last);
                let handled = self.raft.handle_transfer_leader(request).await;
                Ok(PeerResponse::Transferred(
                    match handled.map_err(stopped)? {
                        Ok(()) => Transferred::Accepted,
                        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                            Transferred::VoteChanged(to_vote(&actual))
                        }
                        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                            Transferred::Behind(actual.as_ref().map(to_log_id))
                        }
                    },
                ))
            }
            Call::Unused3 | Call::Unused4 => {
                Err(self.refused(from, "a request that no node sends"))
            }
            Call::Write(writes) => self.write(from, writes, arrived).await,
            Call::LeaseRead => read_index(self.router.read_index(Confirmation::Lease).await),
            Call::ReadIndex(vote) => read_index(self.router.read_index_for(from, vote).await),
            Call::LastVote => Ok(PeerResponse::LastVote(self.router.last_vote())),
            Call::Disk => Ok(observe::disk_state(&self.router.context)),
            Call::DigestsAt(index) => {
                Ok(PeerResponse::Digests(self.comparison.poll_digests(index)))
            }
            Call::Compared(result) => {
                self.comparison.record_result(result);
                Ok(PeerResponse::Noted)
            }
            Call::Condition => Ok(PeerResponse::Condition(self.condition().await)),
            Call::Command(command) => {
                Ok(PeerResponse::Commanded(self.router.execute(command).await))
            }
        }
    }

    async fn write(
        &self,
        from: u64,
        writes: Vec<(entry::Request, Option<u64>)>,
        arrived: Moment,
    ) -> Result<PeerResponse, Status> {
        // The forwarding node should have refused a write that exceeds the limits.
        let mut requests = writes.iter().map(|(request, _)| request);
        if let Some(reason) = requests.find_map(|request| limits::check_request(request).err()) {
            return Err(self.refused(from, &format!("a write that is refused: {reason}")));
        }
        let results = self.router.propose_for_others(writes, arrived).await;
        Ok(PeerResponse::Written(results))
    }

    /// This node's condition, as reported to other members.
    pub(crate) async fn condition(&self) -> MemberCondition {
        self.disk_usage.refresh().await;
        let applied = self.raft.metrics().borrow_watched().last_applied;
        MemberCondition {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            backend: self.disk_usage.backend().to_owned(),
            applied: applied.map(|id| id.index()),
            free_bytes: self.disk_usage.last().free.map(|free| free.free),
            last_backup: Some(counters::LAST_BACKUP.get()).filter(|at| *at > 0),
        }
    }

    /// Denies a vote. A voter that has just restarted answers this way while a lease from before the
    /// restart may still bind it (`liveness::vote_lease`). So does a voter that is replacing the candidate as
    /// its leader (`liveness::replace_leader`).
    fn deny_vote(&self) -> PeerResponse {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        PeerResponse::Voted {
            vote: to_vote(&vote),
            granted: false,
            last_log_id: None,
        }
    }

    /// Checks and converts a vote request. A candidate may ask for votes only for itself.
    fn vote_request(&self, candidacy: &Candidacy, from: u64) -> Result<VoteRequest<Types>, Status> {
        if candidacy.vote.node_id != from || candidacy.vote.committed {
            return Err(self.refused(from, "a vote request that is not its own"));
        }
        if let Some(what) = implausible(&self.raft, &candidacy.vote, candidacy.last_log_id) {
            return Err(self.refused(from, what));
        }
        let last = candidacy.last_log_id.map(from_log_id);
        Ok(VoteRequest::new(from_vote(candidacy.vote), last))
    }

    /// The vote of the leader that has asked the candidate to take over, if this node follows that
    /// leader. Only the lease of that leader is lifted for this election. The request does not name the
    /// leader, but a successor stands in the term right after its leader's.
    async fn transferring_leader(
        &self,
        candidacy: &Candidacy,
    ) -> Result<Option<VoteOf<Types>>, Status> {
        let own = core_state::read(&self.raft, |state| *state.vote_ref());
        let own = own.await.map_err(stopped)?;
        let is_term_before = own.leader_id.term.checked_add(1) == Some(candidacy.vote.term);
        Ok((own.committed && is_term_before).then_some(own))
    }

    /// Logs that node `from` sent the invalid message `what`, and returns the error for that node.
    fn refused(&self, from: u64, what: &str) -> Status {
        self.local().refusals.log_invalid_message(from, what);
        Status::invalid_argument(what)
    }
}

fn single_response(response: &impl Serialize) -> Result<MessageStream, Status> {
    let response = encode(response).map_err(|error| Status::internal(error.to_string()))?;
    Ok(futures_util::stream::iter([Ok(response.into())]).boxed())
}

fn voted(response: &VoteResponse<Types>) -> PeerResponse {
    PeerResponse::Voted {
        vote: to_vote(&response.vote),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(to_log_id),
    }
}

fn read_index(upto: Result<Option<LogId>, RequestError>) -> Result<PeerResponse, Status> {
    upto.map(PeerResponse::ReadIndex).map_err(stopped)
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
