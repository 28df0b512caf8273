//! A ttl ends, and never early; in simulated time.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use tokio::time::advance;

use super::*;

fn write(timers: &ExpiryTimers, index: u64, keys: usize, ttl: u32) {
    timers.record(&Vec::from_iter((0..keys).map(|n| KeyChange {
        index,
        key: format!("{index}/{n}"),
        value: Some(String::new()),
        ttl: Some(ttl),
    })));
}

/// Lets the cluster work, and returns whether a key is due then.
async fn is_due_after(timers: &ExpiryTimers, seconds: u64) -> bool {
    for _ in 0..2 * seconds {
        timers.confirm();
        advance(Duration::from_millis(500)).await;
    }
    !timers.due(1).is_empty()
}

fn restarted(timers: &ExpiryTimers, expiry: Expiry) -> ExpiryTimers {
    let (saved, next) = (
        timers.clock.lock().encode().unwrap(),
        ExpiryTimers::default(),
    );
    *next.clock.lock() = serde_json::from_slice(&saved).unwrap();
    next.restart(Expiries::from([("key".to_owned(), expiry)]));
    next
}

#[tokio::test(start_paused = true)]
async fn a_restart_every_second_does_not_keep_a_key_alive() {
    let (mut timers, mut seconds) = (ExpiryTimers::default(), 1);
    write(&timers, 7, 1, 20);
    while !is_due_after(&timers, 1).await && seconds < 100 {
        (timers, seconds) = (restarted(&timers, (7, 20)), seconds + 1);
    }
    assert_eq!(seconds, 27);
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_count_and_leaves_time_to_renew() {
    for (ttl, before, left) in [(10, 10, 4), (60, 20, 39), (2, 1, 1)] {
        let timers = ExpiryTimers::default();
        write(&timers, 1, 1, ttl);
        assert!(!is_due_after(&timers, before).await);
        advance(Duration::from_secs(100)).await;
        assert!(!is_due_after(&timers, 0).await && !is_due_after(&timers, left).await);
        assert!(is_due_after(&timers, 1).await, "{ttl}");
    }
}

#[tokio::test(start_paused = true)]
async fn few_stamps_are_saved_and_no_write_seems_older_than_it_is() {
    let timers = ExpiryTimers::default();
    for second in 0..20_000 {
        write(&timers, second, 1, 100_000);
        is_due_after(&timers, 1).await;
        if second % 100 == 99 {
            assert!(timers.clock.lock().encode().unwrap().len() < 16 << 10);
        }
    }
    let mut clock = timers.clock.lock();
    for second in 0..20_000 {
        let (age, seems) = (1000 * (20_000 - second), clock.now() - clock.stamp(second));
        assert!(seems <= age && seems >= age - age / 64, "{age} {seems}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_key_does_not_wait_behind_a_mass_of_others() {
    let timers = ExpiryTimers::default();
    write(&timers, 1, 1000, 1);
    (2..1000).for_each(|index| write(&timers, index, 1, 3));
    is_due_after(&timers, 4).await;
    write(&timers, 1000, 1, 1);
    is_due_after(&timers, 2).await;
    assert_eq!(
        Vec::from_iter(timers.due(3).iter().map(|it| it.1)),
        [1000, 10, 1]
    );
}
