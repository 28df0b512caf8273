//! The plans of `repair`.
#![allow(clippy::unwrap_used)]

use super::facts::{Base, ChosenBackup, DamageFacts};
use super::plan::plan;
use crate::ctl::machine::samples::{self, assert_steps};
use crate::fs::names::DataDir;

/// `free` is the space for the copy of a backup, if one is needed.
fn damage(free: Option<u64>) -> Option<DamageFacts> {
    Some(DamageFacts {
        state: "/data/state-machine.db".into(),
        cause: "a flipped bit".to_owned(),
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
fn a_service_is_stopped_for_the_rebuild_and_started_even_without_damage() {
    let dir = DataDir::new("/data");
    let running = samples::own_service();
    let mut stopped = samples::own_service();
    stopped.is_up = false;
    let cases: [(_, _, &[&str]); 5] = [
        (Some(&running), None, &[]),
        (Some(&stopped), None, &["Stop", "Start", "Check its"]),
        (
            Some(&running),
            damage(None),
            &["Stop", "Check the Raft log, and set", "Start", "Check its"],
        ),
        (
            Some(&running),
            damage(Some(100)),
            &["Stop", "Check the Raft log, and put", "Start", "Check its"],
        ),
        (None, damage(None), &["Check the Raft log"]),
    ];
    for (own, damage, steps) in cases {
        assert_steps(&plan(&dir, own, damage).unwrap(), steps);
    }
    assert!(plan(&dir, Some(&running), damage(Some(99))).is_err());
}
