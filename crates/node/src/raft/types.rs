//! openraft's types for this node, and how they map to the records on disk. The `to_*` functions
//! convert from openraft's types to ours, and the `from_*` functions convert back.
//!
//! Legacy nodes used openraft's defaults for ids, votes and leader ids (`leader_id_adv`), so
//! openraft's types and the records have the same fields. Tests in
//! [`model::entry`](aspen_base::model::entry) compare the encoded records with fixed bytes. The tests
//! below check that openraft's own encoding of these types is the same.
//!
//! [`to_entry`] and [`from_entry`] move a write; they do not encode, decode or copy its keys and
//! values. Two entry types are needed. openraft cannot use our [`Entry`]: openraft borrows a
//! `LeaderId` from each entry, but our [`LogId`] holds `term` and `node_id` as separate fields. The
//! log cannot store openraft's entry, because a new release of openraft could then change the bytes
//! on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::EntryPayload;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::impls::{BasicNode, Vote as RaftVote};

use aspen_base::model::entry::{Entry, Outcome, Payload, Request, Vote};
use aspen_base::model::raft_metadata::{LogId, Membership, NodeAddress, StoredMembership};

openraft::declare_raft_types!(
    /// Node ids are numbers, nodes have one address, requests and outcomes are ours.
    pub(crate) Types:
        D = Request,
        R = Outcome,
);

pub(super) type RaftLeaderId = LeaderId<u64, u64>;
pub(super) type RaftLogId = openraft::LogId<RaftLeaderId>;
pub(super) type RaftEntry = openraft::alias::EntryOf<Types>;
pub(super) type RaftStoredMembership = openraft::StoredMembership<RaftLeaderId, RaftMembership>;
pub(super) type RaftMembership = openraft::Membership<u64, BasicNode>;
pub(super) type RaftSnapshotMeta = openraft::SnapshotMeta<RaftLeaderId, RaftMembership>;

pub(super) fn to_log_id(id: &RaftLogId) -> LogId {
    LogId {
        term: id.committed_leader_id().term,
        node_id: id.committed_leader_id().node_id,
        index: id.index(),
    }
}

pub(super) fn from_log_id(id: LogId) -> RaftLogId {
    let leader = RaftLeaderId {
        term: id.term,
        node_id: id.node_id,
    };
    RaftLogId::new(leader, id.index)
}

pub(super) fn to_vote(vote: &RaftVote<RaftLeaderId>) -> Vote {
    Vote {
        term: vote.leader_id.term,
        node_id: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub(super) fn from_vote(vote: Vote) -> RaftVote<RaftLeaderId> {
    if vote.committed {
        RaftVote::new_committed(vote.term, vote.node_id)
    } else {
        RaftVote::new(vote.term, vote.node_id)
    }
}

pub(super) fn to_entry(entry: RaftEntry) -> Entry {
    Entry {
        log_id: to_log_id(&entry.log_id),
        payload: match entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(request) => Payload::Normal(request),
            EntryPayload::Membership(members) => Payload::Membership(to_membership(&members)),
        },
    }
}

/// Fails if the entry has an invalid membership, such as a voter without an address.
pub(super) fn from_entry(entry: Entry) -> io::Result<RaftEntry> {
    Ok(RaftEntry {
        log_id: from_log_id(entry.log_id),
        payload: match entry.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Normal(request) => EntryPayload::Normal(request),
            Payload::Membership(members) => EntryPayload::Membership(from_membership(&members)?),
        },
    })
}

pub(super) fn to_membership(members: &RaftMembership) -> Membership {
    let nodes = members.nodes().map(|(id, node)| {
        let addr = node.addr.clone();
        (*id, NodeAddress { addr })
    });
    Membership {
        configs: members.get_joint_config().clone(),
        nodes: nodes.collect(),
    }
}

/// The address of each member.
pub(super) fn addresses(members: &RaftStoredMembership) -> BTreeMap<u64, String> {
    let nodes = members.nodes();
    nodes.map(|(id, node)| (*id, node.addr.clone())).collect()
}

fn from_membership(members: &Membership) -> io::Result<RaftMembership> {
    let nodes: BTreeMap<u64, BasicNode> = members
        .nodes
        .iter()
        .map(|(id, node)| (*id, BasicNode::new(&node.addr)))
        .collect();
    if members.configs.is_empty() && nodes.is_empty() {
        return Ok(RaftMembership::default());
    }
    if members.configs.iter().any(BTreeSet::is_empty) {
        let what = "a membership has an empty set of voters";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    RaftMembership::new(members.configs.clone(), nodes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(super) fn to_stored(stored: &RaftStoredMembership) -> StoredMembership {
    StoredMembership {
        log_id: stored.log_id().as_ref().map(to_log_id),
        membership: to_membership(stored.membership()),
    }
}

pub(super) fn from_stored(stored: &StoredMembership) -> io::Result<RaftStoredMembership> {
    let log_id = stored.log_id.map(from_log_id);
    let members = from_membership(&stored.membership)?;
    Ok(RaftStoredMembership::new(log_id, members))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn entry(payload: Payload) -> Entry {
        let log_id = LogId::of(5, 2, 7);
        Entry { log_id, payload }
    }

    #[test]
    fn an_entry_survives_conversion_to_openraft_and_back() {
        let joint = Membership {
            configs: vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
            nodes: (1..=4)
                .map(|id| {
                    let addr = format!("10.0.0.{id}:7000");
                    (id, NodeAddress { addr })
                })
                .collect(),
        };
        let set = Request::Set {
            key: "k".into(),
            value: "v".into(),
        };
        for payload in [
            Payload::Blank,
            Payload::Normal(set),
            Payload::Membership(joint),
        ] {
            let entry = entry(payload);
            let raft = from_entry(entry.clone()).unwrap();
            let theirs = aspen_base::model::raft_metadata::encode_as_consensus_does(&raft).unwrap();
            assert_eq!(theirs, entry.encode().unwrap());
            assert_eq!(to_entry(raft), entry);
        }
    }

    #[test]
    fn openraft_encodes_votes_and_memberships_as_we_do() {
        for committed in [false, true] {
            let vote = Vote {
                term: 5,
                node_id: 2,
                committed,
            };
            let theirs =
                aspen_base::model::raft_metadata::encode_as_consensus_does(&from_vote(vote))
                    .unwrap();
            assert_eq!(theirs, vote.encode().unwrap());
            assert_eq!(to_vote(&from_vote(vote)), vote);
        }
        let stored = StoredMembership {
            log_id: Some(entry(Payload::Blank).log_id),
            membership: Membership {
                configs: vec![BTreeSet::from([1])],
                nodes: BTreeMap::from([(1, NodeAddress { addr: "a:1".into() })]),
            },
        };
        let raft = from_stored(&stored).unwrap();
        let theirs = aspen_base::model::raft_metadata::encode_as_consensus_does(&raft).unwrap();
        let ours = aspen_base::model::raft_metadata::encode_membership(&stored).unwrap();
        assert_eq!(theirs, ours);
        assert_eq!(to_stored(&raft), stored);
    }

    #[test]
    fn a_voter_without_an_address_is_an_error() {
        let members = Membership {
            configs: vec![BTreeSet::from([1])],
            nodes: BTreeMap::new(),
        };
        assert!(from_membership(&members).is_err());
    }

    #[test]
    fn an_empty_set_of_voters_is_an_error() {
        let members = Membership {
            configs: vec![BTreeSet::new()],
            nodes: BTreeMap::new(),
        };
        assert!(from_membership(&members).is_err());
    }
}
