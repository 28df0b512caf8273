//! The plans of `repair`.
#![allow(clippy::unwrap_used)]

use super::facts::{Base, Cause, ChosenBackup, CorruptionFacts};
use super::plan::plan;
use crate::host::plan::step_names::assert_steps;
use crate::host::samples;
use aspen_base::fs::names::DataDir;

/// `free` is the space for the copy of a backup, if one is needed.
fn corruption(free: Option<u64>) -> Option<CorruptionFacts> {
    Some(CorruptionFacts {
        state: "/data/state-machine.db".into(),
        cause: Cause::parse("a flipped bit".to_owned()),
        last_log_index: Some(20),
        base: free.map_or(Base::Nothing, |free| {
            Base::Backup(ChosenBackup {
                path: "/backup.db".into(),
                applied: 10,
                keys: 5,
                space: samples::space(free),
            })
        }),
        aside: "/data/aside".into(),
    })
}

#[test]
fn a_service_is_stopped_for_the_rebuild_and_started_even_without_corruption() {
    let dir = DataDir::new("/data");
    let running = samples::own_service();
    let mut stopped = samples::own_service();
    stopped.is_up = false;
    let cases: [(_, _, &[&str]); 5] = [
        (Some(&running), None, &[]),
        (Some(&stopped), None, &["Stop", "Start", "AwaitNode"]),
        (
            Some(&running),
            corruption(None),
            &["Stop", "Rebuild", "Start", "AwaitNode"],
        ),
        (
            Some(&running),
            corruption(Some(100)),
            &["Stop", "Rebuild", "Start", "AwaitNode"],
        ),
        (None, corruption(None), &["Rebuild"]),
    ];
    for (own, corruption, steps) in cases {
        assert_steps(&plan(&dir, own, corruption).unwrap(), steps);
    }
    assert!(plan(&dir, Some(&running), corruption(Some(99))).is_err());
}

#[test]
fn accepting_is_offered_only_for_what_an_edit_can_cause() {
    let released = "its rows do not match their checksum";
    for (cause, is_offered) in [(released, true), ("Rowid 7 out of order", false)] {
        let mut corruption = corruption(None).unwrap();
        corruption.cause = Cause::parse(format!("page 3 has a wrong checksum, and {cause}"));
        let plan = plan(&DataDir::new("/data"), None, Some(corruption)).unwrap();
        assert_eq!(plan.text().contains("--accept"), is_offered, "{cause}");
    }
}
