//! Commands of operators, which the leader carries out.

use std::time::Duration;

use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::{Route, Router};
use crate::raft::identity::peer_identities::ProcessClass;
use crate::raft::liveness::leadership_transfer;
use crate::raft::membership::{change, own_address};
use crate::raft::network::handshake::{HandshakeError, sanitize};
use crate::raft::timing::COMMAND_TIME;
use crate::raft::{CommandError, Leadership};
use aspen_base::protocol::api::responses::NEWCOMER_UNREACHABLE;
use aspen_base::protocol::peer::{Call, Command, CommandOutcome, CommandRefusal, PeerResponse};
use aspen_base::telemetry::Chain;

impl Router {
    /// Has the leader carry out a command. If there is no leader, waits up to `time_limit` for one.
    pub(crate) async fn command(
        &self,
        command: Command,
        time_limit: Duration,
    ) -> Result<CommandOutcome, CommandError> {
        let began = Instant::now();
        let remaining = |limit: Duration| limit.saturating_sub(began.elapsed());
        loop {
            let result = match self.route() {
                Route::Unknown => Err(CommandRefusal::NotLeader),
                Route::Me => self.execute(command.clone()).await,
                Route::Other { id, address } => {
                    self.forward_command(id, &address, command.clone()).await
                }
            };
            match result {
                Ok(outcome) => return Ok(outcome),
                Err(CommandRefusal::NoMember(reason)) => {
                    return Err(CommandError::NoMember(reason));
                }
                Err(CommandRefusal::Refused(reason)) => return Err(CommandError::Refused(reason)),
                Err(CommandRefusal::NotYet(reason)) => return Err(CommandError::NotYet(reason)),
                Err(CommandRefusal::NewcomerUnreachable(reason)) => {
                    return Err(CommandError::NewcomerUnreachable(reason));
                }
                Err(CommandRefusal::Unconfirmed) => return Err(CommandError::Unconfirmed),
                Err(CommandRefusal::NotLeader)
                    if remaining(time_limit).is_zero() || self.inactive_reason().is_some() =>
                {
                    return Err(self.no_leader_error().into());
                }
                Err(CommandRefusal::NotLeader) => {
                    self.wait_for_leader_change(remaining(time_limit)).await?;
                }
            }
        }
    }

    /// Carries out a command on this node, if it leads.
    pub(crate) async fn execute(&self, command: Command) -> Result<CommandOutcome, CommandRefusal> {
        match command {
            Command::Lead(to) => {
                let Leadership { leader, term } =
                    leadership_transfer::transfer(&self.context, to).await?;
                Ok(CommandOutcome::Leadership { leader, term })
            }
            Command::Members => self.members(),
            Command::RaiseLevel(level) => self.raise_level(level).await,
            Command::SetMember { id, peer, voter } => {
                let _guard = self.begin_change()?;
                let is_there = self.check_node(id, &peer, voter).await?;
                if !change::is_member(&self.context.raft, id) {
                    own_address::prepare_for(&self.context, &peer).await?;
                }
                change::set_member(&self.context, id, &peer, voter, is_there).await?;
                self.members()
            }
            Command::RemoveMember(id) => {
                let _guard = self.begin_change()?;
                change::remove_member(&self.context, id).await?;
                self.members()
            }
            Command::MayRestart(id) => {
                let reason = change::restart_blocker(&self.context, id).await?;
                Ok(CommandOutcome::Restart(reason))
            }
        }
    }

    /// Checks whether the node at `peer` can be member `id`. Returns whether the node answered. It does
    /// not always have to: a learner may be added, and an address changed, before the node runs there.
    ///
    /// Refuses the node if an earlier node had the same ID and other data. Members that knew the
    /// earlier node would never accept the new node, and would wait for it. So a node with the ID of a
    /// former member must answer. A leader has no record of its own identity. If its own address is to
    /// change and it does not find itself at the new address, it transfers leadership, and the next
    /// leader does the check.
    async fn check_node(&self, id: u64, peer: &str, voter: bool) -> Result<bool, CommandRefusal> {
        let (raft, local) = (&self.context.raft, self.context.peers.local());
        let identify = self.context.peers.identify_at(id, peer);
        if id == local.id() {
            if !change::changes_own_address(raft, id, peer) {
                return Ok(false);
            }
            if identify.await.is_ok_and(|it| it.process == local.process()) {
                return Ok(true);
            }
            leadership_transfer::transfer(&self.context, None).await?;
            return Err(CommandRefusal::NotLeader);
        }
        let refused = |reason: String| Err(CommandRefusal::Refused(reason));
        // Until the cluster has agreed on its ID, every joining node refuses the handshake.
        let was_provisional = local.cluster.is_provisional();
        let error = match identify.await {
            Ok(found)
                if local.known.classify(id, found.process, &[]) == ProcessClass::OtherData =>
            {
                return refused(format!(
                    "node {id} was met before, with other data than the node at {peer} has; start \
                     the new node with an id that was never used"
                ));
            }
            Ok(found) => match found.barred {
                Some(reason) => {
                    return refused(format!(
                        "the node at {peer} is barred: {}",
                        sanitize(&reason)
                    ));
                }
                None => return Ok(true),
            },
            Err(error) => error,
        };
        // Report an impossible change first, so that the operator does not fix the node in vain.
        change::check_member(
            &leadership_transfer::leader_metrics(raft)?,
            id,
            peer,
            voter,
            false,
        )?;
        let reason = Chain(&error);
        let is_former = local.known.is_recorded(id) && !change::is_member(raft, id);
        match error {
            HandshakeError::OtherCluster(_) => refused(format!(
                "the node at {peer} belongs to another cluster; a node that starts without \
                 cluster.join = true forms its own. If its data is not needed, stop it, empty its \
                 data directory, and start it with cluster.join = true"
            )),
            HandshakeError::Refused(_) if was_provisional && !is_former => Ok(false),
            HandshakeError::Refused(_) if was_provisional => Err(CommandRefusal::NotYet(
                "the cluster has agreed on no id yet. Repeat the request".into(),
            )),
            HandshakeError::Refused(_) => refused(format!("the node at {peer} has {reason}")),
            _ if is_former || voter && !change::is_voter(raft, id) => {
                Err(CommandRefusal::NewcomerUnreachable(format!(
                    "node {id} at {peer} cannot be reached: {reason}. It {NEWCOMER_UNREACHABLE}, with \
                 cluster.join = true and that address as its cluster.peer_listen. If it has \
                 started without cluster.join, it has formed a cluster of its own: stop it, and \
                 move its data away first"
                )))
            }
            _ => Ok(false),
        }
    }

    fn members(&self) -> Result<CommandOutcome, CommandRefusal> {
        let (leader, members) = change::members(&self.context)?;
        Ok(CommandOutcome::Members { leader, members })
    }

    /// Takes the lock that allows one membership change at a time. Fails at once if it is held.
    fn begin_change(&self) -> Result<MutexGuard<'_, ()>, CommandRefusal> {
        let busy = |_| CommandRefusal::NotYet("another change of members is under way".into());
        self.membership_change.try_lock().map_err(busy)
    }

    /// Completes a membership change that another leader left unfinished.
    pub(crate) async fn complete_change(&self) {
        // If another change holds the lock, that change completes the unfinished one first.
        if let Ok(_guard) = self.begin_change()
            && let Err(refusal) = change::complete_change(&self.context.raft).await
        {
            tracing::debug!(
                target: "aspen::raft::router",
                "A change of members is still incomplete: {refusal:?}"
            );
        }
    }

    async fn forward_command(
        &self,
        id: u64,
        address: &str,
        command: Command,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let call = || Some(Call::Command(command));
        match self.forward(id, address, call, COMMAND_TIME).await {
            Ok(Some(PeerResponse::Commanded(result))) => result,
            Ok(Some(_)) => Err(CommandRefusal::Unconfirmed),
            Ok(None) => Err(CommandRefusal::NotLeader),
            Err(error) => {
                tracing::debug!(
                    target: "aspen::raft::router",
                    "A command is unconfirmed: {}", Chain(&error)
                );
                Err(CommandRefusal::Unconfirmed)
            }
        }
    }
}
