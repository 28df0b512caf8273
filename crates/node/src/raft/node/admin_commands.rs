//! Operator commands for the cluster; any node accepts them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Node;
use crate::raft::identity::records;
use crate::raft::membership::change;
use crate::raft::timing::LEADER_WAIT_LIMIT;
use crate::raft::{CommandError, Leadership, MemberReport, Members, RequestError};
use crate::store::{Range, StateMachine, StorageError};
use aspen_base::config::values::{Backend, BackupKind};
use aspen_base::fs::names::DataDir;
use aspen_base::os::blocking_pool::OPERATORS;
use aspen_base::protocol::peer::{Call, Command, CommandOutcome, MemberState, PeerResponse};
use aspen_base::telemetry::counters;
use aspen_base::telemetry::storage_failure::Operation;
use aspen_migration::migration::convert::checks::{self, LiveDryRun, PlannedWrites};
use aspen_migration::rows::kind::FileKind;

/// The maximum number of pairs that a dry run reads at a time.
const PAGE_PAIRS: usize = 1000;

/// A dry run ends a page of pairs at about this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// How long a member may take to report its condition: the caller waits for all members.
const CONDITION_TIME: Duration = Duration::from_millis(300);

/// How long `note_backup` waits for its record to become durable. If the disk is full or hangs, the
/// call returns after this time, and the record is written later.
const RECORD_TIME: Duration = Duration::from_secs(1);

impl Node {
    /// Refreshes the disk figures that [`status`](Self::status) reports. Does not wait for a disk
    /// that hangs.
    pub(crate) async fn refresh_disk_usage(&self) {
        self.0.service.disk_usage.refresh().await;
    }

    /// Transfers leadership to `to`, or else to the voter with the most entries. Returns once the
    /// successor leads.
    ///
    /// # Errors
    /// See [`CommandError`]. A transfer that is not complete yet may complete a moment later.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<Leadership, CommandError> {
        match self.command(Command::Lead(to)).await? {
            CommandOutcome::Leadership { leader, term } => Ok(Leadership { leader, term }),
            _ => Err(CommandError::Unconfirmed),
        }
    }

    /// The members, as the leader knows them. If no leader answers, the list is this node's own.
    ///
    /// # Errors
    /// When the node is stopping.
    pub async fn members(&self) -> Result<Members, CommandError> {
        let asked = self.0.router.command(Command::Members, Duration::ZERO);
        match asked.await {
            Ok(CommandOutcome::Members { leader, members }) => {
                Ok(self.members_from_leader(leader, members))
            }
            Err(CommandError::Request(RequestError::Stopping)) => {
                Err(RequestError::Stopping.into())
            }
            _ => Ok(Members {
                leader: None,
                members: self.status().members,
            }),
        }
    }

    /// The members, as the leader knows them. Waits for a leader, and fails without one.
    pub(crate) async fn confirmed_members(&self) -> Result<Members, CommandError> {
        self.change_members(Command::Members).await
    }

    fn members_from_leader(&self, leader: u64, members: Vec<MemberState>) -> Members {
        Members {
            leader: Some(leader),
            members: change::with_reachable(members, true, self.0.options.election_timeout),
        }
    }

    /// The report of each member that answers within 300 ms.
    pub(crate) async fn reports(&self, members: &Members) -> BTreeMap<u64, MemberReport> {
        let asked = members.members.iter().map(|member| async move {
            if member.id == self.0.options.id {
                let condition = self.0.service.condition().await;
                return Some((member.id, MemberReport::Runs(condition)));
            }
            let (peers, call) = (&self.0.context.peers, Call::Condition);
            let asked = peers.call(member.id, &member.address, &call, CONDITION_TIME);
            match asked.await {
                Ok(PeerResponse::Condition(condition)) => {
                    Some((member.id, MemberReport::Runs(condition)))
                }
                Ok(_) => None,
                Err(error) => Some((member.id, MemberReport::Migrates(error.migration()?))),
            }
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Rechecks the known differences in how the members protect their APIs, so that
    /// [`status`](Self::status) does not report a difference that is gone.
    pub(crate) async fn recheck_differences(&self) {
        self.0.service.settings.recheck().await;
    }

    /// Compares how the members protect their APIs now, and stores each member's differences in `members`.
    pub(crate) async fn note_differences(&self, members: &mut Members) {
        let addresses = members.members.iter().map(|it| (it.id, it.address.clone()));
        let mut found = self
            .0
            .service
            .settings
            .compare_now(addresses.collect())
            .await;
        for member in &mut members.members {
            member.differences = found.remove(&member.id).unwrap_or_default();
        }
    }

    /// See [`SpaceAccount::begin_backup`](crate::store::disk_reserve::SpaceAccount::begin_backup).
    pub(crate) fn take_room_for_backup(&self) -> std::sync::Arc<()> {
        self.0.context.space.begin_backup()
    }

    /// Records that a backup of this node was verified and stored. `at` is the time, in seconds
    /// since 1970, unless the backup counts as failed. The record survives a restart.
    pub(crate) async fn note_backup(&self, at: Option<u64>) {
        self.0.backup_reach.note_kept(&self.0.context.log);
        let Some(at) = at else { return };
        counters::LAST_BACKUP.set(at);
        let (sender, recorded) = oneshot::channel();
        let done = Box::new(move |_: std::io::Result<()>| {
            // The receiver is gone after the timeout.
            let _ = sender.send(());
        });
        records::save_last_backup(&self.0.context.log, at, done);
        let _ = timeout(RECORD_TIME, recorded).await;
    }

    /// Makes node `id` a member with the address `peer`. With `voter`, the node becomes a voter
    /// once it has caught up; otherwise it is a learner. A repeated request continues the change.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub async fn set_member(
        &self,
        id: u64,
        peer: String,
        voter: bool,
    ) -> Result<Members, CommandError> {
        let checked = self.0.service.settings.check_newcomer(id, &peer).await;
        checked.map_err(CommandError::Refused)?;
        self.change_members(Command::SetMember { id, peer, voter })
            .await
    }

    /// Removes node `id` from the cluster.
    ///
    /// # Errors
    /// See [`CommandError`].
    pub async fn remove_member(&self, id: u64) -> Result<Members, CommandError> {
        self.change_members(Command::RemoveMember(id)).await
    }

    async fn change_members(&self, command: Command) -> Result<Members, CommandError> {
        match self.command(command).await? {
            CommandOutcome::Members { leader, members } => {
                Ok(self.members_from_leader(leader, members))
            }
            _ => Err(CommandError::Unconfirmed),
        }
    }

    /// Why this node must not restart now; `None` if the others can do without it.
    ///
    /// # Errors
    /// See [`CommandError`]; without a leader there is no response.
    pub async fn may_restart(&self) -> Result<Option<String>, CommandError> {
        let command = Command::MayRestart(self.0.options.id);
        match self.0.router.command(command, Duration::ZERO).await? {
            CommandOutcome::Restart(reason) => Ok(reason),
            _ => Err(CommandError::Unconfirmed),
        }
    }

    /// A dry run: finds out what would keep the next start from migrating this node's data to SQLite.
    /// `None` if the backend is not redb. The string is a warning that the node would refuse writes after
    /// the migration.
    pub(crate) async fn dry_run_with_warning(
        &self,
        backup: BackupKind,
    ) -> Result<Option<(LiveDryRun, Option<String>)>, RequestError> {
        self.require_switched()?;
        if self.0.context.state_machine.backend() != Backend::Redb {
            return Ok(None);
        }
        let dir = DataDir::new(self.0.context.space.dir());
        let dry_run = self.run_on(&OPERATORS, Operation::MigrationCheck, move |machine| {
            let (redb, sqlite) = (dir.redb(), dir.sqlite());
            let planned = PlannedWrites {
                target: &sqlite,
                kind: FileKind::Sqlite,
                backup: Some(backup),
                extra_bytes: 0,
                files_to_retire: std::slice::from_ref(&redb),
            };
            checks::dry_run_with_warning(&redb, planned, |take| for_each_pair(machine, take))
        });
        dry_run.await.map(Some)
    }

    async fn command(&self, command: Command) -> Result<CommandOutcome, CommandError> {
        self.0.router.command(command, LEADER_WAIT_LIMIT).await
    }
}

/// Passes every pair to `take`. Reads page by page, so that no read transaction stays open for
/// long.
fn for_each_pair(
    machine: &StateMachine,
    take: &mut dyn FnMut(&str, &str),
) -> Result<(), StorageError> {
    let mut range = Range {
        limit: PAGE_PAIRS,
        max_bytes: PAGE_BYTES,
        ..Range::default()
    };
    loop {
        let page = machine.scan(&range)?;
        for (key, value) in &page.pairs {
            take(key, value);
        }
        match page.pairs.into_iter().last() {
            Some((last, _)) if page.more => range.after = Some(last),
            _ => return Ok(()),
        }
    }
}
