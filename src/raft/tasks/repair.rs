//! Replaces a damaged state machine with the data of a sound member, after Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). The log and the vote are not
//! touched, so the node keeps all that it has promised, and counts for the majority throughout.
//!
//! 1. Stop the purging of the log.
//! 2. Fetch a copy that is at least as new as the damaged file. Its sender has checked it.
//! 3. Wait until openraft has offered the copy's last entry, so that the state machine is never
//!    ahead of the log.
//! 4. While no entry is applied: check the copy, and rename it over the damaged file.
//! 5. Apply the entries since from the log, and make them durable.
//!
//! A crash is safe at any point: the log reaches back to either file, and the next start scrubs.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::format::raft_metadata::LogId;
use crate::format::wire::api::damage::Repair;
use crate::os::blocking_pool::{OPERATORS, blocking};
use crate::raft::context::Context;
use crate::raft::network::snapshot::sound_copy::{self, NoCopy};
use crate::raft::store::outgoing_snapshots::SnapshotFiles;
use crate::raft::store::state_machine::Offered;
use crate::raft::types::addresses;
use crate::storage;
use crate::telemetry::Chain;

/// After so many repairs within [`REPAIRS_PERIOD`], the fault is in the machine, and each further
/// repair would only load the sound members.
const MAX_REPAIRS: usize = 3;
const REPAIRS_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// The pause after a failed attempt is this, plus [`PAUSE_FACTOR`] times as long as it took.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 4;
/// How long step 3 waits, and how often it looks.
const OFFER_TIME: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(10));
/// Bytes of entries in one transaction of step 5.
const BATCH_BYTES: u64 = 4 << 20;

pub(crate) fn start(
    context: &Context,
    files: &Arc<SnapshotFiles>,
    offered: Offered,
) -> AbortHandle {
    let (context, files) = (context.clone(), Arc::clone(files));
    tokio::spawn(
        Repairer {
            context,
            files,
            offered,
        }
        .run(),
    )
    .abort_handle()
}

struct Repairer {
    context: Context,
    files: Arc<SnapshotFiles>,
    offered: Offered,
}

fn failed(error: impl std::error::Error + 'static) -> String {
    Chain(&error).to_string()
}

impl Repairer {
    async fn run(self) {
        let damage = &self.context.condition.damage;
        let (mut changes, mut cluster) = (damage.subscribe(), self.context.raft.server_metrics());
        let mut repairs = VecDeque::<Instant>::new();
        loop {
            let mut others = addresses(&cluster.borrow_watched().membership_config);
            let knows_members = !others.is_empty();
            others.remove(&self.context.id);
            if knows_members {
                damage.set_alone(others.is_empty());
            }
            if changes.borrow_and_update().is_none() {
                tokio::select! {
                    _ = changes.changed() => {}
                    changed = cluster.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let began = Instant::now();
            repairs.retain(|at| began - *at < REPAIRS_PERIOD);
            if repairs.len() >= MAX_REPAIRS && !damage.is_alone() {
                damage.set_repair(Repair::GaveUp, None);
            } else if knows_members && self.attempt(others).await {
                repairs.push_back(Instant::now());
                continue;
            }
            sleep(RETRY_PAUSE + PAUSE_FACTOR * began.elapsed()).await;
        }
    }

    /// Asks one member after another. Returns whether the node is repaired.
    async fn attempt(&self, others: impl IntoIterator<Item = (u64, String)>) -> bool {
        let damage = &self.context.condition.damage;
        let mut obstacles = Vec::new();
        for (id, address) in others {
            let turn = self.files.begin_repair().await;
            if damage.now().is_none() {
                return false;
            }
            let repaired = self.repair_from(id, &address, turn.path()).await;
            // What is left has a temporary name, which the next start removes.
            let _ = blocking(move || storage::discard_snapshot(turn.path())).await;
            match repaired {
                Ok(()) => return true,
                Err(NoCopy::Damaged) => {}
                Err(NoCopy::Failed(why)) => {
                    obstacles.push(format!("no copy from node {id}: {why}"))
                }
            }
        }
        match obstacles.is_empty() {
            true => damage.set_repair(Repair::NoSoundMember, None),
            false => damage.set_repair(Repair::Repairing, Some(obstacles.join("; "))),
        }
        false
    }

    async fn repair_from(&self, id: u64, address: &str, path: &Path) -> Result<(), NoCopy> {
        let peers = &self.context.peers;
        let own = self.context.state_machine.applied().last_applied;
        let at_least = own.map_or(0, |last| last.index);
        sound_copy::fetch(peers, id, address, at_least, path).await?;
        self.context
            .condition
            .damage
            .set_repair(Repair::Repairing, None);
        let copy = path.to_owned();
        let copy = blocking(move || storage::inspect_snapshot(&copy)).await;
        let last = copy.map_err(failed)?.map_err(failed)?.last_applied;
        if last < own {
            return Err("its copy is too old".to_owned().into());
        }
        let began = Instant::now();
        let offered = loop {
            let offered = Arc::clone(&self.offered).lock_owned().await;
            if *offered >= last {
                break offered;
            }
            drop(offered);
            if began.elapsed() > OFFER_TIME.0 {
                return Err("this node has not received its last entries"
                    .to_owned()
                    .into());
            }
            sleep(OFFER_TIME.1).await;
        };
        let (context, path) = (self.context.clone(), path.to_owned());
        // The thread keeps the lock, even if the node stops meanwhile.
        let installing = OPERATORS.run(move || {
            let (damage, machine) = (&context.condition.damage, &context.state_machine);
            // From here on, no scrub ends the damage: reads would see the state machine go back.
            damage.set_behind(true);
            // A scrub, or a snapshot from the leader, may have come first.
            if !damage.is_behind() {
                return Ok(());
            }
            let installed = install(&context, &path, *offered);
            damage.set_behind(machine.applied().last_applied != *offered);
            installed.map(|()| damage.clear(&format!("the data of node {id} has replaced it")))
        });
        Ok(installing.await.map_err(failed)?.map_err(failed)?)
    }
}

/// Steps 4 and 5. `offered` is the entry that the state machine must reach.
fn install(context: &Context, copy: &Path, offered: Option<LogId>) -> io::Result<()> {
    let (machine, condition) = (&context.state_machine, &context.condition);
    let mut last = machine
        .install_snapshot(copy)
        .map_err(io::Error::other)?
        .last_applied;
    let next_after = |last: Option<LogId>| last.map_or(0, |last| last.index + 1);
    while last != offered {
        let entries = context
            .log
            .read(next_after(last)..next_after(offered), BATCH_BYTES)?;
        if entries.first().map(|first| first.log_id.index) != Some(next_after(last)) {
            return Err(io::Error::other("the Raft log does not continue the copy"));
        }
        condition.retry_while_blocked(|| machine.apply_entries(&entries))?;
        machine.finish_apply();
        condition.retry_while_blocked(|| machine.checkpoint_if_due())?;
        last = machine.applied().last_applied;
    }
    condition.retry_while_blocked(|| machine.persist())?;
    context.history.restart(last.map_or(0, |last| last.index));
    context
        .timers
        .restart(condition.retry_while_blocked(|| machine.expiries())?);
    Ok(())
}
