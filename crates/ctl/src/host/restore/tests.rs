//! The plans of `restore --replace`.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use super::members::{FormerCluster, MemberSources};
use super::plan::{RestoreFacts, plan};
use crate::connection::explore::Clusters;
use crate::host::plan::step_names::{assert_order, assert_steps, assert_undone_up_to};
use crate::host::samples;
use aspen_base::config::cluster_file::MemberLine;
use aspen_base::config::known_members::KnownMembers;
use aspen_migration::rows::kind::FileKind;

fn facts(members: &[u64]) -> RestoreFacts {
    RestoreFacts {
        settings: samples::config("").settings,
        backup: "/backup.db".into(),
        backup_keys: 2,
        backed_up_at: None,
        backup_report: serde_json::Value::Null,
        data: Some(samples::data(FileKind::Sqlite, members)),
        former: FormerCluster::default(),
        other_clusters: Clusters::default(),
        space: samples::space(100),
        files_that_choose_redb: Vec::new(),
        config_names_other_backend: false,
    }
}

#[test]
fn the_service_cannot_start_between_its_stop_and_the_end_of_the_restore() {
    let own = samples::own_service();
    let mut facts = facts(&[1]);
    assert_steps(
        &plan(&own, &facts).unwrap(),
        &[
            "Guard",
            "Stop",
            "SetAside",
            "Restore",
            "Unguard",
            "Enable",
            "Start",
            "AwaitNode",
        ],
    );
    facts.files_that_choose_redb = vec!["/etc/default/aspen-node".into()];
    facts.config_names_other_backend = true;
    let order = ["Restore", "ChooseSqlite", "Configure", "Unguard"];
    assert_order(&plan(&own, &facts).unwrap(), &order, &[]);
    facts.space = samples::space(99);
    assert!(plan(&own, &facts).is_err());
}

#[test]
fn only_a_member_is_told_to_have_the_others_join() {
    for members in [&[1][..], &[1, 2, 3]] {
        let plan = plan(&samples::own_service(), &facts(members)).unwrap();
        let names_join = plan.warnings.iter().any(|it| it.contains("aspenctl join"));
        assert_eq!(names_join, members.len() > 1);
    }
}

#[test]
fn a_failure_is_undone_until_the_node_serves_the_backup() {
    let mut own = samples::own_service();
    assert_undone_up_to(&plan(&own, &facts(&[1])).unwrap(), Some("Start"));
    own.is_up = false;
    assert_undone_up_to(&plan(&own, &facts(&[1])).unwrap(), None);
}

#[test]
fn the_copy_gets_the_most_current_list_of_members_that_has_this_machine() {
    let lines = |ids: &[u64]| {
        BTreeMap::from_iter(ids.iter().map(|id| {
            (
                *id,
                MemberLine {
                    peer: format!("10.0.0.{id}:7000"),
                    http: None,
                },
            )
        }))
    };
    // In the running cluster, the data, the node's record and the backup; and the result.
    let cases: [[&[u64]; 5]; 7] = [
        [&[3, 4], &[3, 5], &[3, 6], &[3, 7], &[3, 4]],
        [&[], &[3, 5], &[3, 6], &[3, 7], &[3, 5]],
        [&[3], &[3], &[3, 6], &[3, 7], &[3, 6]],
        [&[], &[], &[3], &[3, 7], &[3]],
        [&[], &[], &[], &[3, 7], &[3, 7]],
        [&[], &[], &[], &[7, 8], &[1, 2, 3]],
        [&[], &[], &[], &[3], &[1, 2, 3]],
    ];
    for [running, in_data, known, in_backup, expected] in cases {
        let sources = MemberSources {
            // It has replaced node 3, so no list and no setting has its address under its id.
            id: 9,
            listen: ([0; 4], 7000).into(),
            configured: None,
            running: lines(running),
            in_data: lines(in_data),
            known: KnownMembers {
                members: lines(known),
                ..KnownMembers::default()
            },
            in_backup: lines(in_backup),
            copy: Some(samples::cluster_file()),
        };
        let former = sources.choose(|peer| peer == "10.0.0.3:7000");
        assert_eq!(former.own_peer, "10.0.0.3:7000");
        let copy = former.new_copy.unwrap_or_else(samples::cluster_file);
        assert_eq!(Vec::from_iter(copy.members.into_keys()), expected);
    }
}
