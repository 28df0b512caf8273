//! A kill or a stop at any point loses no acknowledged write.

use common::load::Writer;
use common::some;

use super::*;

/// The next start, in either mode, finishes the migration.
fn finish(dir: &Path, mode: &str, writers: Option<&mut [Writer]>) {
    let mut node = node_on(dir).env("ASPEN_MIGRATION__MODE", mode).start();
    let address = node.ready();
    if let Some(writers) = writers {
        assert_changed(address);
        writers.iter_mut().for_each(|writer| writer.check(address));
        until_switched(address);
        assert_changed(address);
        writers.iter_mut().for_each(|writer| writer.check(address));
    }
    until_switched(address);
    node.stop().with(0);
    assert_migrated(dir);
}

#[test(slow)]
fn a_kill_at_every_file_operation_under_writes_loses_nothing() {
    let (dir, traces) = (legacy().unpack(), fixture::scratch());
    let traced = launch(&dir, &Hold::at("")).env("ASPEN_TEST_CRASH_TRACE", traces.join("all"));
    let mut node = traced.start();
    until_switched(node.ready());
    let trace = std::fs::read_to_string(traces.join("all")).unwrap();
    let points = Vec::from_iter((1..).zip(trace.lines()));
    // The thread of the migration begins after the marker's two operations.
    let before_ready = points.iter().find(|it| it.1.contains(MARKER)).unwrap().0 + 1;
    assert!(points.len() > before_ready + 20, "{trace}");
    some(
        4,
        &points,
        |point| point.1.to_owned(),
        |&(n, _)| {
            let (dir, hold) = (legacy().unpack(), Hold::at("convert state-machine.redb"));
            let mut node = launch(&dir, &hold)
                .env("ASPEN_TEST_CRASH_AT", n.to_string())
                .start();
            let (mut writers, mode) = (writers(2, 100), ["live", "offline"][n % 2]);
            if n <= before_ready {
                node.end().killed();
                return finish(&dir, mode, None);
            }
            let address = node.ready();
            change(address);
            under_load(&mut writers, address, || {
                hold.release();
                node.end().killed();
            });
            finish(&dir, mode, Some(&mut writers));
        },
    );
}

#[test(slow)]
fn a_stop_or_a_kill_in_every_phase_under_writes_loses_nothing() {
    let stops = [COPY, VERIFY, PUBLISH, CATCH_UP, SYNC].map(|step| (step, Signal::SIGTERM));
    let kills = [VERIFY, CATCH_UP].map(|step| (step, Signal::SIGKILL));
    some(
        2,
        &[&stops[..], &kills].concat(),
        |case| format!("{case:?}"),
        |&(step, signal)| {
            let dir = legacy().unpack();
            let (hold, mut node, address) = changed(&dir);
            let mut writers = writers(2, 100);
            let ended = under_load(&mut writers, address, || {
                hold.run_to(step);
                put(address, "later", "than the copy");
                node.signal(signal);
                node.wait_for_notification("STOPPING=1");
                hold.release();
                node.end()
            });
            if signal == Signal::SIGTERM {
                let message = if step == SYNC {
                    "Migrated 1234"
                } else {
                    "the Raft log has every write"
                };
                assert!(ended.with(0).log.contains(message));
                assert!(!listing(&dir).concat().contains("aspen-tmp"));
            }
            finish(&dir, "live", Some(&mut writers));
        },
    );
}
