//! The plans of an upgrade, from tables of facts.
#![allow(clippy::unwrap_used)]

use super::config::{ConfigOrigin, ServiceConfig};
use super::facts::{LegacyTemplate, NETWORK, UpgradeFacts};
use super::stage::UpgradeStage;
use super::to_sqlite::{self, RedbNodeFacts};
use crate::error::CtlError;
use crate::host::facts::nodes::HostFacts;
use crate::host::facts::start::StartFacts;
use crate::host::plan::Plan;
use crate::host::plan::step_names::{assert_order, assert_steps, assert_undone_up_to};
use crate::host::samples::{self, LEGACY_PROGRAM};
use crate::host::steps::{Step, UnitStep};
use crate::host::upgrade_record::KeptUnit;
use aspen_base::config::values::MigrationMode;
use aspen_base::fs::durable::system_files::FileOwner;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::exit::Exit;
use aspen_base::protocol::api::requests::Role;
use aspen_migration::rows::kind::FileKind;

const CONFIG: &str = "/etc/aspen/config.toml";
const CONFIG_ASIDE: &str = "/etc/aspen/config.toml.before-upgrade";
const UNIT_ASIDE: &str = "aspen-node.service.before-upgrade";
const GUARD: &str = "aspen-node.service.d/zz-aspenctl-guard.conf";
const ACCESS: &str = "aspen-node.service.d/10-aspenctl-upgrade.conf";

type Change = fn(&mut UpgradeFacts);

/// The running legacy node of a sample record, before any change.
fn untouched(record: &str) -> UpgradeFacts {
    let record = samples::record(record);
    UpgradeFacts {
        stage: UpgradeStage::New,
        warnings: Vec::new(),
        files: samples::files(&record, &[CONFIG, &record.legacy.unit, LEGACY_PROGRAM]),
        config: ServiceConfig {
            loaded: samples::config(&record.config),
            origin: ConfigOrigin::Record,
            text: record.config.clone(),
            changes: Vec::new(),
            secrets: Vec::new(),
            warnings: Vec::new(),
        },
        owner: FileOwner { uid: 7, gid: 7 },
        drop_in: String::new(),
        note: None,
        running_units: vec![record.legacy.unit.clone(), NETWORK.into()],
        is_service_up: false,
        rollback_problem: None,
        shadowing_paths: vec![LEGACY_PROGRAM.into()],
        template: LegacyTemplate::default(),
        is_unit_linked: false,
        data: Some(samples::data(FileKind::Redb, &[1])),
        is_swapping: false,
        start: Some(StartFacts::default()),
        record,
    }
}

/// An earlier run has left these files.
fn resume(facts: &mut UpgradeFacts, files: &[&str]) {
    facts.stage = UpgradeStage::Unfinished;
    facts.config.origin = ConfigOrigin::InPlace;
    facts.files = samples::files(&facts.record, &[&[CONFIG, CONFIG_ASIDE], files].concat());
}

fn plan(record: &str, change: Change) -> Result<Plan, CtlError> {
    let mut facts = untouched(record);
    change(&mut facts);
    super::plan::plan(facts, &HostFacts::default(), true)
}

#[test]
fn the_legacy_unit_is_guarded_from_before_its_stop_until_its_file_is_aside() {
    assert_steps(
        &plan("aspen-node-upgraded", |_| {}).unwrap(),
        &[
            "Write /etc/aspen-upgrade/",
            "Guard aspen-node.service",
            "Rename /etc/aspen/config.toml",
            "Write /etc/aspen/config.toml",
            "Stop aspen-node.service",
            "Rename aspen-node.service",
            "Give",
            "Write aspen-node.service.d/10-",
            "Unguard aspen-node.service",
            "Enable aspen-node.service",
            "Start aspen-node.service",
            "Rename /usr/local/bin/aspen-node",
            "AwaitNode",
            "Write /etc/aspen-upgrade/",
        ],
    );
}

#[test]
fn a_kept_unit_gets_a_drop_in_while_it_is_guarded_and_nothing_else() {
    let plan = plan("kv-upgraded", |facts| {
        facts.record.kept_unit = Some(KeptUnit::default())
    })
    .unwrap();
    assert_steps(
        &plan,
        &[
            "Write /etc/aspen-upgrade/",
            "Guard kv",
            "Stop kv",
            "Write kv.service.d/zz-aspenctl-keep-unit.env",
            "Write kv.service.d/zz-aspenctl-package.conf",
            "Unguard kv",
            "Start kv",
            "AwaitNode",
            "Write /etc/aspen-upgrade/",
        ],
    );
    assert_undone_up_to(&plan, Some("AwaitNode"));
}

#[test]
fn each_state_of_the_machine_gets_the_steps_that_it_lacks() {
    let cases: [(&str, Change, &[&str], &[&str]); 8] = [
        (
            "kv-upgraded",
            |_| {},
            &["Guard kv", "Stop kv", "Start aspen-node", "Disable kv"],
            &["Unguard", "Stop aspen-node"],
        ),
        (
            "kv-upgraded",
            |facts| facts.is_unit_linked = true,
            &["Stop kv"],
            &["Disable"],
        ),
        (
            "kv-upgraded",
            |facts| facts.running_units = vec!["aspen-node.service".into()],
            &["Start network", "Stop aspen-node", "Stop kv"],
            &[],
        ),
        (
            "aspen-node-upgraded",
            |facts| resume(facts, &[GUARD, UNIT_ASIDE]),
            &["Stop", "Give", "Unguard"],
            &["Rename", "Write /etc/aspen/"],
        ),
        (
            "aspen-node-upgraded",
            |facts| resume(facts, &[GUARD, UNIT_ASIDE, ACCESS]),
            &["Stop", "Unguard", "Start"],
            &[],
        ),
        (
            "aspen-node-upgraded",
            |facts| resume(facts, &[UNIT_ASIDE, ACCESS]),
            &["Enable", "Start", "AwaitNode"],
            &["Stop", "Guard"],
        ),
        (
            "aspen-node-upgraded",
            |facts| {
                resume(
                    facts,
                    &[
                        GUARD,
                        UNIT_ASIDE,
                        "aspen-node.service.d/zz-aspenctl-rollback.conf",
                    ],
                );
                facts.is_swapping = true;
            },
            &["Stop", "Swap", "Remove", "Give"],
            &[],
        ),
        (
            "cluster-upgraded-1",
            |facts| facts.record.member.as_mut().unwrap().rejoins_as = Some(Role::Voter),
            &[
                "Stop",
                "RemoveMember 1",
                "SetAside",
                "Start",
                "AddMember Some(Voter)",
            ],
            &[],
        ),
    ];
    for (record, change, present, absent) in cases {
        assert_order(&plan(record, change).unwrap(), present, absent);
    }
}

#[test]
fn a_failure_is_undone_as_long_as_that_brings_back_what_ran() {
    let cases: [(&str, Change, Option<&str>); 7] = [
        ("kv-upgraded", |_| {}, Some("AwaitNode")),
        ("kv-upgraded", |facts| resume(facts, &[]), Some("AwaitNode")),
        (
            "kv-upgraded",
            |facts| facts.config.loaded.settings.migration.mode = MigrationMode::Live,
            Some("Start aspen-node"),
        ),
        (
            "cluster-upgraded-1",
            |_| {},
            Some("Write /etc/aspen/config.toml"),
        ),
        ("kv-upgraded", |facts| facts.running_units.clear(), None),
        ("kv-upgraded", |facts| facts.is_service_up = true, None),
        (
            "kv-upgraded",
            |facts| facts.rollback_problem = Some("gone".into()),
            None,
        ),
    ];
    for (record, change, last) in cases {
        assert_undone_up_to(&plan(record, change).unwrap(), last);
    }
}

/// The entry that the started node must have applied, and whether it must serve keys.
fn checked_data(plan: &Plan) -> Option<(Option<u64>, bool)> {
    let data = plan.steps.iter().find_map(|step| match step {
        Step::Unit(UnitStep::AwaitNode(node)) => node.data.as_ref(),
        _ => None,
    })?;
    Some((data.applied, data.has_keys))
}

#[test]
fn the_started_node_must_serve_the_data_that_was_found() {
    const LAST: LogId = LogId {
        term: 1,
        node_id: 1,
        index: 9,
    };
    let cases: [(Change, _); 4] = [
        (
            |facts| facts.data.as_mut().unwrap().applied = Some(LAST),
            (Some(9), true),
        ),
        (|facts| resume(facts, &[UNIT_ASIDE, ACCESS]), (None, true)),
        (|facts| facts.data.as_mut().unwrap().keys = 0, (None, false)),
        (
            |facts| facts.record.member.as_mut().unwrap().rejoins_as = Some(Role::Voter),
            (None, false),
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(
            checked_data(&plan("cluster-upgraded-1", change).unwrap()),
            Some(expected)
        );
    }
    assert_eq!(
        checked_data(&plan("kv-upgraded", |_| {}).unwrap()),
        Some((None, true))
    );
}

#[test]
fn a_node_that_would_not_start_is_refused() {
    let cases: [(Change, Exit, &str); 3] = [
        (
            |facts| facts.data = Some(samples::data(FileKind::Redb, &[1, 2])),
            Exit::Config,
            "one of 2 members",
        ),
        (
            |facts| facts.start.as_mut().unwrap().space_for_migration = Some(samples::space(99)),
            Exit::Io,
            "Make room",
        ),
        (
            |facts| {
                facts.start.as_mut().unwrap().dry_run.errors = vec![("torn".into(), Exit::Data)]
            },
            Exit::Data,
            "would not start: torn",
        ),
    ];
    for (change, exit, part) in cases {
        let error = plan("kv-upgraded", change).err().unwrap();
        assert_eq!(error.exit(), exit.code(), "{error}");
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[test]
fn space_that_would_leave_none_for_writes_gets_a_warning() {
    let tight = plan("kv-upgraded", |facts| {
        facts.start.as_mut().unwrap().space_for_migration = Some(samples::space(1 << 20))
    });
    assert!(tight.unwrap().text().contains("may refuse writes"));
}

#[test]
fn a_node_of_this_release_is_restarted_unless_it_migrates_already() {
    let mut facts = RedbNodeFacts {
        unit: "aspen-node.service".into(),
        is_up: true,
        files_that_choose_redb: vec!["/etc/default/aspen-node".into()],
        config_change: None,
        settings: samples::config("").settings,
        data: Some(samples::data(FileKind::Redb, &[1])),
        start: Some(StartFacts::default()),
    };
    assert_steps(
        &to_sqlite::plan(&facts).unwrap(),
        &["ChooseSqlite", "Restart", "AwaitNode"],
    );
    assert_eq!(
        checked_data(&to_sqlite::plan(&facts).unwrap()),
        Some((None, true))
    );
    facts.files_that_choose_redb.clear();
    facts.start = None;
    assert_steps(&to_sqlite::plan(&facts).unwrap(), &["Start", "AwaitNode"]);
}
