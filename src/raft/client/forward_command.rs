//! Commands of operators, which the leader carries out.

use std::time::Duration;

use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::{KnownLeader, LeaderClient};
use crate::format::peer::{Answer, Call, Command, CommandOutcome, Refusal};
use crate::raft::{CommandError, Leadership, leadership_transfer, members};
use crate::telemetry::Chain;

/// Timeout for a forwarded command. A command can have several steps on the leader, each with its
/// own timeout. If they take longer than this together, the command is unconfirmed.
const COMMAND_TIME: Duration = Duration::from_secs(25);

impl LeaderClient {
    /// Has the leader carry out a command. If there is no leader, waits up to `time_limit` for one.
    pub(in crate::raft) async fn command(
        &self,
        command: Command,
        time_limit: Duration,
    ) -> Result<CommandOutcome, CommandError> {
        let began = Instant::now();
        let remaining = |limit: Duration| limit.saturating_sub(began.elapsed());
        loop {
            let result = match self.known_leader() {
                KnownLeader::Unknown => Err(Refusal::NotLeader),
                KnownLeader::Me => self.execute(command.clone()).await,
                KnownLeader::Other { id, address } => {
                    self.forward_command(id, &address, command.clone()).await
                }
            };
            match result {
                Ok(outcome) => return Ok(outcome),
                Err(Refusal::NoMember(why)) => return Err(CommandError::NoMember(why)),
                Err(Refusal::Refused(why)) => return Err(CommandError::Refused(why)),
                Err(Refusal::NotYet(why)) => return Err(CommandError::NotYet(why)),
                Err(Refusal::Unconfirmed) => return Err(CommandError::Unconfirmed),
                Err(Refusal::NotLeader)
                    if remaining(time_limit).is_zero() || self.why_not_member().is_some() =>
                {
                    return Err(self.no_leader_error().into());
                }
                Err(Refusal::NotLeader) => {
                    self.wait_for_leader_change(remaining(time_limit)).await?;
                }
            }
        }
    }

    /// Carries out a command on this node, if it leads.
    pub(in crate::raft) async fn execute(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, Refusal> {
        match command {
            Command::Lead(to) => {
                let Leadership { leader, term } =
                    leadership_transfer::transfer(&self.context, to).await?;
                Ok(CommandOutcome::Leadership { leader, term })
            }
            Command::Members => self.members(),
            Command::SetMember { id, peer, voter } => {
                let _guard = self.begin_change()?;
                self.check_incarnation(id, &peer).await?;
                members::set_member(&self.context, id, &peer, voter).await?;
                self.members()
            }
            Command::RemoveMember(id) => {
                let _guard = self.begin_change()?;
                members::remove_member(&self.context, id).await?;
                self.members()
            }
            Command::MayRestart(id) => {
                let why_not = members::why_no_restart(&self.context, id)?;
                Ok(CommandOutcome::Restart(why_not))
            }
        }
    }

    /// Refuses to add the node at `peer` if an earlier node had the same id and other data. Members
    /// that knew the earlier node would never accept the new one, and would wait for it. If `id` is
    /// that of a former member, also refuses while the node at `peer` cannot be asked. A leader
    /// cannot do this check for its own new address: it hands leadership over, and the next leader
    /// checks.
    async fn check_incarnation(&self, id: u64, peer: &str) -> Result<(), Refusal> {
        if members::changes_own_address(&self.context.raft, id, peer) {
            leadership_transfer::transfer(&self.context, None).await?;
            return Err(Refusal::NotLeader);
        }
        match self.context.peers.has_other_data(id, peer).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(Refusal::Refused(format!(
                "node {id} was met before, with other data than the node at {peer} has; start the \
                 new node with an id that was never used"
            ))),
            Err(_) if members::is_member(&self.context.raft, id) => Ok(()),
            Err(why) => Err(Refusal::NotYet(format!(
                "node {id} was a member before, and whether the node at {peer} has its data is not \
                 known yet: {}",
                Chain(&why)
            ))),
        }
    }

    fn members(&self) -> Result<CommandOutcome, Refusal> {
        let (leader, members) = members::members(&self.context)?;
        Ok(CommandOutcome::Members { leader, members })
    }

    /// Takes the lock that allows one membership change at a time. Fails at once if it is held.
    fn begin_change(&self) -> Result<MutexGuard<'_, ()>, Refusal> {
        let busy = |_| Refusal::NotYet("another change of members is under way".into());
        self.membership_change.try_lock().map_err(busy)
    }

    /// Completes a membership change that another leader left unfinished.
    pub(in crate::raft) async fn complete_change(&self) {
        // If another change holds the lock, that change completes the unfinished one first.
        if let Ok(_guard) = self.begin_change()
            && let Err(refusal) = members::complete_change(&self.context.raft).await
        {
            tracing::debug!(
                target: "aspen::raft::client::forward_command",
                "A change of members is still incomplete: {refusal:?}"
            );
        }
    }

    async fn forward_command(
        &self,
        id: u64,
        address: &str,
        command: Command,
    ) -> Result<CommandOutcome, Refusal> {
        let call = Call::Command(command);
        match self.forward(id, address, call, COMMAND_TIME).await {
            Ok(Some(Answer::Commanded(result))) => result,
            Ok(Some(_)) => Err(Refusal::Unconfirmed),
            Ok(None) => Err(Refusal::NotLeader),
            Err(error) => {
                tracing::debug!(
                    target: "aspen::raft::client::forward_command",
                    "A command is unconfirmed: {}", Chain(&error)
                );
                Err(Refusal::Unconfirmed)
            }
        }
    }
}
