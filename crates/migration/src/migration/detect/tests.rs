//! Which data and settings a start accepts, and which it refuses.

#![allow(clippy::unwrap_used)]
use std::collections::BTreeMap;
use std::path::Path;

use super::messages::{self, ExplainedError};
use super::raft_log::log_consistency::LogAndState;
use super::request::ConfiguredNode;
use super::rules::members::{check_initial, check_owner};
use super::start_problem::{LogMismatch, NodeFiles, StartProblem};
use aspen_base::config::values::Backend;
use aspen_base::fs::names::DataDir;
use aspen_base::model::log_records::NodeIdentity;
use aspen_base::model::raft_metadata::{LogId, Membership};
use aspen_base::os::exit::Exit;

fn id(term: u64, index: u64) -> LogId {
    LogId::of(term, 1, index)
}

fn node(id: u64) -> ConfiguredNode {
    ConfiguredNode {
        id,
        members: BTreeMap::new(),
        join: false,
        peer_listen: "127.0.0.1:7000".parse().unwrap(),
    }
}

fn files(dir: &Path) -> NodeFiles {
    let dir = DataDir::new(dir);
    NodeFiles {
        backend: Backend::Sqlite,
        state: dir.sqlite(),
        log: dir.raft_log(),
    }
}

fn explained(error: StartProblem, node: &ConfiguredNode) -> ExplainedError {
    messages::explain(error, &DataDir::new("data"), node)
}

fn checked(
    applied: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    at_applied: Option<LogId>,
) -> Result<(), ExplainedError> {
    let compared = LogAndState {
        applied,
        purged,
        last,
        at_applied,
        ..LogAndState::default()
    };
    let Some(mismatch) = compared.mismatch(Backend::Sqlite) else {
        return Ok(());
    };
    let error = StartProblem::LogMismatch(mismatch, files(Path::new("data")));
    Err(explained(error, &node(1)))
}

#[test]
fn a_log_that_reaches_from_before_to_behind_the_state_machine_fits() {
    let fits = |applied, purged, last, at| {
        checked(applied, purged, last, at).unwrap();
    };
    fits(None, None, None, None);
    fits(None, None, Some(id(1, 9)), None);
    fits(Some(id(1, 9)), None, Some(id(1, 9)), Some(id(1, 9)));
    fits(Some(id(1, 5)), Some(id(1, 5)), Some(id(1, 9)), None);
    fits(
        Some(id(1, 5)),
        Some(id(1, 2)),
        Some(id(2, 9)),
        Some(id(1, 5)),
    );
}

#[test]
fn corruption_is_reported_with_both_positions() {
    let says = |result: Result<(), ExplainedError>, parts: &[&str]| {
        let error = result.unwrap_err();
        assert_eq!(error.exit, Exit::Data);
        let text = error.to_string();
        assert!(text.starts_with("State machine corruption detected: "));
        for part in parts {
            assert!(text.contains(part), "{text}");
        }
    };
    let beyond = checked(Some(id(1, 9)), None, Some(id(1, 5)), None);
    says(beyond, &["term=1, index=9", "ends at term=1, index=5"]);
    let empty = checked(Some(id(1, 9)), None, None, None);
    says(empty, &["term=1, index=9", "ends at nothing"]);
    let before = checked(Some(id(1, 2)), Some(id(1, 5)), Some(id(1, 9)), None);
    says(
        before,
        &[
            "term=1, index=2",
            "purged up to term=1, index=5",
            "put the newer one back",
        ],
    );
    let nothing = checked(None, Some(id(1, 5)), Some(id(1, 9)), None);
    says(nothing, &["applied up to nothing", "term=1, index=5"]);
    let other = checked(Some(id(1, 5)), None, Some(id(2, 9)), Some(id(2, 5)));
    says(
        other,
        &["has applied term=1, index=5", "holds term=2, index=5"],
    );
}

/// A restore refuses the address 0.0.0.0.
#[test]
fn the_command_that_begins_a_new_cluster_names_an_address_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("data");
    let command = |listen: &str, member: Option<&str>| {
        let node = ConfiguredNode {
            members: BTreeMap::from_iter(member.map(|address| (2, address.to_owned()))),
            peer_listen: listen.parse().unwrap(),
            ..node(2)
        };
        messages::commands::restore(&files(&dir), &node)
    };
    let at = dir.display();
    let expected = |peer: &str| {
        format!(
            "aspenctl restore --from {at}/state-machine.db --replace --data-dir {at} --node-id 2{peer}"
        )
    };
    for (listen, member, peer) in [
        (
            "0.0.0.0:7000",
            Some("b.example:7000"),
            " --peer b.example:7000",
        ),
        ("10.0.0.2:7000", None, " --peer 10.0.0.2:7000"),
        ("0.0.0.0:7000", None, ""),
    ] {
        let command = command(listen, member);
        assert_eq!(command, expected(peer));
        assert!(!command.contains('\\'), "systemd drops it: {command}");
    }
}

#[test]
fn a_log_that_ends_before_the_snapshot_that_was_just_installed_fits() {
    let installed = |installing| {
        let compared = LogAndState {
            applied: Some(id(2, 9)),
            last: Some(id(1, 5)),
            installing,
            ..LogAndState::default()
        };
        compared.mismatch(Backend::Sqlite).is_none()
    };
    assert!(installed(Some(id(2, 9))));
    assert!(!installed(Some(id(2, 8))));
    assert!(!installed(None));
}

#[test]
fn data_of_another_node_is_refused_with_both_ids() {
    let identity = NodeIdentity {
        node_id: 2,
        cluster_id: "c".into(),
        provisional: false,
        since: None,
    };
    let check = |recorded, id| {
        check_owner(
            recorded,
            &Membership::default(),
            id,
            Path::new("raft-log.redb"),
        )
    };
    assert!(check(Some(&identity), 2).is_ok());
    assert!(check(None, 2).is_ok());
    let error = explained(check(Some(&identity), 1).unwrap_err(), &node(1));
    assert_eq!(error.exit, Exit::Config);
    let text = error.to_string();
    assert!(
        text.contains("node.id is 1") && text.contains("belongs to node 2"),
        "{text}"
    );
}

/// Without this check, openraft refuses a node that is not among the members with a message that reads
/// like a bug of the node, and accepts six voters.
#[test]
fn a_cluster_is_formed_by_its_members_and_by_five_at_most() {
    let check = |ids: std::ops::RangeInclusive<u64>, id| {
        let node = ConfiguredNode {
            members: ids.map(|id| (id, format!("127.0.0.{id}:7000"))).collect(),
            ..node(id)
        };
        check_initial(&node).map_err(|error| explained(error, &node))
    };
    assert!(check(1..=5, 5).is_ok());
    let missing = check(1..=2, 3).unwrap_err();
    assert!(missing.to_string().contains("the nodes 1, 2;"), "{missing}");
    let many = check(1..=6, 1).unwrap_err();
    assert!(many.to_string().contains("names 6 nodes"), "{many}");
    for error in [missing, many] {
        assert_eq!(error.exit, Exit::Config);
    }
}

/// A backup's last entry can have the same log ID as an entry in another cluster's log. The backup must
/// not be taken for the state machine of that log.
#[test]
fn a_state_machine_of_another_cluster_than_the_log_is_refused_unless_a_new_one_begins_with_it() {
    let identity = |since| NodeIdentity {
        node_id: 1,
        cluster_id: "ours".into(),
        provisional: false,
        since,
    };
    let checked = |since, cluster: Option<&str>| {
        let compared = LogAndState {
            applied: Some(id(1, 5)),
            last: Some(id(1, 5)),
            cluster: cluster.map(str::to_owned),
            identity: Some(identity(since)),
            ..LogAndState::default()
        };
        compared.mismatch(Backend::Sqlite)
    };
    for since in [None, Some(5)] {
        let refused = checked(since, Some("theirs"));
        assert!(
            matches!(refused, Some(LogMismatch::OtherCluster { .. })),
            "{since:?}"
        );
    }
    for (since, cluster) in [
        (None, Some("ours")),
        (None, None),
        (Some(6), Some("theirs")),
    ] {
        assert!(checked(since, cluster).is_none(), "{since:?} {cluster:?}");
    }
}
