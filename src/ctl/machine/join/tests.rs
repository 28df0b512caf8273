//! The decisions and plans of `join`, from tables of facts.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::config::MemberConfig;
use super::decision::{JoinAction, JoinDecision};
use super::facts::{AnsweringCluster, JoinFacts, OwnData};
use crate::ctl::machine::plan::Plan;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::samples::{self, assert_steps};
use crate::ctl::machine::steps::FileStep;
use crate::format::wire::api::answers::Member;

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
}

fn member(id: u64) -> Member {
    let address = format!("10.0.0.{id}:7000");
    serde_json::from_value(json!({"id": id, "address": address, "voter": true, "last_heard_ms": 1}))
        .unwrap()
}

fn decide(disk: Disk, others: Others, may_replace: bool) -> Result<JoinDecision, Refusal> {
    let file = samples::note("cluster-upgraded-3").cluster_file().unwrap();
    let with_data = |cluster: &str, works| OwnData {
        exists: true,
        has_files: true,
        cluster_id: Some(cluster.to_owned()),
        works,
        ..OwnData::default()
    };
    let answering = |members| AnsweringCluster {
        id: "ours".to_owned(),
        lines: vec![1, 2],
        members,
    };
    let facts = JoinFacts {
        file: &file,
        line: 3,
        configured_id: 3,
        is_joining: false,
        has_fitting_id: true,
        own: match disk {
            Disk::Empty => OwnData::default(),
            Disk::Working => with_data("ours", true),
            Disk::Stopped => with_data("ours", false),
            Disk::OfOtherCluster => with_data("other", true),
        },
        newest: match others {
            Others::Silent => None,
            Others::WithoutLeader => Some(answering(None)),
            Others::Members(ids) => {
                Some(answering(Some(ids.iter().copied().map(member).collect())))
            }
        },
    };
    facts.decide(may_replace)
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

fn plan(disk: Disk, may_replace: bool, needs_restart: bool) -> Plan {
    let config = MemberConfig {
        settings: samples::config("").settings,
        needs_restart,
        warning: None,
        steps: vec![FileStep::write("/config".into(), String::new(), "Write")],
    };
    let decision = decide(disk, ALL, may_replace).unwrap();
    super::plan::plan(&samples::own_service(), "10.0.0.3:7000", &decision, config)
}

#[test]
fn a_member_is_restarted_only_if_it_must_be_and_is_removed_only_once_it_has_its_new_id() {
    assert_steps(
        &plan(Disk::Working, false, false),
        &["Write", "Reload", "Check its", "Have the cluster store"],
    );
    assert_steps(
        &plan(Disk::Working, false, true),
        &[
            "Keep",
            "Stop",
            "Write",
            "Allow",
            "Enable",
            "Start",
            "Check its",
            "Have the cluster store",
        ],
    );
    assert_steps(
        &plan(Disk::Stopped, true, false),
        &[
            "Keep",
            "Stop",
            "Write",
            "Have the other members remove node 3",
            "Set the data aside",
            "Let the node join only",
            "Allow",
            "Enable",
            "Start",
            "Check its",
            "Have the cluster add",
        ],
    );
}

#[test]
fn a_failure_is_undone_until_the_data_is_set_aside() {
    samples::assert_undone_up_to(
        &plan(Disk::Working, false, true),
        Some("Have the cluster store"),
    );
    samples::assert_undone_up_to(
        &plan(Disk::Stopped, true, false),
        Some("Have the other members remove"),
    );
}
