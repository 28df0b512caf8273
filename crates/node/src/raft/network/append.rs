//! The stream of appends, from both ends.
//!
//! The leader's end sends appends without waiting for their responses, until [`WINDOW_BYTES`] are
//! unanswered. It does not wait for the peer to accept the stream, either. So a heartbeat, which
//! opens a stream of its own, takes only one round trip.
//!
//! openraft builds an append from whatever entries are waiting when the stream asks for the next
//! append. Under an even load, that is one append for each write. But openraft's follower reads only 64
//! appends ahead of its responses, so it would store only 64 entries for each sync, however many are
//! waiting. Therefore the leader's end paces the appends to a peer that answers slowly
//! ([`AppendSender::pause`]), and each append carries more entries instead.
//!
//! The leader's end runs in openraft's task, not in a task of its own. So once openraft drops the
//! stream, no further append is taken from the input, and the next attempt gets the remaining ones.
//!
//! The window limits what a member can receive in the time of one round trip and two syncs. Under a greater
//! load the member falls behind, and reports that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::errors::{Fatal, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};

use super::message_checks::{
    adoptable_vote, implausible, is_outdated, reverted_entry, rewritten_entry,
};
use super::peer_error::encode_for;
use super::{Link, LocalNode, PeerError, Peers, WINDOW_BYTES, grpc, rpc_error};
use crate::raft::disk::write_gate::WriteGate;
use crate::raft::storage::state_machine::Raft;
use crate::raft::types::{Types, from_entry, from_log_id, from_vote, to_entry, to_log_id, to_vote};
use crate::store::disk_reserve::SpaceRequest;
use aspen_base::model::entry::Vote;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::advice::{NodeState, next_step};
use aspen_base::protocol::peer::{Append, Appended, decode, encode};

pub(crate) type Results<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

/// How many appends may be unanswered before pacing begins. Further appends are spaced so that about
/// this many are sent in the time that a response takes. A response may take two syncs, and a backlog
/// must be able to clear, so this is well below the 64 appends that a follower reads ahead.
const UNPACED_APPENDS: u32 = 16;

/// The peer's responses.
enum AppendResponses {
    /// The peer has not accepted the stream yet; appends may already be in flight.
    Awaited(BoxFuture<'static, Result<Streaming<Bytes>, PeerError>>),
    Open(Box<Streaming<Bytes>>),
}

impl AppendResponses {
    /// The next response. Cancel-safe, but must not be called again after an error.
    async fn next(&mut self, link: &Link) -> Result<Option<Bytes>, PeerError> {
        loop {
            match self {
                Self::Awaited(opened) => *self = Self::Open(Box::new(opened.await?)),
                Self::Open(responses) => {
                    let response = responses.message().await;
                    return response.map_err(|status| link.lost(status));
                }
            }
        }
    }
}

/// An append that has not been answered.
struct Pending {
    vote: Vote,
    prev: Option<LogId>,
    /// The last entry of the append, or `prev` if it has no entries.
    last: Option<LogId>,
    bytes: usize,
    sent: Instant,
}

/// The leader's end.
struct AppendSender<S> {
    peers: Peers,
    link: Link,
    /// The appends to send, and the channel to the peer; `None` when there is no more to send.
    input: Option<(S, mpsc::Sender<Bytes>)>,
    responses: AppendResponses,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    /// The time of the last response, or the last time at which no append was pending.
    last_progress: Instant,
    /// How long a response may take while no data flows.
    time_limit: Duration,
}

/// Sends the appends of `input` to a peer. The results end after the first append that fails or is
/// refused.
pub(crate) fn stream<'s, S>(peers: Peers, link: Link, input: S, time_limit: Duration) -> Results<'s>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let (sender, mut receiver) = mpsc::channel(1);
    let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let stream_link = link.clone();
    let opened = async move { stream_link.stream(grpc::APPEND, messages, time_limit).await };
    let sending = AppendSender {
        responses: AppendResponses::Awaited(Box::pin(opened)),
        peers,
        link,
        input: Some((input, sender)),
        pending: VecDeque::new(),
        pending_bytes: 0,
        last_progress: Instant::now(),
        time_limit,
    };
    stream::unfold(Some(sending), |sending| async {
        let mut sending = sending?;
        let response = sending.next().await?;
        let continues = matches!(response, Ok(Ok(_)));
        Some((response.map_err(rpc_error), continues.then_some(sending)))
    })
    .boxed()
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> AppendSender<S> {
    /// Waits for the next response, and sends further appends while it waits. Returns `None` when all
    /// appends are answered and the peer has ended the stream.
    async fn next(&mut self) -> Option<Result<AppendResult<Types>, PeerError>> {
        loop {
            let deadline = self.deadline();
            let waiting = !self.pending.is_empty();
            let window_open = !waiting || self.pending_bytes < WINDOW_BYTES;
            let pause = self.pause();
            tokio::select! {
                biased;
                response = self.responses.next(&self.link) => return self.handle_response(response).transpose(),
                next = next_append(&mut self.input, pause), if window_open && self.input.is_some() => {
                    if let Err(error) = self.send(next).await {
                        return Some(Err(error));
                    }
                }
                () = sleep_until(deadline), if waiting => {
                    if self.deadline() <= Instant::now() {
                        return Some(Err(self.link.timeout()));
                    }
                }
            }
        }
    }

    /// When the next response is overdue, unless more data flows until then.
    fn deadline(&self) -> Instant {
        let bytes = self.pending.front().map_or(0, |oldest| oldest.bytes);
        self.peers
            .traffic()
            .deadline(self.last_progress, self.time_limit, bytes)
    }

    /// The time until which the next append waits, unless a response comes first. `None` if the append
    /// need not wait.
    ///
    /// A plain limit on the number of unanswered appends would send them in a burst, and then make
    /// entries wait for a whole round trip. Pacing delays an entry by only a small part of a round
    /// trip.
    fn pause(&self) -> Option<Instant> {
        let (oldest, newest) = (self.pending.front()?.sent, self.pending.back()?.sent);
        let is_paced = self.pending.len() >= UNPACED_APPENDS as usize;
        is_paced.then(|| newest + (newest - oldest) / UNPACED_APPENDS)
    }

    async fn send(
        &mut self,
        next: Option<(AppendEntriesRequest<Types>, mpsc::OwnedPermit<Bytes>)>,
    ) -> Result<(), PeerError> {
        let Some((request, permit)) = next else {
            self.input = None;
            return Ok(());
        };
        let mut append = Append {
            vote: to_vote(&request.vote),
            prev: request.prev_log_id.as_ref().map(to_log_id),
            committed: request.leader_commit.as_ref().map(to_log_id),
            entries: request.entries.into_iter().map(to_entry).collect(),
        };
        include_first_entry(self.peers.local(), &mut append).await;
        let message = encode_for(self.link.id(), &append)?;
        let last = append.entries.last().map(|entry| entry.log_id);
        let sent = Instant::now();
        if self.pending.is_empty() {
            self.last_progress = sent;
        }
        self.pending_bytes += message.len();
        self.pending.push_back(Pending {
            vote: append.vote,
            prev: append.prev,
            last: last.or(append.prev),
            bytes: message.len(),
            sent,
        });
        permit.send(message);
        Ok(())
    }

    fn handle_response(
        &mut self,
        response: Result<Option<Bytes>, PeerError>,
    ) -> Result<Option<AppendResult<Types>>, PeerError> {
        let Some(response) = response? else {
            if self.pending.is_empty() && self.input.is_none() {
                return Ok(None);
            }
            let status = Status::unavailable("the stream of appends ended");
            return Err(self.link.lost(status));
        };
        let response: Appended =
            decode(&response).map_err(|error| self.link.invalid_response(&error))?;
        let Some(pending) = self.pending.pop_front() else {
            return Err(self.link.invalid_response(&"no append is pending"));
        };
        self.pending_bytes -= pending.bytes;
        self.last_progress = Instant::now();
        let id = self.link.id();
        Ok(Some(match response {
            Appended::Upto(upto) if upto == pending.last => {
                if let Some(upto) = upto {
                    self.peers.record_acknowledged(id, pending.vote, upto);
                }
                Ok(upto.map(from_log_id))
            }
            Appended::Conflict(at) if Some(at) == pending.prev => {
                // openraft assumes that a follower never loses acknowledged entries, and would
                // keep sending the entries after the lost ones for ever.
                self.peers.check_conflict(id, pending.vote, at)?;
                // The response does not say where the two logs diverge, so openraft searches for that
                // entry.
                Err(AppendError::Conflict {
                    log_id: from_log_id(at),
                    hint: None,
                })
            }
            Appended::HigherVote(vote) => {
                let vote = from_vote(adoptable_vote(vote, pending.vote));
                Err(AppendError::HigherVote(vote))
            }
            other => return Err(self.link.invalid_response(&format!("{other:?}"))),
        }))
    }
}

/// While a cluster forms, sends the log's first entry along with an append that would follow it.
///
/// Each initial member has written a first entry of its own. An append that only named the leader's
/// first entry as `prev` would make the member delete its own, and with it the membership. If the
/// leader failed then, no node could stand for election. With the leader's entry included, the member
/// replaces its own entry in one step.
async fn include_first_entry(local: &LocalNode, append: &mut Append) {
    if append.prev.is_some_and(|prev| prev.index == 0)
        && local.cluster.is_provisional()
        && let Some((log, _)) = local.recorder.log_and_path.get().cloned()
        && let Ok(Ok(entries)) = blocking(move || log.read(0..1, u64::MAX)).await
        // If this leader was deposed meanwhile, its log may begin with its successor's entry.
        && let Some(first) = entries.into_iter().find(|it| Some(it.log_id) == append.prev)
    {
        append.entries.insert(0, first);
        append.prev = None;
    }
}

/// The next append, once `pause` is over and the channel has room for it. Until then the entries
/// stay in the input.
async fn next_append<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin>(
    input: &mut Option<(S, mpsc::Sender<Bytes>)>,
    pause: Option<Instant>,
) -> Option<(AppendEntriesRequest<Types>, mpsc::OwnedPermit<Bytes>)> {
    // Do not sleep if the pause is over: even a timer that is already due may wait for the next
    // millisecond.
    if let Some(end) = pause.filter(|end| *end > Instant::now()) {
        sleep_until(end).await;
    }
    let (input, sender) = input.as_mut()?;
    let permit = sender.clone().reserve_owned().await.ok()?;
    Some((input.next().await?, permit))
}

/// The follower's end: handles the stream of appends from node `from`, and returns the responses.
pub(crate) fn receive(
    raft: &Raft,
    local: &Arc<LocalNode>,
    gate: &Arc<WriteGate>,
    from: u64,
    messages: Streaming<Bytes>,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let refusal_reason = Arc::new(Mutex::new(None));
    let refusal_slot = Arc::clone(&refusal_reason);
    let (owned_raft, local, gate) = (raft.clone(), Arc::clone(local), Arc::clone(gate));
    let appends = stream::unfold(messages, move |mut messages| {
        let (raft, local, gate) = (owned_raft.clone(), Arc::clone(&local), Arc::clone(&gate));
        let refusal_slot = Arc::clone(&refusal_slot);
        async move {
            // A broken connection ends the stream in the same way as a closed one.
            let message = messages.message().await.ok()??;
            match decode_and_check(&raft, &local, &message, from) {
                Ok(append) => {
                    let vote = to_vote(&append.vote);
                    local.leader_contact.until_heeded(vote).await;
                    if !is_outdated(&raft, &vote) {
                        let committed = append.leader_commit.as_ref().map(to_log_id);
                        local.leader_contact.record_append(vote, committed);
                    }
                    let last_index = append.entries.last().map_or(0, |last| last.log_id.index());
                    // If the stream ends here, the leader sends these entries again.
                    let has_room = gate
                        .admit_replicated(&space_requests(&append), last_index)
                        .await;
                    has_room.then_some((append, messages))
                }
                Err(reason) => {
                    let what = format!("an append that was refused: {reason}");
                    local.refusals.log_invalid_message(from, &what);
                    *refusal_slot.lock() = Some(reason);
                    None
                }
            }
        }
    });
    let responses = raft.stream_append(appends).map(encode_response);
    let refusal = stream::poll_fn(move |_| {
        let reason = refusal_reason.lock().take();
        std::task::Poll::Ready(reason.map(|reason| Err(Status::invalid_argument(reason))))
    });
    responses.chain(refusal).boxed()
}

/// The disk space that the writes in `append` may take.
fn space_requests(append: &AppendEntriesRequest<Types>) -> Vec<SpaceRequest> {
    let writes = append
        .entries
        .iter()
        .filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(request) => Some(request),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
    writes.map(SpaceRequest::of_replicated).collect()
}

fn encode_response(result: Result<AppendResult<Types>, Fatal<Types>>) -> Result<Bytes, Status> {
    let appended = match result {
        Ok(Ok(upto)) => Appended::Upto(upto.as_ref().map(to_log_id)),
        Ok(Err(AppendError::Conflict { log_id, .. })) => Appended::Conflict(to_log_id(&log_id)),
        Ok(Err(AppendError::HigherVote(vote))) => Appended::HigherVote(to_vote(&vote)),
        Err(fatal) => return Err(Status::unavailable(fatal.to_string())),
    };
    let bytes = encode(&appended).map_err(|error| Status::internal(error.to_string()))?;
    Ok(bytes.into())
}

/// Decodes an append from node `from`, or says why it is refused. Also fences this node if the append
/// shows that the leader has lost entries that this node has.
fn decode_and_check(
    raft: &Raft,
    local: &LocalNode,
    message: &[u8],
    from: u64,
) -> Result<AppendEntriesRequest<Types>, String> {
    let append: Append = decode(message).map_err(|error| error.to_string())?;
    check(&append, from)?;
    if let Some(what) = implausible(raft, &append.vote, append.prev) {
        return Err(what.to_owned());
    }
    let id = local.id();
    if let Some(applied) = reverted_entry(raft, &append) {
        local.cluster.fence(&format!(
            "node {from} leads without entry {applied}, which node {id} has applied: a member has \
             lost acknowledged writes, for example because it was restored from an older copy. {}",
            lost_writes_advice(id)
        ));
        return Err("it would revert an applied entry".to_owned());
    }
    if let Some((log, _)) = local.recorder.log_and_path.get()
        && let Some(entry) = rewritten_entry(log, &append)
    {
        local.cluster.fence(&format!(
            "node {from} leads and has written entry {entry} a second time: it was rolled back while it \
             ran, for example as a virtual machine with its memory, and has lost acknowledged writes. {}",
            lost_writes_advice(id)
        ));
        return Err("it has a different entry under an existing log id".to_owned());
    }
    let entries = append.entries.into_iter().map(from_entry);
    Ok(AppendEntriesRequest {
        vote: from_vote(append.vote),
        prev_log_id: append.prev.map(from_log_id),
        leader_commit: append.committed.map(from_log_id),
        entries: entries
            .collect::<Result<_, _>>()
            .map_err(|error| error.to_string())?,
    })
}

/// The advice for the operator if node `id` holds confirmed writes that the leader lacks. It names
/// the node, because a fenced node sends its reason to peers, which print it, too.
fn lost_writes_advice(id: u64) -> String {
    format!(
        "Node {id} still has those writes: keep this data directory. To continue with it, stop the \
         other nodes and run `aspenctl new-cluster` on it. Replacing it discards them. {}",
        next_step(&NodeState::LostMember)
    )
}

/// Checks that the append is consistent, and that it names its sender `from` as the leader.
fn check(append: &Append, from: u64) -> Result<(), &'static str> {
    if !append.vote.committed || append.vote.node_id != from {
        return Err("it is not from the leader that it names");
    }
    let leader = (append.vote.term, append.vote.node_id);
    let leader_of = |id: &LogId| (id.term, id.node_id);
    let mut previous = append.prev;
    for id in append.entries.iter().map(|entry| entry.log_id) {
        let expected = match previous {
            Some(previous) => previous.index.checked_add(1),
            None => Some(0),
        };
        if Some(id.index) != expected
            || previous.is_some_and(|previous| leader_of(&previous) > leader_of(&id))
        {
            return Err("its entries are not consecutive");
        }
        previous = Some(id);
    }
    if previous.is_some_and(|last| leader_of(&last) > leader) {
        return Err("its entries are of a later term than its leader");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use aspen_base::model::entry::{Entry, Payload};

    fn id(term: u64, index: u64) -> LogId {
        LogId::of(term, 2, index)
    }

    fn append(prev: Option<LogId>, ids: &[LogId]) -> Append {
        let entry = |log_id: &LogId| Entry {
            log_id: *log_id,
            payload: Payload::Blank,
        };
        Append {
            vote: Vote {
                term: 3,
                node_id: 2,
                committed: true,
            },
            prev,
            committed: None,
            entries: ids.iter().map(entry).collect(),
        }
    }

    #[test]
    fn appends_of_a_leader_pass() {
        assert_eq!(check(&append(None, &[]), 2), Ok(()));
        assert_eq!(check(&append(Some(id(3, 7)), &[]), 2), Ok(()));
        assert_eq!(
            check(&append(None, &[id(0, 0), id(2, 1), id(3, 2)]), 2),
            Ok(())
        );
        assert_eq!(check(&append(Some(id(1, 4)), &[id(1, 5)]), 2), Ok(()));
    }

    #[test]
    fn appends_that_no_leader_sends_are_refused() {
        for wrong in [
            append(None, &[id(1, 1)]),
            append(Some(id(1, 4)), &[id(1, 6)]),
            append(Some(id(1, 4)), &[id(1, 5), id(1, 5)]),
            append(Some(id(2, 4)), &[id(1, 5)]),
            append(Some(id(1, u64::MAX)), &[id(1, 0)]),
            append(Some(id(1, 4)), &[id(4, 5)]),
            append(Some(id(4, 4)), &[]),
        ] {
            assert!(check(&wrong, 2).is_err(), "{wrong:?}");
        }
        assert!(check(&append(None, &[]), 3).is_err());
        let mut candidate = append(None, &[]);
        candidate.vote.committed = false;
        assert!(check(&candidate, 2).is_err());
    }
}
