//! The decisions and plans of `join`, from tables of facts.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::config::MemberConfig;
use super::decision::{JoinAction, JoinDecision};
use super::facts::{JoinFacts, JoinRequest, NodeState, OwnData};
use super::probe::{ProbeResults, Problem};
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::history::{self, MemberHistory, Subject};
use crate::host::cluster::survey::{Corrections, RunningCluster};
use crate::host::plan::Plan;
use crate::host::plan::step_names::{assert_steps, assert_undone_up_to};
use crate::host::refusal::Refusal;
use crate::host::samples::{self, cluster_file as file};
use crate::host::steps::FileStep;
use aspen_base::config::known_members::KnownMembers;
use aspen_base::config::values::Secret;
use aspen_base::protocol::api::responses::Member;

/// What the third machine holds.
#[derive(Clone, Copy, Debug)]
enum Disk {
    Empty,
    Working,
    Stopped,
    OfOtherCluster,
}

/// What answers at the addresses in the file.
#[derive(Clone, Copy, Debug)]
enum Others {
    Silent,
    WithoutLeader,
    Members(&'static [u64]),
    /// These members, after the last one was removed.
    Without(&'static [u64], u64),
}

fn member(id: u64) -> Member {
    let address = format!("10.0.0.{id}:7000");
    serde_json::from_value(json!({"id": id, "address": address, "voter": true, "last_heard_ms": 1}))
        .unwrap()
}

fn facts(disk: Disk, others: Others) -> JoinFacts {
    let with_data = |cluster: &str, node| OwnData {
        exists: true,
        has_files: true,
        cluster_id: Some(cluster.to_owned()),
        node,
        ..OwnData::default()
    };
    let responding = |ids: Option<&[u64]>, former: &[u64]| RunningCluster {
        id: "ours".to_owned(),
        lines: [1, 2].into(),
        members: ids.map(|ids| ids.iter().copied().map(member).collect()),
        former: former.iter().copied().collect(),
        ..RunningCluster::default()
    };
    let in_force = history::values_of(&file());
    JoinFacts {
        file: file(),
        corrections: Corrections::default(),
        line: 3,
        configured_id: 3,
        is_joining: false,
        own: match disk {
            Disk::Empty => OwnData::default(),
            Disk::Working => with_data("ours", NodeState::Works),
            Disk::Stopped => with_data("ours", NodeState::Down),
            Disk::OfOtherCluster => with_data("other", NodeState::Works),
        },
        history: MemberHistory {
            fingerprints: history::fingerprints(&in_force),
            in_force,
            is_complete: true,
        },
        known: KnownMembers::default(),
        in_copy: history::Values::new(),
        rotating: Vec::new(),
        unfinished: None,
        cluster: match others {
            Others::Silent => None,
            Others::WithoutLeader => Some(responding(None, &[])),
            Others::Members(ids) => Some(responding(Some(ids), &[])),
            Others::Without(ids, removed) => Some(responding(Some(ids), &[removed])),
        },
        probes: ProbeResults::default(),
    }
}

fn decide(disk: Disk, others: Others, may_replace: bool) -> Result<JoinDecision, Refusal> {
    facts(disk, others).decide(JoinRequest {
        may_replace,
        ..JoinRequest::default()
    })
}

const ALL: Others = Others::Members(&[1, 2, 3]);

#[test]
fn a_machine_founds_keeps_or_joins_by_its_data_and_by_who_answers() {
    use JoinAction::{Found, Join, Keep};
    for (disk, others, may_replace, expected) in [
        (Disk::Empty, Others::Silent, false, (Found, 3, None)),
        (Disk::Stopped, Others::Silent, false, (Keep, 3, None)),
        (Disk::Working, ALL, false, (Keep, 3, None)),
        (Disk::Working, ALL, true, (Keep, 3, None)),
        (
            Disk::Empty,
            Others::Members(&[1, 2]),
            false,
            (Join, 3, None),
        ),
        (Disk::Empty, ALL, true, (Join, 4, Some(3))),
        (Disk::Stopped, ALL, true, (Join, 4, Some(3))),
        (
            Disk::Empty,
            Others::Without(&[1, 2, 3], 4),
            true,
            (Join, 5, Some(3)),
        ),
        (
            Disk::Working,
            Others::Without(&[1, 2], 3),
            true,
            (Join, 4, None),
        ),
        (
            Disk::OfOtherCluster,
            Others::Members(&[1]),
            true,
            (Join, 3, None),
        ),
    ] {
        let decision = decide(disk, others, may_replace).unwrap();
        let found = (decision.action, decision.id, decision.removes);
        assert_eq!(found, expected, "{disk:?} {others:?} {may_replace}");
    }
}

#[test]
fn no_data_is_given_up_unasked_or_without_a_leader() {
    for (disk, others, may_replace, part) in [
        (Disk::Empty, ALL, false, "its data is gone"),
        (Disk::OfOtherCluster, ALL, false, "With --replace"),
        (
            Disk::Stopped,
            Others::Without(&[1, 2], 3),
            false,
            "stays removed",
        ),
        (
            Disk::Empty,
            Others::Without(&[1, 2], 3),
            false,
            "stays removed",
        ),
        (
            Disk::Stopped,
            Others::Silent,
            true,
            "no cluster with a leader",
        ),
        (
            Disk::Empty,
            Others::WithoutLeader,
            false,
            "no cluster with a leader",
        ),
    ] {
        let refusal = decide(disk, others, may_replace).err().unwrap().to_string();
        assert!(refusal.contains(part), "{disk:?} {others:?}: {refusal}");
    }
}

#[test]
fn no_cluster_is_founded_if_there_is_a_sign_of_one() {
    for (problem, part) in [
        (Problem::Rejects("401".to_owned()), "aspenctl cluster-file"),
        (Problem::Untrusted("expired".to_owned()), "expired"),
        (Problem::Unusable("db1:8080".to_owned()), "db1:8080"),
    ] {
        let mut facts = facts(Disk::Empty, Others::Silent);
        facts.probes.problems = vec![(1, Problem::Silent("down".to_owned())), (2, problem)];
        let refusal = facts
            .decide(JoinRequest::default())
            .err()
            .unwrap()
            .to_string();
        assert!(
            refusal.contains(part) && !refusal.contains("no cluster"),
            "{refusal}"
        );
    }
    let mut facts = facts(Disk::Empty, Others::Silent);
    facts.file.cluster_id = Some("ours".to_owned());
    assert!(matches!(
        facts.decide(JoinRequest::default()),
        Err(Refusal::NoLeader(_))
    ));
}

#[test]
fn the_file_that_founded_a_cluster_founds_no_other_once_that_has_changed() {
    let mut grown = facts(Disk::Empty, Others::Silent);
    grown.known.members = file().members;
    grown.file.members.retain(|id, _| *id == 3);
    assert!(matches!(
        grown.decide(JoinRequest::default()),
        Err(Refusal::NoLeader(_))
    ));
    let mut rotated = facts(Disk::Empty, Others::Silent);
    rotated
        .history
        .in_force
        .insert(Subject::Token, "newer".to_owned());
    assert!(matches!(
        rotated.decide(JoinRequest::default()),
        Err(Refusal::OutdatedFile(_))
    ));
    // The same settings, in a founding that was interrupted.
    rotated.in_copy = history::values_of(&file());
    assert!(rotated.decide(JoinRequest::default()).is_ok());
}

/// What a founder that release 0.5.0 has set up, or a later member, makes of a file after `edit`.
fn verdict(is_founder: bool, edit: impl FnOnce(&mut JoinFacts)) -> String {
    let mut facts = facts(Disk::Working, ALL);
    facts.history.is_complete = is_founder;
    edit(&mut facts);
    match facts.decide(JoinRequest::default()) {
        Ok(decision) => Vec::from_iter(decision.changes.iter().map(ToString::to_string)).join("; "),
        Err(refusal) => refusal.to_string(),
    }
}

#[test]
fn a_change_is_applied_only_if_it_is_known_to_be_deliberate() {
    let new = || Secret::new("a-value-that-nobody-has-had-so-far");
    let new_token = |facts: &mut JoinFacts| facts.file.token = Some(new());
    let new_port = |facts: &mut JoinFacts| {
        facts.file.members.get_mut(&1).unwrap().http = Some("10.0.0.1:81".to_owned())
    };
    let new_file = |facts: &mut JoinFacts| {
        new_token(facts);
        facts.file.secret = new();
        facts.file.admin_token = Some(new());
        facts.file.ca.as_mut().unwrap().certificate.push(0);
    };
    let in_current_file = |facts: &mut JoinFacts| {
        history::record(&mut facts.file);
        new_token(facts);
    };
    let rotated = |facts: &mut JoinFacts| {
        drop(
            facts
                .history
                .in_force
                .insert(Subject::Token, "newer".to_owned()),
        )
    };
    for (found, part) in [
        (
            verdict(false, in_current_file),
            "another http.token, which replaces",
        ),
        (verdict(true, new_token), "may be out of date"),
        (verdict(true, rotated), "it has a former http.token"),
        (verdict(true, new_port), "API address of member 1 changes"),
        (verdict(false, new_port), "may be out of date"),
        (verdict(true, new_file), "another CA, which replaces"),
        (verdict(false, new_file), "may be out of date"),
        (
            verdict(true, |facts| facts.file.token = None),
            "never removes",
        ),
    ] {
        assert!(found.contains(part), "{part}: {found}");
    }
    assert_eq!(verdict(false, |_| ()), "");
}

#[test]
fn a_file_begins_and_ends_a_rotation_but_brings_no_revoked_token_back() {
    let pair = |text: &str| {
        let values = Vec::from_iter(text.split(' ').map(Secret::new));
        CredentialPair::new(&values[0], values.get(1))
    };
    for (own, listed, expected) in [
        ("old", "old new", Some("old new")),
        ("old new", "old new", Some("old new")),
        ("old new", "old", Some("old new")),
        ("old new", "new", Some("new")),
        ("old", "old revoked", None),
        ("old new", "old other", None),
        ("old new", "other", None),
        ("old new", "new old", None),
    ] {
        let mut facts = facts(Disk::Working, ALL);
        let history = &mut facts.history;
        history.in_force.insert(Subject::Token, "old".to_owned());
        let had = ["old", "revoked"].map(|it| history::fingerprint(Subject::Token, it));
        history.fingerprints.extend(had);
        if pair(own).second.is_some() {
            facts.rotating.push((Credential::Token, pair(own)));
        }
        Credential::Token.set_in_file(&mut facts.file, pair(listed));
        let decision = facts.decide(JoinRequest::default()).ok();
        let applied = decision.and_then(|it| Credential::Token.of_file(&it.file));
        assert_eq!(applied, expected.map(pair), "{own}, {listed}");
    }
}

#[test]
fn without_a_leader_a_replaced_member_moves_only_by_a_line_with_its_present_id() {
    // Node 4 has replaced node 1, which the configuration still lists.
    let with_moved = |id, is_export| {
        let mut facts = facts(Disk::Stopped, Others::WithoutLeader);
        let line = facts.file.members.remove(&1).unwrap();
        facts.own.peers = [(4, line.peer.clone()), (3, member(3).address)].into();
        facts.file.members.insert(id, line);
        facts.file.cluster_id = Some("ours".to_owned());
        if is_export {
            history::record(&mut facts.file);
        }
        facts.file.members.get_mut(&id).unwrap().peer = "10.0.1.1:7000".to_owned();
        facts.decide(JoinRequest::default())
    };
    assert_eq!(with_moved(4, true).unwrap().overridden, [4]);
    assert!(matches!(with_moved(4, false), Err(Refusal::SuspectFile(_))));
    assert!(matches!(
        with_moved(1, true),
        Err(Refusal::UnlistedMembers(_))
    ));
}

fn plan(disk: Disk, may_replace: bool, needs_restart: bool) -> Plan {
    let config = MemberConfig {
        settings: samples::config("").settings,
        needs_restart,
        is_in_force: false,
        has_current_copy: false,
        warning: None,
        has_own_certificate: false,
        steps: vec![FileStep::write("/config".into(), String::new(), "Write")],
    };
    let decision = decide(disk, ALL, may_replace).unwrap();
    super::plan::plan(&samples::own_service(), 3, &decision, config)
}

#[test]
fn a_member_is_restarted_only_if_it_must_be_and_is_removed_only_once_its_successor_runs() {
    assert_steps(
        &plan(Disk::Working, false, false),
        &[
            "Write",
            "Reload",
            "AwaitNode",
            "AwaitCredentials",
            "AddMember None",
        ],
    );
    assert_steps(
        &plan(Disk::Working, false, true),
        &[
            "Guard",
            "Stop",
            "Write",
            "Unguard",
            "Enable",
            "Start",
            "AwaitNode",
            "AwaitCredentials",
            "AddMember None",
        ],
    );
    assert_steps(
        &plan(Disk::Stopped, true, false),
        &[
            "Write /etc/credstore/aspen-node.join.json",
            "Guard",
            "Stop",
            "Write",
            "Create",
            "SetAside",
            "AssignCluster",
            "Unguard",
            "Enable",
            "Start",
            "AwaitNode",
            "AwaitCredentials",
            "RemoveMember 3",
            "AddMember Some(Voter)",
            "Remove /etc/credstore/aspen-node.join.json",
        ],
    );
}

#[test]
fn a_failure_is_undone_until_the_cluster_removes_the_former_member() {
    assert_undone_up_to(&plan(Disk::Working, false, true), Some("AddMember None"));
    assert_undone_up_to(&plan(Disk::Stopped, true, false), Some("AwaitCredentials"));
}
