//! The plans of `restore --replace`.
#![allow(clippy::unwrap_used)]

use super::plan::{RestoreFacts, plan};
use crate::ctl::machine::samples::{self, assert_order, assert_steps};
use crate::format::Kind;

fn facts(members: &[u64]) -> RestoreFacts {
    RestoreFacts {
        settings: samples::config("").settings,
        backup: "/backup.db".into(),
        backup_keys: 2,
        backed_up_at: None,
        backup_report: serde_json::Value::Null,
        data: Some(samples::data(Kind::Sqlite, members)),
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
            "Keep",
            "Stop",
            "Set the data aside",
            "Restore",
            "Allow",
            "Enable",
            "Start",
            "Wait",
        ],
    );
    facts.files_that_choose_redb = vec!["/etc/default/aspen-node".into()];
    facts.config_names_other_backend = true;
    let order = [
        "Restore",
        "Change the backend",
        "Set cluster.storage_backend",
        "Allow",
    ];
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
    samples::assert_undone_up_to(&plan(&own, &facts(&[1])).unwrap(), Some("Start"));
    own.is_up = false;
    samples::assert_undone_up_to(&plan(&own, &facts(&[1])).unwrap(), None);
}
