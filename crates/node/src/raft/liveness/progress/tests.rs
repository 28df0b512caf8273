//! Tables of the decisions. Node 1 decides.

use super::*;

/// The state of a node's log: milliseconds of its current sync, or one of these.
const FULL: u64 = u64::MAX;
const DOWN: u64 = u64::MAX - 1;
/// A healthy node that every node but node 1 reaches.
const CUT_OFF: u64 = u64::MAX - 2;

fn report(state: u64) -> Report {
    let waited = Duration::from_millis(if state < CUT_OFF { state } else { 0 });
    let room = if state == FULL {
        SpaceLevel::Deletes
    } else {
        SpaceLevel::Ample
    };
    Report {
        log: LogProgress {
            room,
            waited,
            sync_time: waited,
        },
        apply_time: Some(Duration::ZERO),
        is_stalled: waited >= Duration::from_secs(1),
        ..Report::default()
    }
}

fn cluster(states: &[u64]) -> ClusterProgress {
    let nodes = || (1..).zip(states.iter().copied());
    let running = nodes().filter(|(_, state)| *state != DOWN);
    let reaches = BTreeMap::from_iter(running.map(|(id, state)| (id, report(state).log)));
    let mut progress = ClusterProgress {
        id: 1,
        voters: vec![nodes().map(|(id, _)| id).collect()],
        election_timeout: Duration::from_secs(1),
        stall_timeout: Duration::from_secs(1),
        own: report(states[0]),
        ..ClusterProgress::default()
    };
    progress.waits.log.current = progress.own.log.waited;
    for (id, state) in nodes().skip(1) {
        let peer = progress.others.entry(id).or_default();
        if state != DOWN && state != CUT_OFF {
            peer.silence = Some(Duration::ZERO);
            peer.report.insert(report(state)).reaches = Some(reaches.clone());
        }
    }
    progress
}

#[test]
fn a_leader_gives_way_only_to_a_clearly_better_quorum() {
    for (states, expected) in [
        (&[900, 0, 0][..], None),
        (&[1_000, 0, 0], Some(2)),
        (&[5_000, 450, 0], Some(2)),
        (&[3_000, 1_500, 1_500], None),
        (&[4_000, 3_000, 3_000], Some(2)),
        (&[20_000, 4_000, 4_000], None),
        (&[5_000, 0, DOWN], None),
        (&[FULL, FULL, 0], None),
        (&[FULL, 0, CUT_OFF], Some(2)),
        (&[FULL, 0, DOWN], None),
        (&[0, 0, CUT_OFF, CUT_OFF, DOWN], Some(2)),
        (&[0, FULL, 0, CUT_OFF, CUT_OFF], Some(3)),
        (&[0, FULL, 0, DOWN, DOWN], None),
        (&[0, 9_000, 0, CUT_OFF, DOWN], Some(3)),
    ] {
        assert_eq!(cluster(states).better_leader(), expected, "{states:?}");
    }
}

#[test]
fn ttls_pause_while_a_write_would_wait_longer_than_usual() {
    for (states, waited, usual, expected) in [
        (&[0, 0, DOWN][..], 0, 0, false),
        (&[0, 0, 9_000], 0, 0, false),
        (&[FULL, FULL, FULL], 0, 0, false),
        (&[0, 500, DOWN], 500, 0, true),
        (&[500, 0, 0], 500, 0, true),
        (&[0, DOWN, DOWN], 500, 0, true),
        (&[0, 2_900, DOWN], 2_900, 3_000, false),
        (&[0, 2_900, DOWN], 0, 0, false),
        (&[0, 4_000, DOWN], 4_000, 3_000, true),
    ] {
        let mut progress = cluster(states);
        progress.waits.writes.current = Duration::from_millis(waited);
        progress.waits.writes.completed[0] = Duration::from_millis(usual);
        assert_eq!(
            progress.is_paused(),
            expected,
            "{states:?}, {waited}, {usual}"
        );
    }
}

#[test]
fn a_cluster_is_ready_until_it_has_been_unable_to_write_for_long() {
    for (own, commit, room, is_ready) in [
        (6_000, 6, 29, true),
        (7_000, 0, 0, false),
        (0, 7, 0, false),
        (0, 0, 30, false),
    ] {
        let mut progress = cluster(&[own, 0, 0]);
        progress.waits.commit.current = Duration::from_secs(commit);
        progress.waits.room.current = Duration::from_secs(room);
        assert_eq!(
            progress.outage().is_none(),
            is_ready,
            "{own}, {commit}, {room}"
        );
    }
}

#[test]
fn a_restart_relies_only_on_voters_that_can_store() {
    for (states, id, is_reliable) in [
        ([0, 500, 0], 2, true),
        ([0, 1_000, 0], 2, false),
        ([1_000, 0, 0], 1, false),
        ([0, DOWN, 0], 2, false),
        ([0, FULL, 0], 2, false),
        ([FULL, FULL, FULL], 2, true),
    ] {
        let reason = cluster(&states).unreliable_reason(id);
        assert_eq!(reason.is_none(), is_reliable, "{states:?}: {reason:?}");
    }
}
