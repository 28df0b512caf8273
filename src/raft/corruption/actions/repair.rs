//! Replaces a corrupt state machine with the data of an intact member, after Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). The log and the vote are not
//! touched, so the node keeps all that it has promised, and counts for the majority throughout.
//!
//! 1. Stop the purging of the log.
//! 2. Fetch a copy that is at least as new as the corrupt file. Its sender has checked it.
//! 3. Wait until openraft has offered the copy's last entry, so that the state machine is never
//!    ahead of the log.
//! 4. While no entry is applied: check the copy, and rename it over the corrupt file.
//! 5. Apply the entries since from the log, and make them durable.
//!
//! A file that a scrub has found intact needs only step 5. A crash is safe at any point: the log reaches
//! back to either file, and the next start scrubs.
//!
//! Each copy loads an intact member. So one that has arrived is kept while the problem is on this node,
//! and no more than [`MAX_COPIES`] are fetched in a day.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::OwnedMutexGuard;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::accept;
use super::members::{OtherMember, other_members};
use crate::model::raft_metadata::LogId;
use crate::os::blocking_pool::{OPERATORS, blocking};
use crate::protocol::api::corruption::Repair;
use crate::raft::context::Context;
use crate::raft::snapshot::fetch::{self, FetchError};
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::storage::state_machine::LastGiven;
use crate::store::{self, Replayer, StorageError, disk_reserve};
use crate::telemetry::Chain;

/// After so many copies within [`COPIES_PERIOD`], the fault is in the machine.
const MAX_COPIES: usize = 3;
const COPIES_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// The pause after a failed attempt is this, plus [`PAUSE_FACTOR`] times as long as it took.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 4;
/// How long step 3 waits before it names an obstacle, and how often it looks.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);
const OFFER_POLL: Duration = Duration::from_millis(10);

pub(crate) fn start(
    context: &Context,
    files: &Arc<SnapshotFiles>,
    last_given: LastGiven,
) -> AbortHandle {
    let repairer = Repairer {
        context: context.clone(),
        files: Arc::clone(files),
        last_given,
        fetched_at: VecDeque::new(),
        needed_bytes: 0,
    };
    tokio::spawn(repairer.run()).abort_handle()
}

struct Repairer {
    context: Context,
    files: Arc<SnapshotFiles>,
    last_given: LastGiven,
    /// When each recent copy has arrived.
    fetched_at: VecDeque<Instant>,
    /// The length of the last copy that was offered. Without room for it, no member is asked.
    needed_bytes: u64,
}

/// Why a copy has not replaced the file.
enum NotInstalled {
    /// Another copy is needed.
    Useless(String),
    /// The same copy can be tried again.
    Blocked(String),
}

fn failed(error: impl std::error::Error + 'static) -> String {
    Chain(&error).to_string()
}

impl Repairer {
    async fn run(mut self) {
        let corruption = Arc::clone(&self.context.shared.corruption);
        let mut changes = corruption.subscribe();
        let mut cluster = self.context.raft.server_metrics();
        let mut may_have_accepted_rows = true;
        loop {
            let others = other_members(&self.context);
            if let Some(others) = &others {
                corruption.set_alone(others.is_empty());
            }
            if changes.borrow_and_update().is_none() {
                if std::mem::take(&mut may_have_accepted_rows) {
                    accept::purge_earlier_entries(&self.context, &self.files).await;
                }
                tokio::select! {
                    _ = changes.changed() => may_have_accepted_rows = true,
                    changed = cluster.changed() => if changed.is_err() { return },
                }
                continue;
            }
            may_have_accepted_rows = true;
            let began = Instant::now();
            if corruption.repaired_by().is_some() {
                self.finish().await;
            } else if let Some(others) = others {
                self.attempt(&others).await;
            }
            let pause = sleep(RETRY_PAUSE + PAUSE_FACTOR * began.elapsed());
            tokio::select! {
                () = pause => {}
                _ = changes.wait_for(Option::is_none) => {}
            }
        }
    }

    /// Step 5 alone.
    async fn finish(&self) {
        let last_given = Arc::clone(&self.last_given).lock_owned().await;
        let context = self.context.clone();
        // A failure leaves the node behind, which it says. The next round tries again.
        let _ = OPERATORS.run(move || catch_up(&context, *last_given)).await;
    }

    /// Asks one member after another.
    async fn attempt(&mut self, others: &[OtherMember]) {
        let corruption = Arc::clone(&self.context.shared.corruption);
        let mut obstacles = Vec::new();
        // Learners take no write without a voter, so it would help nobody to wait for them in silence.
        let mut may_have_source = false;
        for member in others {
            self.fetched_at.retain(|at| at.elapsed() < COPIES_PERIOD);
            if self.fetched_at.len() >= MAX_COPIES {
                return corruption.set_repair(Repair::GaveUp, None);
            }
            let turn = self.files.begin_repair().await;
            if corruption.now().is_none() {
                return;
            }
            let repaired = self.repair_from(member, turn.path()).await;
            // What is left has a temporary name, which the next start removes.
            let _ = blocking(move || store::discard_snapshot(turn.path())).await;
            match repaired {
                Ok(()) => return,
                Err(FetchError::Corrupt) => {}
                Err(reason) => {
                    may_have_source |= member.is_voter;
                    obstacles.push(format!("no copy from node {}: {reason}", member.id));
                }
            }
        }
        let repair = if may_have_source {
            Repair::Repairing
        } else {
            Repair::NoSoundMember
        };
        corruption.set_repair(
            repair,
            Some(obstacles.join("; ")).filter(|it| !it.is_empty()),
        );
    }

    async fn repair_from(&mut self, member: &OtherMember, path: &Path) -> Result<(), FetchError> {
        let corruption = Arc::clone(&self.context.shared.corruption);
        let last = self.fetch(member, path).await?;
        corruption.set_repair(Repair::Repairing, None);
        while corruption.now().is_some() {
            let began = Instant::now();
            match self.install(member.id, path, last).await {
                Ok(()) => break,
                Err(NotInstalled::Useless(reason)) => return Err(reason.into()),
                Err(NotInstalled::Blocked(reason)) => {
                    let obstacle = format!("the copy from node {} waits: {reason}", member.id);
                    corruption.set_repair(Repair::Repairing, Some(obstacle));
                }
            }
            sleep(RETRY_PAUSE + PAUSE_FACTOR * began.elapsed()).await;
        }
        Ok(())
    }

    /// Step 2. Returns the last entry of the copy.
    async fn fetch(
        &mut self,
        member: &OtherMember,
        path: &Path,
    ) -> Result<Option<LogId>, FetchError> {
        let to = path.to_owned();
        let needed = self.needed_bytes;
        if needed > 0 {
            let room = blocking(move || disk_reserve::require_room(&to, needed)).await;
            room.map_err(failed)?.map_err(failed)?;
        }
        let own = self.context.state_machine.applied().last_applied;
        let at_least = own.map_or(0, |last| last.index);
        let peers = &self.context.peers;
        let copy = fetch::fetch(peers, member.id, &member.address, at_least).await?;
        self.needed_bytes = copy.length;
        fetch::receive(copy, path).await?;
        self.needed_bytes = 0;
        self.fetched_at.push_back(Instant::now());
        let copy = path.to_owned();
        let copy = blocking(move || store::inspect_snapshot(&copy)).await;
        let last = copy.map_err(failed)?.map_err(failed)?.last_applied;
        if last < own {
            return Err("its copy is too old".to_owned().into());
        }
        Ok(last)
    }

    /// Step 3. No entry is applied while the result lives.
    async fn wait_for_offer(&self, last: Option<LogId>) -> Option<OwnedMutexGuard<Option<LogId>>> {
        let began = Instant::now();
        while began.elapsed() < OFFER_TIMEOUT {
            let last_given = Arc::clone(&self.last_given).lock_owned().await;
            if *last_given >= last {
                return Some(last_given);
            }
            drop(last_given);
            sleep(OFFER_POLL).await;
        }
        None
    }

    /// Steps 3 to 5, with the copy of node `id`.
    async fn install(&self, id: u64, path: &Path, last: Option<LogId>) -> Result<(), NotInstalled> {
        let Some(last_given) = self.wait_for_offer(last).await else {
            let reason = "no leader has sent this node the last entries of that copy";
            return Err(NotInstalled::Blocked(reason.to_owned()));
        };
        let context = self.context.clone();
        let path = path.to_owned();
        // The thread keeps the lock, even if the node stops meanwhile.
        let installing = OPERATORS.run(move || {
            let corruption = &context.shared.corruption;
            let machine = &context.state_machine;
            // From here on, no scrub ends the corruption: reads would see the state machine go back.
            corruption.set_behind(true);
            // A scrub, or a snapshot from the leader, may have come first.
            if !corruption.is_behind() {
                return Ok(());
            }
            if let Err(error) = machine.install_snapshot(&path) {
                corruption.set_behind(machine.applied().last_applied != *last_given);
                if error.is_full() || error.locked().is_some() {
                    return Err(NotInstalled::Blocked(failed(error)));
                }
                return Err(NotInstalled::Useless(failed(error)));
            }
            corruption.clear(&format!("the data of node {id} has replaced it"));
            catch_up(&context, *last_given).map_err(|error| NotInstalled::Useless(failed(error)))
        });
        let installed = installing.await;
        installed.map_err(|error| NotInstalled::Useless(failed(error)))?
    }
}

/// Step 5, which ends the corruption. `last_given` is the entry that the state machine must reach; the caller
/// holds its lock.
fn catch_up(context: &Context, last_given: Option<LogId>) -> io::Result<()> {
    let machine = &context.state_machine;
    let shared = &context.shared;
    let Some(repaired_by) = shared.corruption.repaired_by() else {
        return Ok(());
    };
    let mut replayer = Replayer {
        applied: machine.applied(),
        log: &|range, bytes| context.log.read(range, bytes).map_err(failed),
        stop: &shared.run.stopping,
    };
    let mut apply_the_rest = || -> Result<_, StorageError> {
        replayer.catch_up(last_given, |entries, _| {
            machine.checkpoint_if_due()?;
            machine.apply_entries(entries)?;
            machine.finish_apply();
            Ok(())
        })?;
        machine.persist()?;
        machine.expiries()
    };
    let expiries = shared.unless_corrupt(&mut apply_the_rest)?;
    context.timers.restart(expiries.map_err(io::Error::other)?);
    context
        .history
        .restart(last_given.map_or(0, |last| last.index));
    shared.corruption.set_behind(false);
    shared.corruption.clear(&repaired_by);
    Ok(())
}
