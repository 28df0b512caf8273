//! The plans of a rollback, from tables of facts.
#![allow(clippy::unwrap_used)]

use super::facts::{DataFigures, DataState, RollbackFacts};
use crate::host::facts::nodes::HostFacts;
use crate::host::plan::Plan;
use crate::host::plan::step_names::{assert_order, assert_steps, assert_undone_up_to};
use crate::host::refusal::Refusal;
use crate::host::samples::{self, LEGACY_PROGRAM};
use crate::host::upgrade_record::KeptUnit;
use aspen_migration::migration::legacy::limits::DataShape;
use aspen_migration::rows::kind::FileKind;

/// What an upgrade has left, for either name of the legacy unit.
const UPGRADED: [&str; 7] = [
    "/etc/aspen/config.toml",
    "/etc/aspen/config.toml.before-upgrade",
    "/usr/local/bin/aspen-node.legacy",
    "aspen-node.service.before-upgrade",
    "aspen-node.service.d/10-aspenctl-upgrade.conf",
    "kv.service",
    "kv.service.d/zz-aspenctl-guard.conf",
];

type Change = fn(&mut RollbackFacts);

fn to_convert(members: &[u64], free: u64) -> DataState {
    let figures = DataFigures {
        summary: samples::data(FileKind::Sqlite, members),
        copies: 1,
        space: samples::space(free),
        shape: DataShape {
            snapshot_bytes: 1000,
            members: members.len(),
            most_pairs: 1,
        },
    };
    DataState::ToConvert {
        is_live_migration: false,
        figures: Some(Box::new(figures)),
    }
}

fn upgraded(record: &str) -> RollbackFacts {
    let record = samples::record(record);
    RollbackFacts {
        files: samples::files(&record, &UPGRADED),
        shadowing_paths: vec![LEGACY_PROGRAM.into()],
        is_program_overwritten: false,
        is_service_up: true,
        silence_timeout: std::time::Duration::ZERO,
        files_that_choose_redb: Vec::new(),
        data: to_convert(&[1, 2, 3][..record.listed_members()], 100),
        record,
    }
}

fn plan(record: &str, change: Change) -> Result<Plan, Refusal> {
    let mut facts = upgraded(record);
    change(&mut facts);
    facts.require_legacy_files()?;
    facts.require_legacy_program()?;
    super::plan::plan(&facts, &HostFacts::default(), Some(|_| Ok(Vec::new())))
}

fn without(facts: &mut RollbackFacts, part: &str) {
    let mut paths = UPGRADED.to_vec();
    paths.retain(|path| !path.contains(part));
    facts.files = samples::files(&facts.record, &paths);
}

#[test]
fn the_legacy_unit_may_start_only_once_its_data_and_its_backend_are_sqlite() {
    assert_steps(
        &plan("aspen-node-upgraded", |_| {}).unwrap(),
        &[
            "Write /etc/aspen-upgrade/",
            "Rename /usr/local/bin/aspen-node.legacy",
            "Guard aspen-node.service",
            "Disable aspen-node.service",
            "Stop aspen-node.service",
            "ConvertForLegacy",
            "Swap",
            "Give",
            "Remove aspen-node.service.d/10-",
            "Rename /etc/aspen/config.toml to",
            "Rename /etc/aspen/config.toml.before-upgrade",
            "Rename aspen-node.service.before-upgrade",
            "Write /etc/aspen-legacy/aspen-node.service.json",
            "Write aspen-node.service.d/zz-aspenctl-rollback.env",
            "Write aspen-node.service.d/zz-aspenctl-rollback.conf",
            "Unguard aspen-node.service",
            "Enable aspen-node.service",
            "Start aspen-node.service",
            "AwaitLegacy",
            "Rename /etc/aspen-upgrade/aspen-node.service.json",
        ],
    );
}

#[test]
fn the_data_of_a_kept_unit_is_converted_while_that_unit_runs_without_a_node() {
    let unmounted = plan("kv-upgraded", |facts| {
        facts.record.kept_unit = Some(KeptUnit::default());
        facts.data = DataState::Empty;
        facts.files = samples::files(
            &facts.record,
            &[
                "kv.service",
                "kv.service.d/zz-aspenctl-package.conf",
                UPGRADED[2],
            ],
        );
    });
    assert_order(
        &unmounted.unwrap(),
        &[
            "Guard kv",
            "Stop kv",
            "Remove",
            "Guard kv",
            "Start kv",
            "ConvertForLegacy",
            "Swap",
            "Stop kv",
            "Unguard kv",
            "Start kv",
        ],
        &["Stop aspen-node", "Enable", "Disable", "Rename /etc/aspen/"],
    );
}

#[test]
fn each_state_of_the_machine_gets_the_steps_that_it_lacks() {
    let cases: [(&str, Change, &[&str], &[&str]); 8] = [
        (
            "kv-upgraded",
            |_| {},
            &[
                "Stop aspen-node",
                "Unguard aspen-node",
                "Unguard kv",
                "Start kv",
            ],
            &["Guard kv"],
        ),
        (
            "kv-upgraded",
            |facts| without(facts, "guard"),
            &["Guard kv", "Stop kv", "ConvertForLegacy"],
            &[],
        ),
        (
            "kv-upgraded",
            |facts| facts.data = DataState::InUseByLegacyNode,
            &["Unguard kv"],
            &["Stop", "Start", "ConvertForLegacy"],
        ),
        (
            "kv-upgraded",
            |facts| facts.data = DataState::Swapping,
            &["Swap"],
            &["ConvertForLegacy"],
        ),
        (
            "kv-upgraded",
            |facts| facts.data = DataState::FitsLegacyNode,
            &["Give"],
            &["ConvertForLegacy", "Swap"],
        ),
        (
            "kv-upgraded",
            |facts| facts.files_that_choose_redb = vec!["/opt/run".into()],
            &["ChooseSqlite", "Unguard kv"],
            &[],
        ),
        (
            "cluster-upgraded-2",
            |_| {},
            &["Stop", "ExchangeLegacyFiles", "Swap"],
            &["ConvertForLegacy"],
        ),
        (
            "cluster-rollback-interrupted-2",
            |facts| facts.data = DataState::Swapping,
            &["Swap"],
            &["ExchangeLegacyFiles"],
        ),
    ];
    for (record, change, present, absent) in cases {
        assert_order(&plan(record, change).unwrap(), present, absent);
    }
}

#[test]
fn a_rollback_that_could_not_end_is_refused() {
    let cases: [(&str, Change, &str); 8] = [
        (
            "kv-upgraded",
            |facts| without(facts, "kv.service"),
            "kv.service, which is gone",
        ),
        (
            "kv-upgraded",
            |facts| without(facts, "legacy"),
            "aspen-node, which is gone",
        ),
        (
            "kv-upgraded",
            |facts| facts.is_program_overwritten = true,
            "/usr/bin/aspen-node.legacy",
        ),
        (
            "kv-upgraded",
            |facts| facts.record.legacy.unit_file = None,
            "has overwritten",
        ),
        (
            "kv-upgraded",
            |facts| facts.data = DataState::Empty,
            "no state machine",
        ),
        (
            "kv-upgraded",
            |facts| facts.data = to_convert(&[1], 99),
            "Make room",
        ),
        (
            "kv-upgraded",
            |facts| facts.data = to_convert(&[1, 2], 100),
            "upgraded alone",
        ),
        (
            "cluster-upgraded-1",
            |facts| facts.data = to_convert(&[1, 2], 100),
            "members [1, 2] now",
        ),
    ];
    for (record, change, part) in cases {
        let refusal = plan(record, change).err().unwrap().to_string();
        assert!(refusal.contains(part), "{part}: {refusal}");
    }
}

#[test]
fn a_failure_is_undone_unless_other_members_may_rely_on_this_one() {
    let cases: [(&str, Change, Option<&str>); 4] = [
        ("kv-upgraded", |_| {}, Some("AwaitLegacy")),
        ("kv-upgraded", |facts| facts.is_service_up = false, None),
        ("cluster-upgraded-1", |_| {}, Some("Stop")),
        ("cluster-rollback-interrupted-1", |_| {}, None),
    ];
    for (record, change, last) in cases {
        assert_undone_up_to(&plan(record, change).unwrap(), last);
    }
}
