//! Migrations that are held, end, or fail.

use common::fixture::{self, Scratch};
use common::hold::{COPY, Hold, VERIFY};
use common::node::{bare_node, reserved_address};

use super::*;

const PROGRESS: &str = "aspen_migration_progress_ratio";

fn legacy_data() -> Scratch {
    fixture::one("golden", "alone-redb-2.6-clean").unpack()
}

/// Regression: failures of `/read` and `/write` did not count.
#[test(slow)]
fn errors_fire_on_every_route_for_keys_and_a_stuck_migration_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let dir = legacy_data();
    let hold = Hold::at(COPY);
    let address = reserved_address();
    let launch = bare_node()
        .env("ASPEN_DATA_DIR", &*dir)
        .env("ASPEN_HTTP_ADDR", address.to_string());
    let _node = hold
        .obeyed_by(launch)
        .env("ASPEN_MIGRATION__MODE", "offline")
        .start();
    hold.run_to(COPY);
    for request in key_requests() {
        let mut recording = Recording::of(&[address]);
        recording.record(13, || assert_eq!(send(address, "nobody", &request), 503));
        recording.assert_fired(&["AspenErrors"], &format!("{request:?}"));
    }
    let mut recording = Recording::of(&[address]);
    recording.record(13, || assert_eq!(get(address, "/readyz").status, 503));
    recording.assert_fired(&[], "a load balancer's probes");
    recording
        .idle(20)
        .assert_fired(&["AspenMigrationStuck"], "a held migration");
}

/// Regression: the last samples of a finished migration counted as a standstill.
#[test(slow)]
fn a_migration_that_pauses_and_then_ends_is_silent() {
    if !has(&["promtool"]) {
        return;
    }
    let dir = legacy_data();
    let hold = Hold::at(COPY);
    let mut node = hold.obeyed_by(node_on(&dir)).start();
    let address = node.ready();
    wait_until_led(address);
    hold.run_to(COPY);
    let mut recording = Recording::of(&[address]);
    recording.idle(3);
    hold.release();
    eventually("the end", || value_of(address, PROGRESS).is_none());
    recording.idle(35).assert_fired(&[], "a finished migration");
}

#[test(slow)]
fn a_live_migration_that_is_stuck_or_has_failed_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let dir = legacy_data();
    let hold = Hold::at(VERIFY);
    let mut node = hold.obeyed_by(node_on(&dir)).start();
    let address = node.ready();
    wait_until_led(address);
    hold.run_to(VERIFY);
    Recording::of(&[address])
        .idle(32)
        .assert_fired(&["AspenMigrationStuck"], "a held migration");

    std::fs::write(dir.join("state-machine.db.aspen-tmp"), [7; 8192]).unwrap();
    hold.release();
    wait_for(address, "aspen_migration_failed", |it| it > 0.0);
    Recording::of(&[address])
        .idle(2)
        .assert_fired(&["AspenMigrationFailed"], "a damaged copy");
}
