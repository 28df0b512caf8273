//! Replaces a corrupt state machine with the data of an intact member, after Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). The log and the vote are not touched,
//! so the node keeps all that it has promised, and counts for the majority throughout.
//!
//! 1. Stop the purging of the log.
//! 2. Fetch a copy that is at least as new as the corrupt file. Its sender has checked it.
//! 3. Wait until openraft has given the copy's last entry to the state machine ([`LastGiven`]), so that the
//!    state machine is never ahead of the log.
//! 4. While no entry is applied: check the copy, and rename it over the corrupt file.
//! 5. Apply the later entries from the log, and make them durable.
//!
//! A file that a scrub has found intact needs only step 5. A crash is safe at any point: the log reaches
//! back to both the old and the new file, and the next start runs a scrub.
//!
//! Making a copy puts load on an intact member. So if a problem on this node delays the installation, the
//! copy is kept and not fetched again. At most [`MAX_COPIES`] copies are fetched in a day.
//!
//! The repair bypasses openraft, which would not install a snapshot of entries that the node already has.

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
use crate::raft::context::Context;
use crate::raft::snapshot::fetch::{self, FetchError};
use crate::raft::snapshot::outgoing::SnapshotFiles;
use crate::raft::storage::state_machine::LastGiven;
use crate::store::{self, Replayer, StorageError, disk_reserve};
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::{OPERATORS, blocking};
use aspen_base::protocol::api::corruption::Repair;
use aspen_base::telemetry::Chain;

/// A node that has fetched this many copies within [`COPIES_PERIOD`] gives up, because the fault must be in
/// its own hardware.
const MAX_COPIES: usize = 3;
const COPIES_PERIOD: Duration = Duration::from_hours(24);
/// The pause after a failed attempt is this time, plus [`PAUSE_FACTOR`] times the duration of the attempt.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 4;
/// How long step 3 waits before it reports that the repair is blocked.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often step 3 checks whether the entry has arrived.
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

/// The task that repairs the state machine whenever it is corrupt.
struct Repairer {
    context: Context,
    files: Arc<SnapshotFiles>,
    last_given: LastGiven,
    /// When each copy of the last [`COPIES_PERIOD`] arrived.
    fetched_at: VecDeque<Instant>,
    /// The length of the last copy that a member offered but this node did not receive; otherwise zero. No
    /// member is asked again until the disk has room for this many bytes.
    needed_bytes: u64,
}

/// Why a copy has not replaced the file.
enum NotInstalled {
    /// The copy cannot be used, so another one must be fetched.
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

    /// Runs only step 5, for a file that is intact but lacks the skipped entries.
    async fn finish(&self) {
        let last_given = Arc::clone(&self.last_given).lock_owned().await;
        let context = self.context.clone();
        // After a failure the node stays behind and reports that. The next round of `run` tries again.
        let _ = OPERATORS.run(move || catch_up(&context, *last_given)).await;
    }

    /// Asks one member after another for a copy, until one repairs this node. Otherwise records why none
    /// did.
    async fn attempt(&mut self, others: &[OtherMember]) {
        let corruption = Arc::clone(&self.context.shared.corruption);
        let mut obstacles = Vec::new();
        // Only a voter that may be intact is a reason to stay in `Repairing`, in which this node serves
        // nothing itself. A learner can take no writes without a voter, so waiting for it would help
        // nobody.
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
            // If this fails, the file that is left has a temporary name, and the next start removes it.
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

    /// Step 3: waits until openraft has given the entry `last` to the state machine; `None` after
    /// [`OFFER_TIMEOUT`]. No entry is applied while the returned guard is held.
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
        // The thread owns the `last_given` lock, so the lock stays held even if a stop aborts this task.
        let installing = OPERATORS.run(move || {
            let corruption = &context.shared.corruption;
            let machine = &context.state_machine;
            // Mark the node as behind, so that a scrub cannot end the corruption from here on. Otherwise
            // reads would resume, and then see the state machine go back to the older copy.
            corruption.set_behind(true);
            // A scrub, or a snapshot from the leader, may have ended the corruption already.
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

/// Step 5, which ends the corruption. `last_given` is the entry that the state machine must reach. The
/// caller holds the [`LastGiven`] lock.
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
            machine.apply_entries(entries).map(drop)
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
