//! Replaces the set of voters by one promotion or removal at a time, so that each step passes the
//! leader's checks.
//!
//! Promotions come first, as far as [`MAX_VOTERS`] allows. Unreachable voters leave before the
//! others, which keeps a majority available. This node leaves last: afterwards the leader takes no
//! command from it.

use std::collections::BTreeSet;

use super::Node;
use crate::raft::membership::limits::MAX_VOTERS;
use crate::raft::{CommandError, Member, Members};

impl Node {
    /// Promotes the learners that are in `voters`, and removes the voters that are not. `members` is the
    /// leader's current list. After an error, the completed steps stay in effect.
    pub(crate) async fn set_voters(
        &self,
        mut members: Members,
        voters: &BTreeSet<u64>,
    ) -> Result<Members, CommandError> {
        for member in plan(&members, voters, self.0.options.id)? {
            let peer = self.peer_address(&member);
            members = if member.voter {
                self.remove_member(member.id).await?
            } else {
                self.set_member(member.id, peer, true).await?
            };
        }
        if members.voters() != *voters {
            let reason = "another request changed the voters meanwhile: look at /status";
            return Err(CommandError::NotYet(reason.into()));
        }
        Ok(members)
    }
}

/// The learners to promote and the voters to remove, in the order of the steps.
fn plan(
    members: &Members,
    voters: &BTreeSet<u64>,
    own_id: u64,
) -> Result<Vec<Member>, CommandError> {
    if !(1..=MAX_VOTERS).contains(&voters.len()) {
        let reason = format!("a cluster needs 1 to {MAX_VOTERS} voters");
        return Err(CommandError::Refused(reason));
    }
    let all = || members.members.iter();
    if let Some(id) = voters.iter().find(|id| all().all(|it| it.id != **id)) {
        let reason = format!("node {id} is not a member; add it as a learner first");
        return Err(CommandError::NoMember(reason));
    }
    let changing = all().filter(|it| it.voter != voters.contains(&it.id));
    let (mut leaving, joining): (Vec<_>, Vec<_>) = changing.cloned().partition(|it| it.voter);
    leaving.sort_by_key(|it| (it.id == own_id, it.reachable));
    let (mut leaving, mut steps) = (leaving.into_iter(), Vec::new());
    let mut count = members.voters().len();
    for learner in joining {
        while count >= MAX_VOTERS {
            if learner.reachable != Some(true) {
                let reason = format!("node {} does not answer the leader", learner.id);
                return Err(CommandError::NotYet(reason));
            }
            let Some(voter) = leaving.next().filter(|it| it.id != own_id) else {
                return Err(CommandError::Refused(format!(
                    "{MAX_VOTERS} voters are the maximum, so this node must leave before it is \
                     replaced; send the request to a node that stays"
                )));
            };
            steps.push(voter);
            count -= 1;
        }
        steps.push(learner);
        count += 1;
    }
    steps.extend(leaving);
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The plan of node 1, if the first `voters` of eight members vote, and 3 and 8 are down.
    fn order(voters: u64, wanted: &[u64]) -> Option<Vec<u64>> {
        let member = |id| Member {
            id,
            voter: id <= voters,
            reachable: Some(id != 3 && id != 8),
            ..Member::default()
        };
        let members = Members {
            leader: Some(1),
            members: (1..=8).map(member).collect(),
        };
        let steps = plan(&members, &wanted.iter().copied().collect(), 1).ok()?;
        Some(steps.iter().map(|member| member.id).collect())
    }

    #[test]
    fn learners_join_first_then_unreachable_voters_leave_and_this_node_last() {
        assert_eq!(order(3, &[1, 2, 3]), Some(vec![]));
        assert_eq!(order(3, &[4]), Some(vec![4, 3, 2, 1]));
        assert_eq!(order(3, &[4, 5, 6]), Some(vec![4, 5, 3, 6, 2, 1]));
        assert_eq!(order(5, &[1, 4, 5, 6, 7]), Some(vec![3, 6, 2, 7]));
    }

    #[test]
    fn a_change_that_cannot_be_completed_does_not_begin() {
        assert_eq!(order(3, &[]), None);
        assert_eq!(order(3, &[1, 9]), None);
        assert_eq!(order(3, &[1, 2, 3, 4, 5, 6]), None);
        assert_eq!(order(5, &[2, 3, 4, 5, 6]), None);
        assert_eq!(order(5, &[1, 2, 3, 4, 8]), None);
    }
}
