//! Routes requests to the leader, whether that is this node or another.
//!
//! A client may send any request to any node. The [`Router`] carries the request out if this node
//! leads, and otherwise forwards it to the leader. While there is no leader, the request waits for one,
//! for as long as the caller allows. Reads are answered from the local state machine; the leader only
//! says which entry has to be applied first.
//!
//! - `write_batcher`: groups writes, and hands them to `raft::admission` or forwards them.
//! - `requester`: drops a write whose client may have given up.
//! - `forgotten`: refuses an idempotent write if the record of an earlier attempt may be gone.
//! - `feature_level`: raises the cluster's feature level when a write first needs it.
//! - `read_batcher`: groups reads of single keys.
//! - `read_index`: finds the entry that has to be applied before a read.
//! - `lock_turn`: asks the leader whose turn it is to take a lock.
//! - `forward_command`: has the leader carry out the commands of operators.
//!
//! A write is retried only if it certainly had no effect, or if it is idempotent.
//!
//! The leader confirms reads (`read_index`) in one of two ways:
//!
//! - *Majority* (ReadIndex): a majority has answered the leader since the read began. This relies
//!   on no clock.
//! - *Lease*: a majority has answered the leader within the last third of the election timeout.
//!   After its response, each of these voters elects no other leader for more than twice that time,
//!   even if it restarts (`vote_lease`). This relies on two things: no monotonic clock runs twice
//!   as fast as another, and no machine resumes from a suspend with its clock behind. A leader
//!   serves no lease reads during a leadership transfer.
//!
//! If a cluster has only one member, reads need no confirmation. No other node answers writes, and
//! this node applies each write before it answers. So a read does not have to wait for a write that
//! is blocked by a lock or a full disk.
//!
//! A read with bounded staleness needs no leader if the local data is recent enough. A *round* is
//! one request for a read index that a majority confirms. Once the node has applied that index, it
//! remembers when the round *began*: it has applied every entry that was committed before that
//! time. The age of the local data is measured from that time, with this node's monotonic clock
//! only.

pub(crate) mod feature_level;
mod forgotten;
mod forward_command;
pub(crate) mod lock_turn;
pub(crate) mod read_batcher;
mod read_index;
pub(crate) mod requester;
mod write_batcher;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::linearizable_read::Linearizer;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use self::requester::Requester;
use self::write_batcher::PendingWrite;
use super::context::Context;
use super::liveness::leadership_transfer::is_established_leader;
use super::liveness::observe;
use super::network::PeerError;
use super::types::from_log_id;
use super::{AppliedWrite, Consistency, RequestError};
use crate::raft::timing::{CONNECT_TIME, LEADER_WAIT_LIMIT, REQUEST_TIME};
use aspen_base::model::entry::Request;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::protocol::peer::{Call, PeerResponse};
use aspen_base::protocol::report::Report;
use aspen_base::protocol::write_result::WriteResult;

/// How long to wait before checking the leader again, if nothing has changed.
const PAUSE: Duration = Duration::from_millis(20);

/// A readiness probe waits for this node to apply the read index, unless a sync of the log takes at
/// least this long. With faster syncs, the probe has enough time to wait for two of them.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// How many rounds for listings and watches may run at a time. Each round may call every voter, and a
/// thousand rounds at once would delay the heartbeats.
const MAX_SHARED_ROUNDS: usize = 16;

/// How a read is confirmed; see the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmation {
    /// By a response of a majority since the read began.
    Majority,
    /// By the lease that earlier responses gave.
    Lease,
}

/// Sends requests to the leader; a cheap handle.
#[derive(Clone)]
pub(crate) struct Router {
    pub(super) context: Context,
    /// The writes that wait for `write_batcher`. The channel needs no limit of its own, because the
    /// API limits the number of concurrent requests.
    queue: mpsc::UnboundedSender<PendingWrite>,
    /// Counts the batches of writes that other nodes have forwarded and that are not answered yet:
    /// each batch holds one receiver. No value is ever sent.
    forwarded_writes: Arc<watch::Sender<()>>,
    /// Held during a membership change.
    membership_change: Arc<tokio::sync::Mutex<()>>,
    /// The start time of the last round that a majority confirmed and whose index is applied here.
    last_confirmed_round: Arc<Mutex<Option<Instant>>>,
    /// One permit for each round of [`Self::confirm_shared`] that may run at a time.
    shared_rounds: Arc<Semaphore>,
    /// One permit for each client that may wait in the leader's queue of a lock.
    forwarded_waiters: Arc<Semaphore>,
    /// How long this node, as the leader, last waited for a majority to confirm a read.
    round_trip: Arc<Mutex<Duration>>,
}

/// The leader, if this node knows it and its address.
enum Route {
    Unknown,
    Me,
    Other { id: u64, address: String },
}

impl Router {
    pub(super) fn new(context: Context) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        let router = Self {
            context,
            queue,
            forwarded_writes: Arc::default(),
            membership_change: Arc::default(),
            last_confirmed_round: Arc::default(),
            shared_rounds: Arc::new(Semaphore::new(MAX_SHARED_ROUNDS)),
            forwarded_waiters: Arc::new(Semaphore::new(lock_turn::MAX_FORWARDED.into())),
            round_trip: Arc::default(),
        };
        // The batcher's task must end when the last `Router` of the callers is dropped. So
        // the batcher's own copy gets a dummy sender, which does not keep the queue open.
        let batcher = Self {
            queue: mpsc::unbounded_channel().0,
            ..router.clone()
        };
        tokio::spawn(batcher.run_batches(waiting));
        router
    }

    /// Writes on the leader. If there is no leader, waits up to `time_limit` for one. An
    /// unconfirmed write is tried again only if it is idempotent.
    pub(super) async fn write(
        &self,
        request: Request,
        mut requester: Requester,
        time_limit: Duration,
    ) -> Result<AppliedWrite, RequestError> {
        let began = Instant::now();
        let remaining = |limit: Duration| limit.saturating_sub(began.elapsed());
        let idempotent = matches!(request, Request::Idempotent(_));
        let traffic = self.context.peers.traffic();
        let bytes = request.bytes();
        // After an unconfirmed attempt, a later refusal does not prove that nothing was done.
        let mut unconfirmed = false;
        // If the client has sent no `after` (see `forgotten`), this node's own retries still need one.
        // The index of its last entry serves as that.
        let has_own_after = idempotent && requester.after.is_none();
        if has_own_after {
            requester.after = Some(self.last_log_index());
        }
        loop {
            if requester.is_stale() {
                return Err(if unconfirmed {
                    RequestError::Unconfirmed
                } else {
                    RequestError::Stale
                });
            }
            let result = match self.write_refusal() {
                // Refuse without queuing: earlier writes in the queue may be waiting for the disk.
                Some(result) => result,
                // Do not queue the write while there is no leader. Each attempt clones the request,
                // which would keep the event loop busy during the election.
                None if matches!(self.route(), Route::Unknown) => WriteResult::NotLeader,
                None => {
                    let (result, reply) = oneshot::channel();
                    let write = PendingWrite {
                        request: request.clone(),
                        requester,
                        result,
                    };
                    match self.queue.send(write) {
                        Ok(()) => {
                            match traffic.timeout(remaining(REQUEST_TIME), bytes, reply).await {
                                Some(Ok(result)) => result,
                                Some(Err(_)) | None => WriteResult::Unconfirmed,
                            }
                        }
                        Err(_) if unconfirmed => return Err(RequestError::Unconfirmed),
                        Err(_) => return Err(RequestError::Stopping),
                    }
                }
            };
            unconfirmed |= result == WriteResult::Unconfirmed;
            let time_left = match result {
                WriteResult::Written { index, outcome } => return AppliedWrite::of(index, outcome),
                WriteResult::Forgotten if unconfirmed => return Err(RequestError::Unconfirmed),
                // The `after` that this node chose is too old, because its log is far behind. No
                // attempt has had an effect yet, so try again without an `after`.
                WriteResult::Forgotten if has_own_after && requester.after.take().is_some() => {
                    continue;
                }
                WriteResult::Forgotten => return Err(RequestError::Forgotten),
                WriteResult::DiskFull(reason) if !unconfirmed => {
                    return Err(RequestError::DiskFull(reason));
                }
                WriteResult::Locked(reason) if !unconfirmed => {
                    return Err(RequestError::Locked(reason));
                }
                WriteResult::Stalled(reason) if !unconfirmed => {
                    return Err(RequestError::Stalled(reason));
                }
                WriteResult::Corrupt(reason) if !unconfirmed => {
                    return Err(RequestError::CorruptLeader(reason));
                }
                WriteResult::NotLeader if !unconfirmed => match remaining(time_limit) {
                    _ if self.inactive_reason().is_some() => return Err(self.no_leader_error()),
                    Duration::ZERO => return Err(self.no_leader_error()),
                    time_left => time_left,
                },
                WriteResult::Unconfirmed
                | WriteResult::NotLeader
                | WriteResult::DiskFull(_)
                | WriteResult::Locked(_)
                | WriteResult::Corrupt(_)
                | WriteResult::Stalled(_) => match remaining(REQUEST_TIME) {
                    Duration::ZERO => return Err(RequestError::Unconfirmed),
                    _ if !idempotent => return Err(RequestError::Unconfirmed),
                    time_left => time_left,
                },
            };
            match self.wait_for_leader_change(time_left).await {
                Err(_) if unconfirmed => return Err(RequestError::Unconfirmed),
                changed => changed?,
            }
        }
    }

    /// How a read that begins now has to be confirmed; `None` if the local state machine is
    /// recent enough.
    pub(super) fn confirmation(&self, consistency: Consistency) -> Option<Confirmation> {
        let age = || self.last_confirmed_round.lock().map(|at| at.elapsed());
        let cluster = &self.context.peers.local().cluster;
        match consistency {
            // A superseded node must not answer even a stale read. It is fenced and gets no
            // confirmation, so asking for one makes the read fail with the reason.
            Consistency::Stale | Consistency::Bounded(_) if cluster.is_superseded() => {
                Some(Confirmation::Majority)
            }
            Consistency::Stale => None,
            _ if self.is_up_to_date_sole_member() => None,
            Consistency::Linearizable => Some(Confirmation::Majority),
            Consistency::Lease => Some(Confirmation::Lease),
            Consistency::Bounded(max_age) if age().is_some_and(|age| age <= max_age) => None,
            Consistency::Bounded(_) => Some(Confirmation::Majority),
        }
    }

    /// Whether this node is the only member, leads, and has applied the entry that made it the only
    /// member. Then it has applied every write that a former member may have answered.
    fn is_up_to_date_sole_member(&self) -> bool {
        let metrics = self.context.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        members.nodes().all(|(id, _)| *id == metrics.id)
            && metrics.last_applied >= *members.log_id()
            && is_established_leader(&metrics)
            && self.context.peers.local().cluster.fenced().is_none()
    }

    /// Records that a majority confirmed the round that began at `began`, and its index is applied
    /// here.
    fn record_confirmed_round(&self, began: Instant) {
        let mut last = self.last_confirmed_round.lock();
        // An earlier round may finish after a later one, so keep the latest start time.
        *last = (*last).max(Some(began));
    }

    /// Waits until this node has applied every entry that was committed when the call began. If
    /// there is no leader, waits up to `time_limit` for one.
    pub(super) async fn confirm(
        &self,
        confirmation: Confirmation,
        time_limit: Duration,
    ) -> Result<(), RequestError> {
        let began = Instant::now();
        let remaining = |limit: Duration| limit.saturating_sub(began.elapsed());
        loop {
            let round_began = Instant::now();
            match self
                .ask_for_read_index(confirmation, remaining(REQUEST_TIME))
                .await?
            {
                Some(upto) => {
                    self.wait_until_applied(upto, remaining(REQUEST_TIME))
                        .await?;
                    // A lease read does not count as a round: it relies on the clocks of other
                    // nodes, and reads with bounded staleness must rely only on the local clock.
                    if confirmation == Confirmation::Majority {
                        self.record_confirmed_round(round_began);
                    }
                    return Ok(());
                }
                None if remaining(time_limit).is_zero() || self.inactive_reason().is_some() => {
                    return Err(self.no_leader_error());
                }
                None => self.wait_for_leader_change(remaining(time_limit)).await?,
            }
        }
    }

    async fn ask_for_read_index(
        &self,
        confirmation: Confirmation,
        time_limit: Duration,
    ) -> Result<Option<LogId>, RequestError> {
        // Boxed, or the futures of the callers would nest deeper than the compiler allows.
        let confirming = Box::pin(async {
            match self.route() {
                Route::Unknown => Ok(None),
                Route::Me => self.read_index(confirmation).await,
                Route::Other { id, address } => {
                    self.request_read_index(id, &address, confirmation).await
                }
            }
        });
        let confirmed = timeout(time_limit, confirming).await;
        confirmed.unwrap_or(Err(RequestError::Timeout))
    }

    /// Checks that the leader serves, and returns its read index. Does not wait for a leader to be
    /// elected, and fails if the leader reports an outage.
    pub(super) async fn ask_for_service(&self) -> Result<LogId, RequestError> {
        let upto = self
            .ask_for_read_index(Confirmation::Majority, REQUEST_TIME)
            .await?;
        let upto = upto.ok_or_else(|| self.no_leader_error())?;
        match self.leaders_report().await.and_then(|report| report.outage) {
            Some(outage) => Err(RequestError::Stalled(outage)),
            None => Ok(upto),
        }
    }

    /// Confirms a read for a readiness probe. Unlike [`Self::confirm`], it also succeeds if this node knows
    /// the read index to be committed and only waits for a slow sync of its own log.
    pub(super) async fn confirm_ready(&self) -> Result<(), RequestError> {
        let upto = self.ask_for_service().await?;
        let only_sync_is_missing = async {
            while self.context.shared.waits.lock().log.longest() < SLOW_SYNC
                || !self.has_committed(upto)
            {
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            applied = self.wait_until_applied(upto, REQUEST_TIME) => applied,
            () = only_sync_is_missing => Ok(()),
        }
    }

    fn has_committed(&self, entry: LogId) -> bool {
        let metrics = self.context.raft.metrics();
        metrics.borrow_watched().local_committed >= Some(from_log_id(entry))
    }

    pub(super) async fn leaders_report(&self) -> Option<Report> {
        match self.route() {
            Route::Unknown => None,
            Route::Me => Some(observe::own_report(&self.context)),
            Route::Other { id, .. } => Box::pin(observe::ask(&self.context, id, false)).await,
        }
    }

    /// Like [`Self::confirm`], for the client requests that `read_batcher` does not group. At most
    /// [`MAX_SHARED_ROUNDS`] of them run a round at a time. A request that had to wait for a slot needs
    /// no round of its own if a round that began after its arrival has been confirmed meanwhile.
    pub(super) async fn confirm_shared(
        &self,
        confirmation: Confirmation,
    ) -> Result<(), RequestError> {
        if let Ok(_slot) = self.shared_rounds.try_acquire() {
            return self.confirm(confirmation, LEADER_WAIT_LIMIT).await;
        }
        let began = Instant::now();
        let slot = timeout(REQUEST_TIME, self.shared_rounds.acquire()).await;
        let _slot = slot.map_err(|_| RequestError::Timeout)?;
        if *self.last_confirmed_round.lock() > Some(began) {
            return Ok(());
        }
        // Ask a majority even for a lease read, because only such a round also confirms the other
        // waiting requests.
        let time_left = LEADER_WAIT_LIMIT.saturating_sub(began.elapsed());
        self.confirm(Confirmation::Majority, time_left).await
    }

    /// Returns once this node no longer leads and the local disk hangs. Writes that this node
    /// accepted may still be committed, but this node will not learn of that soon.
    async fn until_deposed_and_stalled(&self) {
        self.until_deposed(self.context.id).await;
        self.context.shared.until_hung().await;
    }

    /// Returns once no forwarded writes are under way here.
    pub(super) async fn until_forwarded_writes_end(&self) {
        self.forwarded_writes.closed().await;
    }

    /// Why this node, as the leader, refuses writes now; `None` if it accepts them or does not
    /// lead.
    fn write_refusal(&self) -> Option<WriteResult> {
        let leads = {
            let metrics = self.context.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.current_leader == Some(metrics.id)
        };
        leads.then(|| self.context.gate.refusal()).flatten()
    }

    /// Why no write may enter this node's log now; `None` if it leads and accepts writes.
    pub(super) fn refusal_of_all_writes(&self) -> Option<WriteResult> {
        let not_leader = || (!matches!(self.route(), Route::Me)).then_some(WriteResult::NotLeader);
        self.write_refusal().or_else(not_leader)
    }

    fn route(&self) -> Route {
        let metrics = self.context.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            // A fenced node routes nothing. If it is the only member, openraft still reports it as the
            // leader.
            _ if self.context.peers.local().cluster.fenced().is_some() => Route::Unknown,
            None => Route::Unknown,
            Some(id) if id == metrics.id => Route::Me,
            Some(id) => {
                let node = metrics.membership_config.get_node(&id);
                let stored = node.map_or("", |node| &node.addr);
                match self.context.peers.address(id, stored) {
                    // A joining node hears of a leader before it has the members' addresses.
                    unknown if unknown.is_empty() => Route::Unknown,
                    address => Route::Other { id, address },
                }
            }
        }
    }

    /// Why this node is not an active member; `None` for an active member. Only an active member
    /// has a reason to wait for a leader.
    pub(crate) fn inactive_reason(&self) -> Option<String> {
        let local = self.context.peers.local();
        if let Some(reason) = local.cluster.fenced() {
            return Some(format!("this node takes no part in the cluster: {reason}"));
        }
        let (has_membership, is_listed) = {
            let metrics = self.context.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let stored = &metrics.membership_config;
            let is_listed = stored.get_node(&metrics.id).is_some();
            (stored.log_id().is_some(), is_listed)
        };
        let reason = match (has_membership, is_listed && !local.cluster.is_removed()) {
            // This node has no membership yet, but it does not wait to be added: it belongs to a
            // cluster already, and the leader will send it the first entry.
            (false, _) if !local.cluster.joins() => return None,
            (false, _) => "this node waits to be added to a cluster with `aspenctl members add`",
            (true, false) => "this node was removed from the cluster; ask a member of it",
            (true, true) => return None,
        };
        Some(reason.to_owned())
    }

    /// The error for a request that found no leader: none is reachable, or this node is no member.
    fn no_leader_error(&self) -> RequestError {
        self.inactive_reason()
            .map_or(RequestError::NoLeader, RequestError::NoMember)
    }

    /// Returns once node `id` does not lead any more, as far as this node knows, or once openraft
    /// has stopped.
    pub(super) async fn until_deposed(&self, id: u64) {
        let mut metrics = self.context.raft.server_metrics();
        while metrics.borrow_watched().current_leader == Some(id) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Sends a call to node `id`, the leader. Returns `None` if the call certainly had no effect,
    /// so that the next leader can be asked. After an error, the call may have taken effect.
    ///
    /// `call` builds the message once there is a connection. If it returns `None`, nothing is sent.
    async fn forward(
        &self,
        id: u64,
        address: &str,
        call: impl FnOnce() -> Option<Call>,
        time_limit: Duration,
    ) -> Result<Option<PeerResponse>, PeerError> {
        let link = tokio::select! {
            biased;
            link = self.context.peers.link(id, address, CONNECT_TIME) => link,
            () = self.until_deposed(id) => return Ok(None),
        };
        let answered = match link {
            Ok(link) => match call() {
                Some(call) => link.call(&call, time_limit).await,
                None => return Ok(None),
            },
            Err(error) => Err(error),
        };
        match answered {
            Ok(PeerResponse::NoMember(at)) => {
                self.context.peers.local().cluster.record_removal(at);
                Ok(None)
            }
            Err(error) if error.had_no_effect() => Ok(None),
            answered => answered.map(Some),
        }
    }

    /// Waits until the known leader may have changed, or for a short time.
    async fn wait_for_leader_change(&self, time_limit: Duration) -> Result<(), RequestError> {
        let mut metrics = self.context.raft.server_metrics();
        // Changes from before this call do not count.
        let _ = metrics.changed().now_or_never();
        // Wait only briefly. The node that refused the request may have been wrong about the
        // leader, and then this node's metrics never change.
        match timeout(PAUSE.min(time_limit), metrics.changed()).await {
            Ok(Err(_)) => Err(RequestError::Stopping),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Waits until this node has applied `upto`. Fails before `time_limit` if a lock or a hanging
    /// disk blocks applying for long.
    async fn wait_until_applied(
        &self,
        upto: LogId,
        time_limit: Duration,
    ) -> Result<(), RequestError> {
        // The resume entry changes no data, and the start has applied every entry before it
        // (`start::only_voter`).
        if self.context.shared.run.resume_index() == Some(upto.index) {
            return Ok(());
        }
        let wait = Linearizer::new(upto.node_id, from_log_id(upto), None, None);
        tokio::select! {
            biased;
            ready = wait.try_await_ready(&self.context.raft, Some(time_limit)) => match ready {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(RequestError::Timeout),
                Err(_) => Err(RequestError::Stopping),
            },
            reason = self.context.gate.long_blocked() => Err(reason),
        }
    }
}
