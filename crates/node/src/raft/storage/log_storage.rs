//! openraft's view of the Raft log: it translates types and decides nothing, with three exceptions.
//! `purge` stops at the [`PurgeFloor`], and `entries_stream` leaves large writes in the log
//! ([`read_ahead`]).
//!
//! The third is `save_vote`. openraft blocks during this call, and its documentation requires
//! the vote to be durable afterwards. If the call waited for a hung disk, the node could neither
//! learn of a new leader nor report its own state. So there are three cases:
//!
//! - A vote for this node itself counts at once. `save_vote` waits until it is durable.
//! - A vote for another node counts only when that node receives the response. `save_vote` returns at
//!   once, and all responses to other nodes wait until the vote is durable ([`Votes`]).
//! - openraft saves a vote again to mark that its candidate has won. Raft's safety does not depend on that
//!   mark, so nothing waits for it: the winner's first heartbeats would come a whole sync late.
//!
//! When `save_vote` returns, openraft assumes that all earlier writes are durable, too. The log is
//! written in order, so this is true before any response is sent.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures_util::{Stream, stream};
use openraft::alias::{LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::{oneshot, watch};

use super::purge_floor::PurgeFloor;
use super::read_ahead;
use super::read_entries::read_entries;
use crate::raft::disk::vote_durability::Votes;
use crate::raft::types::{RaftEntry, Types, from_log_id, from_vote, to_entry, to_log_id, to_vote};
use aspen_base::config::cluster_record::position::PositionFile;
use aspen_base::model::entry::{Entry, Vote};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::telemetry::Chain;
use aspen_base::telemetry::storage_failure::{self, Operation};
use aspen_migration::raft_log::{Done, Log};

/// The maximum size of the entries in one message to a peer, unless the message has only one entry. A link
/// of 2 Mbit/s carries this size in a second. It also fits into the smallest disk reserve, which matters
/// because a follower accepts a message whole or not at all.
const MAX_MESSAGE_BYTES: u64 = 256 << 10;

/// How many bytes of entries `entries_stream` reads at a time.
const APPLY_READ_BYTES: u64 = 2 << 20;

/// The log as openraft sees it.
#[derive(Clone)]
pub(crate) struct LogStore {
    /// This node's ID.
    id: u64,
    pub(crate) log: Log,
    durable: watch::Sender<Durable>,
    votes: Votes,
    pub(crate) floor: PurgeFloor,
    /// The node's record of how far it has come, and the incarnation of its data.
    position: Option<(Arc<PositionFile>, u128)>,
}

/// The index after the last durable entry; `None` when the log has failed.
pub(crate) type Durable = Option<u64>;

impl LogStore {
    pub(crate) fn new(log: Log, id: u64) -> Self {
        let next = log.bounds().last.map_or(0, |last| last.index + 1);
        let (durable, _) = watch::channel(Some(next));
        Self {
            id,
            log,
            durable,
            votes: Votes::default(),
            floor: PurgeFloor::default(),
            position: None,
        }
    }

    /// Has each vote and each entry noted in `file`, before it is acknowledged. An empty log, as on a bare
    /// mount point, leaves the file as it is.
    pub(crate) fn note_position_in(&mut self, file: Arc<PositionFile>, incarnation: u128) {
        self.position = Some((file, incarnation));
        self.noter(
            self.log
                .vote()
                .map(Vote::position)
                .max(self.log.bounds().last),
        )();
    }

    /// Returns the function to call once the log is durable up to `reached`.
    fn noter(&self, reached: Option<LogId>) -> impl FnOnce() + use<> {
        let position = self.position.clone().zip(reached);
        move || {
            if let Some(((file, incarnation), reached)) = position {
                file.note(incarnation, reached);
            }
        }
    }

    /// A handle that tracks the votes that are not durable yet.
    pub(crate) fn votes(&self) -> Votes {
        self.votes.clone()
    }

    /// Watches how far the log is durable.
    pub(crate) fn durable(&self) -> watch::Receiver<Durable> {
        self.durable.subscribe()
    }

    /// Writes a new cluster's first entry into an empty log.
    pub(crate) async fn begin(&self, first: Entry) -> io::Result<()> {
        let next = first.log_id.index + 1;
        self.durably(|log, done| log.append(vec![first], done))
            .await?;
        self.durable.send_replace(Some(next));
        Ok(())
    }

    /// Lets `submit` queue a write in the log, and waits until that write is durable.
    async fn durably(&self, submit: impl FnOnce(&Log, Done)) -> io::Result<()> {
        let (done, finished) = oneshot::channel();
        submit(
            &self.log,
            Box::new(move |result| {
                // The receiver is gone when the node is stopping.
                let _ = done.send(result);
            }),
        );
        finished
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }
}

fn to_half_open(range: &impl RangeBounds<u64>) -> std::ops::Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<RaftEntry>> {
        read_entries(&self.log, to_half_open(&range), u64::MAX).await
    }

    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend {
        let mut rest = to_half_open(&range);
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let piece = match read_entries(&self.log, rest.clone(), APPLY_READ_BYTES).await {
                Ok(piece) => piece,
                Err(error) => {
                    entries.push(Err(error));
                    break;
                }
            };
            let Some(last) = piece.last() else { break };
            rest.start = last.log_id.index() + 1;
            let piece = piece.into_iter().map(read_ahead::without_large_write);
            entries.extend(piece.map(Ok));
        }
        stream::iter(entries)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        read_entries(&self.log, start..end, MAX_MESSAGE_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.log.vote().map(from_vote))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let bounds = self.log.bounds();
        Ok(LogState {
            last_purged_log_id: bounds.last_purged.map(from_log_id),
            last_log_id: bounds.last.map(from_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let vote = to_vote(vote);
        let candidacy = Vote {
            committed: false,
            ..vote
        };
        if vote.committed && self.log.vote() == Some(candidacy) {
            // An error can be ignored here: appending the winner's first entry then fails, and stops the
            // node.
            self.log.save_vote(vote, Box::new(drop));
            return Ok(());
        }
        let on_durable = self.votes.begin_save(vote.node_id != self.id);
        let note = self.noter(Some(vote.position()));
        if vote.node_id == self.id {
            let save = |log: &Log, done: Done| {
                let done = move |saved: io::Result<()>| done(saved.map(|()| note()));
                log.save_vote(vote, Box::new(done));
            };
            self.durably(save).await?;
            on_durable();
            return Ok(());
        }
        let done = move |saved: io::Result<()>| {
            // After an error the vote stays pending, so no response is sent. A failed log accepts no
            // more writes, so the next append stops the node.
            if saved.is_ok() {
                note();
                on_durable();
            }
        };
        self.log.save_vote(vote, Box::new(done));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.log.save_committed(committed.as_ref().map(to_log_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(self.log.committed().map(from_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(to_entry).collect();
        let last = entries.last().map(|entry| entry.log_id.index);
        let note = self.noter(entries.last().map(|entry| entry.log_id));
        let durable = self.durable.clone();
        let done = Box::new(move |result: io::Result<()>| {
            let result = result.map(|()| note());
            match (&result, last) {
                (Ok(()), Some(last)) => drop(durable.send_replace(Some(last + 1))),
                (Ok(()), None) => {}
                (Err(_), _) => drop(durable.send_replace(None)),
            }
            callback.io_completed(result);
        });
        self.log.append(entries, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let last = last.as_ref().map(to_log_id);
        self.durably(|log, done| log.truncate_after(last, done))
            .await?;
        let next = last.map_or(0, |last| last.index + 1);
        self.durable.send_replace(Some(next));
        Ok(())
    }

    /// Does not wait: an entry that is still there after a crash is purged again.
    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        if !self.floor.allows(upto.index) {
            return Err(io::Error::other(format!(
                "the Raft log was to be purged up to {upto}, which the state machine does not hold \
                 durably; nothing was purged"
            )));
        }
        let path = self.log.path().to_owned();
        let report_failure = move |result: io::Result<()>| {
            if let Err(error) = result {
                storage_failure::report(Operation::Purge, &path, &Chain(&error));
            }
        };
        self.log.purge(to_log_id(&upto), Box::new(report_failure));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fmt;
    use std::sync::{Arc, Mutex};

    use futures_util::FutureExt as _;
    use redb::StorageBackend;

    use super::*;
    use aspen_migration::raft_log::{Disk, DiskFile, ManualWriter};
    use aspen_migration::redb::locked_file::LockedFile;

    /// A disk that hangs until `respond` is called.
    #[derive(Default)]
    struct Hanging(Mutex<Vec<ManualWriter>>);

    impl fmt::Debug for Hanging {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("Hanging")
        }
    }

    impl Disk for Hanging {
        fn attach(&self, _: DiskFile, file: LockedFile) -> Box<dyn StorageBackend> {
            Box::new(file)
        }

        fn on_queued(&self, writer: ManualWriter) {
            self.0.lock().unwrap().push(writer);
        }
    }

    impl Hanging {
        fn respond(&self) {
            let writers = std::mem::take(&mut *self.0.lock().unwrap());
            for writer in writers {
                while writer.write() {}
            }
        }
    }

    #[tokio::test]
    async fn nothing_above_the_floor_is_purged() {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(&dir.path().join("raft-log.redb"), None).unwrap();
        let mut store = LogStore::new(log.clone(), 1);
        let at = |index| aspen_base::model::raft_metadata::LogId::of(1, 1, index);
        assert!(store.purge(from_log_id(at(0))).await.is_err());
        store.floor.raise(Some(at(7)));
        store.floor.raise(None);
        assert!(store.purge(from_log_id(at(8))).await.is_err());
        assert_eq!(log.bounds().last_purged, None);
        store.purge(from_log_id(at(7))).await.unwrap();
        assert_eq!(log.bounds().last_purged, Some(at(7)));
    }

    /// Regression: a node with a hung disk blocked while it saved a vote for another node. It did
    /// not report its state, and did not learn of the new leader.
    #[tokio::test]
    async fn a_vote_for_another_node_keeps_answers_back_and_nothing_else_until_it_is_durable() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(Hanging::default()));
        let path = dir.path().join("raft-log.redb");
        let log = Log::open_on(Arc::<Hanging>::clone(&disk), &path, None).unwrap();
        let mut store = LogStore::new(log, 1);
        let votes = store.votes();
        let vote = |node_id| {
            from_vote(Vote {
                term: 7,
                node_id,
                committed: false,
            })
        };
        assert!(votes.wait_until_durable().now_or_never().is_some());
        store.save_vote(&vote(2)).now_or_never().unwrap().unwrap();
        assert!(votes.wait_until_durable().now_or_never().is_none());
        disk.respond();
        assert!(votes.wait_until_durable().now_or_never().is_some());
        // A vote for this node itself counts at once, so saving it waits for the disk.
        assert!(store.save_vote(&vote(1)).now_or_never().is_none());
    }
}
