use std::time::Duration;

use super::*;

const PHASES: [Phase; 4] = [Phase::Check, Phase::Backup, Phase::Copy, Phase::Verify];

fn migration(is_live: bool) -> StartProgress {
    StartProgress {
        is_live,
        redb_bytes: 1 << 30,
        ..StartProgress::default()
    }
}

fn set(progress: &mut StartProgress, phase: Phase, done: u64, total: u64) {
    let work = progress.work(phase);
    work.done = done;
    work.total = total;
    work.ended = (done == total).then(Instant::now);
}

/// Runs a migration whose phases and catch-up take so many `seconds`. Returns for each second the
/// figure, and the true time left.
fn figures(is_live: bool, seconds: [u64; 5]) -> Vec<(Option<u64>, u64)> {
    let mut progress = migration(is_live);
    let mut figures = Vec::new();
    for (index, lasts) in seconds.into_iter().enumerate() {
        for second in 0..lasts {
            match PHASES.get(index) {
                Some(phase) => set(&mut progress, *phase, second, lasts),
                None => progress.caught_up = Some(second as f64 / lasts as f64),
            }
            let now = figures.len() as u64;
            progress.estimate(Duration::from_secs(now), 10, seconds[4] * 90_000_000);
            figures.push((progress.seconds_left, seconds.iter().sum::<u64>() - now));
        }
        if let Some(phase) = PHASES.get(index) {
            set(&mut progress, *phase, lasts, lasts);
        }
    }
    figures
}

/// Regression: a quick check and a backup by hard link made "1 s left" of 12 s.
#[test]
fn a_live_figure_is_within_a_factor_of_two_however_the_stages_differ() {
    for seconds in [[1, 0, 10, 2, 0], [60, 0, 20, 25, 0], [5, 0, 40, 10, 90]] {
        let figures = figures(true, seconds);
        assert!(
            figures.iter().any(|(left, _)| left.is_some()),
            "{seconds:?}"
        );
        for (left, truth) in figures {
            let is_close = |left| left <= 2 * truth && truth <= 2 * left;
            assert!(left.is_none_or(is_close), "{left:?} of {truth}");
        }
    }
}

#[test]
fn a_start_has_no_figure_at_first_and_then_always() {
    let figures = figures(false, [60, 40, 70, 30, 0]);
    assert!(figures[..10].iter().all(|(left, _)| left.is_none()));
    for (left, truth) in &figures[11..] {
        // The figure stands still while the next stage is measured.
        let is_close = |left: u64| left.abs_diff(*truth) <= 5;
        assert!(left.is_some_and(is_close), "{left:?} of {truth}");
    }
}

#[test]
fn all_forms_show_the_same_stage_and_amount() {
    let mut progress = migration(false);
    progress.stays_in_redb = true;
    assert_eq!(progress.for_systemd(), "Converting: inspecting the data");
    progress.stays_in_redb = false;
    assert_eq!(progress.for_systemd(), "Migrating: inspecting the data");
    let inspecting = crate::http::Progress {
        phase: "inspect",
        ..Default::default()
    };
    assert_eq!(progress.for_http(), inspecting);

    set(&mut progress, Phase::Check, 1, 1);
    assert_eq!(progress.stage(), StartStage::Publish);
    assert_eq!(progress.for_http().phase, "check");

    set(&mut progress, Phase::Copy, 600, 1200);
    let status = progress.for_systemd();
    assert!(
        status.starts_with("Migrating 47 %: copy, 600 of 1200 keys, "),
        "{status}"
    );
    let http = progress.for_http();
    assert_eq!(
        (http.phase, http.percent, http.done, http.total),
        ("copy", 47, 600, 1200)
    );
    let states: Vec<_> = http.steps.iter().map(|step| step.state).collect();
    assert_eq!(states, ["done", "to_come", "under_way", "to_come"]);

    progress.is_live = true;
    assert_eq!(
        progress.for_serving_node().to_string(),
        "migrating 42 %: copy"
    );
    progress.caught_up = Some(0.5);
    assert_eq!(
        progress.for_serving_node().to_string(),
        "migrating 95 %: catch-up"
    );
}

#[test]
fn a_replay_names_its_entry() {
    let progress = StartProgress {
        replayed: Some(7),
        ..StartProgress::default()
    };
    assert_eq!(progress.for_systemd(), "Applying the Raft log: at entry 7");
    assert_eq!(progress.stage().name(), "replay");
}
