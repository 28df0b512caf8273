//! Connections to other nodes. All requests to a node share one connection, except snapshots and
//! heartbeats. A broken connection is reopened.
//!
//! Concurrent callers wait for the same connection attempt. The attempt continues even if no caller
//! waits any more: connecting may take longer than a heartbeat may wait.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use super::LocalNode;
use super::grpc::{self, FLOW_WINDOW_BYTES, Http2};
use super::handshake::{self, HandshakeError, HandshakeResult};
use super::keep_alive::{self, PING_INTERVAL, PING_TIMEOUT, Receipts};
use super::peer_error::{PeerError, encode_for};
use super::reachability::{Reachability, peer_name};
use super::traffic::Traffic;
use super::transport::tcp::Connection;
use super::transport::tls::PeerCertificates;
use crate::raft::timing::CONNECT_TIME;
use aspen_base::model::entry::Vote;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::protocol::peer::{Call, PeerResponse, Process, Purpose, decode};
use aspen_base::telemetry::{Chain, events};

const TARGET: &str = "aspen::raft::network::peer_connections";

/// The maximum number of pending vote queries ([`Call::LastVote`]) to a peer. Many more would block
/// appends to it.
const MAX_VOTE_QUERIES: usize = 64;

/// How long requests in flight may continue after their peer is no longer accepted.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// A connection to a peer; a cheap handle.
#[derive(Clone)]
pub(crate) struct Link {
    id: u64,
    http: Http2,
    protocol: u32,
    /// One permit for each pending vote query.
    vote_queries: Arc<Semaphore>,
    traffic: Traffic,
    /// Keeps the stream of receipts (`keep_alive`) open until the last clone of this link is dropped.
    _in_use: watch::Receiver<()>,
}

impl Link {
    /// Sends a request, and returns its response.
    pub(crate) async fn call(
        &self,
        call: &Call,
        limit: Duration,
    ) -> Result<PeerResponse, PeerError> {
        let message = encode_for(self.id, call)?;
        let response: PeerResponse = self.unary(grpc::CALL, message, limit).await?;
        Ok(response.received_in(self.protocol))
    }

    /// Sends one message, and decodes its response.
    pub(crate) async fn unary<T: serde::de::DeserializeOwned>(
        &self,
        path: &'static str,
        message: Bytes,
        time_limit: Duration,
    ) -> Result<T, PeerError> {
        let bytes = message.len();
        // Boxed, or the futures of the callers would nest deeper than the compiler allows.
        let request = Box::pin(self.http.unary(path, message));
        let response = self.traffic.timeout(time_limit, bytes, request);
        let response = response.await.ok_or_else(|| self.timeout())?;
        let response = response.map_err(|status| self.lost(status))?;
        decode(&response).map_err(|error| self.invalid_response(&error))
    }

    /// Sends a stream of messages, and returns the stream of responses. `time_limit` applies only
    /// until the peer accepts the stream.
    pub(crate) async fn stream<S>(
        &self,
        path: &'static str,
        messages: S,
        time_limit: Duration,
    ) -> Result<Streaming<Bytes>, PeerError>
    where
        S: futures_util::Stream<Item = Bytes> + Send + 'static,
    {
        let responses = timeout(time_limit, self.http.stream(path, messages)).await;
        let responses = responses.map_err(|_| self.timeout())?;
        responses.map_err(|status| self.lost(status))
    }

    /// A permit for a vote query, if one is free.
    pub(crate) fn vote_query_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.vote_queries).try_acquire_owned().ok()
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.http.0.is_closed()
    }

    /// The version of the peer protocol that both ends speak. Messages that are new in a version
    /// are sent only to peers that speak it: see `docs/reference/compatibility.md`.
    pub(crate) fn protocol(&self) -> u32 {
        self.protocol
    }

    pub(crate) fn timeout(&self) -> PeerError {
        PeerError::Timeout { id: self.id }
    }

    /// The error for a request that failed with `status`. It says whether the peer may have
    /// processed the request.
    pub(crate) fn lost(&self, status: Status) -> PeerError {
        if grpc::was_not_processed(&status) {
            return PeerError::Closing { id: self.id };
        }
        let (id, source) = (self.id, Box::new(status));
        PeerError::Interrupted { id, source }
    }

    pub(crate) fn invalid_response(&self, what: &dyn std::fmt::Display) -> PeerError {
        PeerError::InvalidResponse {
            id: self.id,
            what: what.to_string(),
        }
    }
}

/// This node's connections to the other nodes; a cheap handle.
#[derive(Clone)]
pub(crate) struct Peers(Arc<PeerConnections>);

struct PeerConnections {
    local: Arc<LocalNode>,
    configured_addresses: BTreeMap<u64, String>,
    slots: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Slot>>>>,
    reachability: Reachability,
    traffic: Traffic,
    /// The followers whose loss of acknowledged entries has been reported.
    lost_entries: Mutex<BTreeSet<u64>>,
    /// The last entry that each follower has acknowledged, and this node's vote at that time.
    acknowledged: Mutex<BTreeMap<u64, (Vote, LogId)>>,
    replication_stall: Mutex<Option<String>>,
}

/// The shared connection to one peer. It is locked during a connection attempt.
#[derive(Default)]
struct Slot {
    open: Option<OpenConnection>,
    /// When the last failed attempt ended, and its error. Callers that were waiting for that attempt
    /// get this error, and do not try again.
    failed: Option<(Instant, PeerError)>,
}

#[derive(Clone)]
pub(super) struct OpenConnection {
    address: String,
    link: Link,
    /// Set when the peer is no longer accepted, so that no further request is sent on this connection.
    closed: Arc<AtomicBool>,
}

/// A connection after its handshake.
struct Established {
    stream: Box<dyn Connection>,
    certificates: Option<PeerCertificates>,
    receipts: Receipts,
    agreed: HandshakeResult,
}

impl Peers {
    /// `addresses` override the addresses that are stored in the membership.
    pub(crate) fn new(local: Arc<LocalNode>, addresses: BTreeMap<u64, String>) -> Self {
        Self(Arc::new(PeerConnections {
            local,
            configured_addresses: addresses,
            slots: Mutex::default(),
            reachability: Reachability::default(),
            traffic: Traffic::default(),
            lost_entries: Mutex::default(),
            acknowledged: Mutex::default(),
            replication_stall: Mutex::default(),
        }))
    }

    pub(crate) fn local(&self) -> &Arc<LocalNode> {
        &self.0.local
    }

    pub(crate) fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// Why this node's entries cannot reach a quorum, if `liveness::replication_stall` has found that.
    pub(crate) fn replication_stall(&self) -> Option<String> {
        self.0.replication_stall.lock().clone()
    }

    /// Sets the reason that [`Self::replication_stall`] returns. Returns the previous reason.
    pub(crate) fn replace_replication_stall(&self, reason: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.0.replication_stall.lock(), reason)
    }

    /// The error of the last connection attempt, for each member that is unreachable. Former
    /// members and former addresses are left out: no later attempt would clear their errors.
    pub(crate) fn failures(&self) -> Vec<String> {
        let ids = self.local().cluster.member_ids().into_iter();
        ids.map(|id| peer_name(id, &self.address(id, "")))
            .filter_map(|peer| self.0.reachability.failure(&peer))
            .collect()
    }

    /// The connection to node `id`; connects if there is none. For `fallback_address`, see
    /// [`Self::address`].
    pub(crate) async fn link(
        &self,
        id: u64,
        fallback_address: &str,
        time_limit: Duration,
    ) -> Result<Link, PeerError> {
        let asked = Instant::now();
        if let Some(reason) = self.0.local.cluster.fenced() {
            return Err(self.unreached(id, fallback_address, HandshakeError::Rejected(reason)));
        }
        let address = self.address(id, fallback_address);
        let slot = Arc::clone(self.0.slots.lock().entry(id).or_default());
        if let Ok(slot) = slot.try_lock()
            && let Some(link) = slot.usable(&address)
        {
            return Ok(link);
        }
        let peers = self.clone();
        let connecting = tokio::spawn(async move {
            let mut slot = slot.lock().await;
            if let Some(link) = slot.usable(&address) {
                return Ok(link);
            }
            if let Some((at, error)) = &slot.failed
                && *at >= asked
            {
                return Err(error.clone());
            }
            let connected = peers.connect(id, &address).await;
            slot.open = connected.as_ref().ok().cloned();
            if let Err(error) = &connected {
                slot.failed = Some((Instant::now(), error.clone()));
            }
            connected.map(|open| open.link)
        });
        match timeout(time_limit, connecting).await {
            Ok(Ok(connected)) => connected,
            Ok(Err(_)) => Err(self.unreached(id, fallback_address, stopping().into())),
            Err(_) => Err(self.unreached(id, fallback_address, timed_out().into())),
        }
    }

    /// Connects if necessary, and sends a request. `time_limit` applies to each of the two steps.
    pub(crate) async fn call(
        &self,
        id: u64,
        fallback_address: &str,
        call: &Call,
        time_limit: Duration,
    ) -> Result<PeerResponse, PeerError> {
        let link = self.link(id, fallback_address, time_limit).await?;
        link.call(call, time_limit).await
    }

    /// The connection to node `id`, if a usable one is open. Never connects and never waits.
    pub(crate) fn existing_link(&self, id: u64) -> Option<Link> {
        let slot = self.0.slots.lock().get(&id).cloned()?;
        let slot = slot.try_lock().ok()?;
        slot.usable(&self.address(id, ""))
    }

    /// Records that node `id` has acknowledged the log up to `upto`. `vote` is this leader's vote.
    pub(super) fn record_acknowledged(&self, id: u64, vote: Vote, upto: LogId) {
        let mut acknowledged = self.0.acknowledged.lock();
        let earlier = acknowledged.get(&id).filter(|(of, _)| *of == vote);
        // A later append may end before the entry that the node has already acknowledged.
        let highest = earlier.map_or(upto, |(_, earlier)| upto.max(*earlier));
        acknowledged.insert(id, (vote, highest));
    }

    /// Handles the response of node `id` that it lacks the entry `at`. `vote` is this leader's vote.
    /// If the node had acknowledged that entry under the same vote, it has lost data. Then this
    /// node stops all communication with it, and returns an error.
    pub(super) fn check_conflict(&self, id: u64, vote: Vote, at: LogId) -> Result<(), PeerError> {
        let acknowledged = self.0.acknowledged.lock().get(&id).copied();
        let Some((_, upto)) =
            acknowledged.filter(|(of, upto)| *of == vote && at.index <= upto.index)
        else {
            return Ok(());
        };
        if !self.0.lost_entries.lock().insert(id) {
            return Err(PeerError::LostEntries { id });
        }
        tracing::error!(
            target: TARGET, MESSAGE_ID = events::MEMBER_FORGOT,
            ASPEN_MEMBER = id,
            "Node {id} lacks entry {}, although it has acknowledged all entries up to {}: its \
             data directory was restored from an older copy, or its disk has lost synced data. \
             Nothing more is sent to it. {}",
            at.index,
            upto.index,
            next_step(&NodeState::LostMember)
        );
        let local = Arc::clone(self.local());
        // `mark_data_lost` also closes the connections to and from that node.
        tokio::spawn(async move {
            if let Err(reason) = local.known.mark_data_lost(id).await {
                tracing::debug!(target: TARGET, "Cannot record that node {id} has lost entries: {reason}");
            }
        });
        Err(PeerError::LostEntries { id })
    }

    /// A separate connection for a snapshot. On the shared connection, a snapshot would delay all
    /// other requests.
    pub(crate) async fn dedicated_link(
        &self,
        id: u64,
        fallback_address: &str,
    ) -> Result<Link, PeerError> {
        let address = self.address(id, fallback_address);
        Ok(self.connect(id, &address).await?.link)
    }

    /// Opens a separate connection for `probe`. A failure to connect is not logged.
    pub(crate) async fn new_link(&self, id: u64) -> Option<Link> {
        let address = self.address(id, "");
        Some(self.dial(id, &address).await.ok()?.link)
    }

    /// Records the incarnation of member `id`, and learns its session. Connects only if one of them
    /// is unknown, or if recording fails. The member then learns this node's identity, too.
    pub(crate) async fn exchange_identities(&self, id: u64, fallback_address: &str) {
        // Errors are ignored: the caller repeats this until the member's process is known.
        if !self.local().known.record_incarnation_if_known(id).await {
            let _ = self.connect(id, &self.address(id, fallback_address)).await;
        } else if self.local().known.session(id).is_none() {
            let _ = timeout(CONNECT_TIME, self.handshake_only(id, Purpose::Requests)).await;
        }
    }

    /// Does the handshake with node `id`, and closes the connection. Returns the process that
    /// answers.
    pub(crate) async fn handshake_only(
        &self,
        id: u64,
        purpose: Purpose,
    ) -> Result<Process, HandshakeError> {
        let established = self
            .connect_and_handshake(id, &self.address(id, ""), purpose)
            .await?;
        Ok(established.agreed.process)
    }

    /// Asks which process of node `id` listens at `address`. Neither node records anything.
    pub(crate) async fn identify_at(
        &self,
        id: u64,
        address: &str,
    ) -> Result<HandshakeResult, HandshakeError> {
        let asked = self.connect_and_handshake(id, address, Purpose::Identify);
        let asked = timeout(CONNECT_TIME, asked).await;
        Ok(asked.map_err(|_| timed_out())??.agreed)
    }

    async fn connect_and_handshake(
        &self,
        id: u64,
        address: &str,
        purpose: Purpose,
    ) -> Result<Established, HandshakeError> {
        let local = self.local();
        let connecting = async {
            let stream = handshake::connect(local, address).await?;
            let (stream, receipts) = keep_alive::monitor(stream);
            let (mut stream, certificates) = local.connector.connect_tls(stream, id).await?;
            let agreed = handshake::initiate(&mut stream, local, id, purpose).await?;
            Ok(Established {
                stream,
                certificates,
                receipts,
                agreed,
            })
        };
        connecting
            .await
            .map_err(|error: HandshakeError| error.explained(local))
    }

    /// The addresses in `cluster.initial_members`.
    pub(crate) fn configured_addresses(&self) -> &BTreeMap<u64, String> {
        &self.0.configured_addresses
    }

    /// The address of node `id`: from the configuration, else from the current membership, else
    /// `fallback_address`, which may be empty.
    pub(crate) fn address(&self, id: u64, fallback_address: &str) -> String {
        if let Some(given) = self.0.configured_addresses.get(&id) {
            return given.clone();
        }
        match self.0.local.cluster.address_of(id) {
            address if address.is_empty() => fallback_address.to_owned(),
            address => address,
        }
    }

    fn unreached(&self, id: u64, fallback_address: &str, source: HandshakeError) -> PeerError {
        PeerError::Unreached {
            id,
            address: self.address(id, fallback_address),
            source: Arc::new(source),
        }
    }

    /// Calls [`Self::dial`], notes whether the peer was reached, and logs changes.
    async fn connect(&self, id: u64, address: &str) -> Result<OpenConnection, PeerError> {
        let dialed = self.dial(id, address).await;
        let peer = peer_name(id, address);
        match dialed {
            Ok(open) => {
                if self.0.reachability.reached(&peer) {
                    tracing::info!(
                        target: TARGET, MESSAGE_ID = events::PEER_CONNECTED,
                        ASPEN_MEMBER = id,
                        ASPEN_PEER_ADDRESS = address,
                        "Node {peer} is connected"
                    );
                }
                Ok(open)
            }
            Err(source) => {
                let error = PeerError::Unreached {
                    id,
                    address: address.to_owned(),
                    source: Arc::new(source),
                };
                let text = Chain(&error).to_string();
                if self.0.reachability.failed(&peer, &text) {
                    tracing::warn!(
                        target: TARGET, MESSAGE_ID = events::PEER_UNREACHABLE,
                        ASPEN_MEMBER = id,
                        ASPEN_PEER_ADDRESS = address,
                        "{text}; retrying"
                    );
                }
                Err(error)
            }
        }
    }

    /// Calls [`Self::open`] with a timeout.
    pub(super) async fn dial(
        &self,
        id: u64,
        address: &str,
    ) -> Result<OpenConnection, HandshakeError> {
        let opened = timeout(CONNECT_TIME, Box::pin(self.open(id, address))).await;
        opened.map_err(|_| timed_out())?
    }

    /// Opens a connection for requests: TCP, TLS, the handshake, then HTTP/2.
    async fn open(&self, id: u64, address: &str) -> Result<OpenConnection, HandshakeError> {
        let Established {
            stream,
            certificates,
            receipts,
            agreed,
        } = self
            .connect_and_handshake(id, address, Purpose::Requests)
            .await?;
        let (cut, is_cut) = watch::channel(false);
        let mut http = hyper::client::conn::http2::Builder::new(ConnectionTasks(is_cut));
        http.timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            // h2 counts late responses to cancelled requests as errors, and would close the connection.
            .max_local_error_reset_streams(None)
            .initial_stream_window_size(FLOW_WINDOW_BYTES)
            .initial_connection_window_size(FLOW_WINDOW_BYTES);
        let connected = http
            .handshake(TokioIo::new(self.traffic().observe(stream)))
            .await;
        let (sender, connection) = connected.map_err(io::Error::other)?;
        let closed = Arc::new(AtomicBool::new(false));
        let session = agreed.process.session;
        let until_rejected = self.local().until_rejected(id, session, certificates);
        let closed_flag = Arc::clone(&closed);
        // The connection ends when it breaks, or when the last sender is dropped.
        tokio::spawn(async move {
            let mut connection = pin!(connection);
            tokio::select! {
                _ = &mut connection => {}
                () = until_rejected => {
                    closed_flag.store(true, Ordering::Relaxed);
                    let _ = timeout(DRAIN_TIME, connection).await;
                    cut.send_replace(true);
                }
            }
        });
        let http = Http2(sender);
        let (users, in_use) = watch::channel(());
        tokio::spawn(receipts.exchange(http.clone(), self.traffic().clone(), users));
        Ok(OpenConnection {
            address: address.to_owned(),
            link: Link {
                id,
                http,
                protocol: agreed.protocol,
                vote_queries: Arc::new(Semaphore::new(MAX_VOTE_QUERIES)),
                traffic: self.traffic().clone(),
                _in_use: in_use,
            },
            closed,
        })
    }
}

/// Runs hyper's tasks for one connection. Cancels them when the flag turns true: the peer is no
/// longer accepted, and the requests in flight have ended or used up `DRAIN_TIME`.
#[derive(Clone)]
struct ConnectionTasks(watch::Receiver<bool>);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        let mut cut = self.0.clone();
        tokio::spawn(async move {
            let is_cut = async {
                if cut.wait_for(|cut| *cut).await.is_err() {
                    // The connection has ended normally; remaining tasks may continue.
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                _ = task => {}
                () = is_cut => {}
            }
        });
    }
}

impl Slot {
    fn usable(&self, wanted: &str) -> Option<Link> {
        self.open.as_ref()?.link_to(wanted)
    }
}

impl OpenConnection {
    /// `None` if the connection has closed, or leads to another address.
    pub(super) fn link_to(&self, address: &str) -> Option<Link> {
        let is_closed = self.closed.load(Ordering::Relaxed) || self.link.is_closed();
        (self.address == address && !is_closed).then(|| self.link.clone())
    }
}

fn stopping() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "this node is stopping")
}

fn timed_out() -> io::Error {
    io::ErrorKind::TimedOut.into()
}
