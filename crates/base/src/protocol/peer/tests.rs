//! The encoding of all messages between nodes.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};

use super::*;
use crate::model::entry::{Outcome, UnmetCondition};
use crate::model::raft_metadata::Membership;

const HELLO: &str = concat!(
    r#"{"protocols":[2,2],"cluster":"c","from":2,"to":3,"process":{"incarnation":5,"session":6,"feature_level":1,"starts":4},"#,
    r#""purpose":"requests","provisional":true,"members_at":9,"addresses":["a",""],"#,
    r#""feature_level":1,"admitted":true,"history":[6,7]}"#
);

#[test]
fn the_encoding_of_hello_is_the_same_in_every_version() {
    let hello = Hello {
        protocols: [2, 2],
        cluster: "c".into(),
        from: 2,
        to: 3,
        process: Process {
            incarnation: 5,
            session: 6,
            feature_level: 1,
            starts: 4,
        },
        purpose: Purpose::Requests,
        provisional: true,
        members_at: Some(9),
        addresses: ["a".into(), String::new()],
        feature_level: 1,
        admitted: true,
        history: vec![6, 7],
        http: None,
        members: Vec::new(),
        knows_replaced: false,
    };
    assert_eq!(serde_json::to_string(&hello).unwrap(), HELLO);
    let later = HELLO.replace(
        "{\"protocols\":[2,2]",
        "{\"new\":{\"x\":[1]},\"protocols\":[2,2]",
    );
    assert_eq!(serde_json::from_str::<Hello>(&later).unwrap(), hello);
    let least = HELLO.split(",\"purpose\"").next().unwrap();
    let least: Hello = serde_json::from_str(&format!("{least}}}")).unwrap();
    assert_eq!((least.purpose, least.members_at), (Purpose::Requests, None));
}

#[test]
fn a_false_length_allocates_no_memory() {
    let lie = [4, 0, 0, 0, 255, 255, 255, 255, 255, 255, 255, 127];
    assert!(decode::<Call>(&lie).is_err());
    assert!(decode::<Append>(&[255; 64]).is_err());
}

const VOTE: Vote = Vote {
    term: 5,
    node_id: 2,
    committed: true,
};
const AT: LogId = LogId::of(5, 2, 7);

/// One line for each message. Each message must round-trip.
fn lines<T>(name: &str, messages: &[T]) -> String
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let mut lines = String::new();
    for message in messages {
        let bytes = encode(message).unwrap();
        assert_eq!(&decode::<T>(&bytes).unwrap(), message);
        write!(lines, "{name} ").unwrap();
        for byte in bytes {
            write!(lines, "{byte:02x}").unwrap();
        }
        lines.push('\n');
    }
    lines
}

/// The same for an enum, of which there is one of each kind.
fn all<T>(name: &str, messages: &[T]) -> String
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let count = u32::try_from(messages.len()).unwrap();
    let reason = decode::<T>(&count.to_le_bytes()).unwrap_err();
    let reason = crate::telemetry::Chain(&reason).to_string();
    assert!(
        reason.ends_with(&format!("variant index 0 <= i < {count}")),
        "{name}: {reason}"
    );
    lines(name, messages)
}

fn calls() -> Vec<Call> {
    let candidacy = Candidacy {
        vote: VOTE,
        last_log_id: Some(AT),
        transfer: true,
    };
    vec![
        Call::Vote(candidacy),
        Call::PreVote(candidacy),
        Call::Transfer {
            from: VOTE,
            to: 3,
            last_log_id: None,
        },
        Call::Unused3,
        Call::Unused4,
        Call::Command(Command::Members),
        Call::LeaseRead,
        Call::Disk,
        Call::DigestsAt(7),
        Call::Compared(Comparison {
            at: 7,
            groups: vec![vec![1, 2], vec![3]],
        }),
        Call::Condition,
        Call::ReadIndex(Some(VOTE)),
        Call::LastVote,
        Call::Write(vec![(Request::Delete { key: "k".into() }, Some(7))]),
    ]
}

fn commands() -> Vec<Command> {
    vec![
        Command::Lead(Some(3)),
        Command::Members,
        Command::SetMember {
            id: 3,
            peer: "h:1".into(),
            voter: true,
        },
        Command::RemoveMember(3),
        Command::MayRestart(3),
        Command::RaiseLevel(1),
    ]
}

fn responses() -> Vec<PeerResponse> {
    vec![
        PeerResponse::Voted {
            vote: VOTE,
            granted: true,
            last_log_id: Some(AT),
        },
        PeerResponse::Transferred(Transferred::Accepted),
        PeerResponse::Written(vec![WriteResult::NotLeader]),
        PeerResponse::ReadIndex(Some(AT)),
        PeerResponse::Commanded(Err(CommandRefusal::NotLeader)),
        PeerResponse::NoMember(7),
        PeerResponse::Disk {
            writes: true,
            leads: false,
        },
        PeerResponse::Digests(DigestReply::Reading),
        PeerResponse::Noted,
        PeerResponse::Condition(MemberCondition {
            version: "v".into(),
            backend: "b".into(),
            applied: Some(7),
            free_bytes: None,
            last_backup: None,
        }),
        PeerResponse::LastVote(Some(VOTE)),
    ]
}

fn commanded() -> Vec<CommandOutcome> {
    vec![
        CommandOutcome::Leadership { leader: 3, term: 5 },
        CommandOutcome::Members {
            leader: 2,
            members: vec![MemberState {
                id: 3,
                address: "h:1".into(),
                voter: true,
                lag: Some(1),
                last_heard_ms: None,
            }],
        },
        CommandOutcome::Restart(Some("no".into())),
        CommandOutcome::LevelRaised,
    ]
}

fn refusals() -> Vec<CommandRefusal> {
    vec![
        CommandRefusal::NotLeader,
        CommandRefusal::NoMember("a".into()),
        CommandRefusal::Refused("b".into()),
        CommandRefusal::NotYet("c".into()),
        CommandRefusal::Unconfirmed,
        CommandRefusal::NewcomerUnreachable("d".into()),
    ]
}

fn results() -> Vec<WriteResult> {
    vec![
        WriteResult::Written {
            index: 7,
            outcome: Outcome::Done { deleted: 1 },
        },
        WriteResult::NotLeader,
        WriteResult::DiskFull("a".into()),
        WriteResult::Unconfirmed,
        WriteResult::Locked("b".into()),
        WriteResult::Stalled("c".into()),
        WriteResult::Forgotten,
        WriteResult::Corrupt("d".into()),
    ]
}

fn outcomes() -> Vec<Outcome> {
    let current = Some("v".to_owned());
    vec![
        Outcome::Done { deleted: 1 },
        Outcome::Conflict {
            current: current.clone(),
        },
        Outcome::ReplayedDone {
            index: 7,
            deleted: 1,
        },
        Outcome::ReplayedConflict { index: 7, current },
        Outcome::KeyReused,
        Outcome::LargeConflict,
        Outcome::ReplayedLargeConflict { index: 7 },
        Outcome::Unmet(UnmetCondition::new("k".into(), None)),
        Outcome::ReplayedUnmet {
            index: 7,
            condition: UnmetCondition::new("k".into(), None),
        },
    ]
}

fn snapshot() -> SnapshotHead {
    SnapshotHead {
        vote: VOTE,
        last_applied: Some(AT),
        membership: StoredMembership {
            log_id: Some(AT),
            membership: Membership::default(),
        },
        cluster: Some("c".into()),
        feature_level: 1,
        bytes: 9,
        digest: 8,
    }
}

/// The messages of the previous release's protocol, and those that this release adds. A change to one
/// of these lines breaks every cluster during its upgrade.
const KNOWN: [&str; 2] = [
    include_str!("../../../../../tests/fixtures/messages/protocol-5.txt"),
    include_str!("../../../../../tests/fixtures/messages/protocol-6.txt"),
];

#[test]
fn the_encoding_of_every_message_is_stable() {
    let append = Append {
        vote: VOTE,
        prev: Some(AT),
        committed: None,
        entries: vec![Entry {
            log_id: AT,
            payload: crate::model::entry::Payload::Blank,
        }],
    };
    let digest_replies = [
        DigestReply::Reading,
        DigestReply::NotThere,
        DigestReply::Digests([(1, 2), (3, 4)]),
    ];
    let transferred = [
        Transferred::Accepted,
        Transferred::VoteChanged(VOTE),
        Transferred::Behind(Some(AT)),
    ];
    let appended = [
        Appended::Upto(Some(AT)),
        Appended::Conflict(AT),
        Appended::HigherVote(VOTE),
    ];
    let process = Process {
        incarnation: 5,
        session: 6,
        feature_level: 1,
        starts: 4,
    };
    let verdicts = [
        Verdict::Refused("a".into()),
        Verdict::OtherCluster("b".into()),
        Verdict::Again,
        Verdict::Accepted {
            protocol: 2,
            process,
            cluster: "c".into(),
            agreed: true,
            history: vec![6],
            http: None,
            barred: None,
        },
        Verdict::Barred("d".into()),
        Verdict::Migrating(MigrationProgress {
            percent: 37,
            seconds_left: Some(240),
        }),
    ];
    let verdicts = verdicts.map(|verdict| {
        let text = serde_json::to_string(&verdict).unwrap();
        assert_eq!(serde_json::from_str::<Verdict>(&text).unwrap(), verdict);
        format!("Verdict {text}\n")
    });
    let encoded = [
        verdicts.concat(),
        all("Call", &calls()),
        all("Command", &commands()),
        all("Answer", &responses()),
        all("CommandOutcome", &commanded()),
        all("Refusal", &refusals()),
        all("WriteResult", &results()),
        all("Outcome", &outcomes()),
        // The fixture has an earlier name of `DigestReply`.
        all("HeldData", &digest_replies),
        all("Transferred", &transferred),
        lines("Append", &[append]),
        all("Appended", &appended),
        lines("SnapshotHead", &[snapshot()]),
        all(
            "SnapshotAnswer",
            &[SnapshotResponse::From(9), SnapshotResponse::Done(VOTE)],
        ),
    ];
    let (encoded, known) = (encoded.concat(), KNOWN.concat());
    // Each file has all kinds of messages.
    let in_any_order =
        |text: &str| -> BTreeSet<String> { text.lines().map(str::to_owned).collect() };
    assert!(in_any_order(&encoded) == in_any_order(&known), "{encoded}");
}
