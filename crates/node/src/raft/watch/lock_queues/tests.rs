//! The clock of these tests advances only while all tasks sleep.

use tokio::time::timeout;

use super::*;

const KEY: &str = "lock";
const HOUR: Duration = Duration::from_hours(1);

fn join(queues: &LockQueues, seconds: u64, was_refused: bool) -> Place {
    let waiter = Waiter {
        waited: Duration::from_secs(seconds),
        was_refused,
    };
    queues.join(KEY, waiter)
}

/// How long the waiter has to wait for its turn.
async fn delay(place: Place) -> Option<Duration> {
    let began = Instant::now();
    let has_turn = timeout(HOUR, place.turn()).await == Ok(true);
    has_turn.then(|| began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn each_release_gives_one_turn_to_the_client_that_has_waited_longest() {
    let queues = LockQueues::default();
    let [second, third, first] = [2, 1, 3].map(|seconds| join(&queues, seconds, false));
    queues.observe(KEY, 1, false);
    assert_eq!(delay(first).await, Some(Duration::ZERO));
    for (index, is_held) in [(2, true), (3, false), (4, true), (3, false)] {
        queues.observe(KEY, index, is_held);
    }
    assert_eq!(delay(second).await, Some(Duration::ZERO));
    assert_eq!(delay(third).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_turn_that_is_not_used_goes_to_the_next_waiter() {
    let queues = LockQueues::default();
    let [gone, silent, leaving, last] = [4, 3, 2, 1].map(|seconds| join(&queues, seconds, false));
    queues.observe(KEY, 1, false);
    drop(gone);
    assert_eq!(delay(silent).await, Some(Duration::ZERO));
    drop(leaving);
    assert_eq!(delay(last).await, Some(TURN));
}

#[tokio::test(start_paused = true)]
async fn after_a_refusal_only_a_waiter_that_has_lost_gets_its_turn_at_once() {
    for (was_refused, expected) in [(false, YIELD), (true, Duration::ZERO)] {
        let queues = LockQueues::default();
        let place = join(&queues, 0, was_refused);
        queues.update(KEY, |queue| queue.refusal_index = 1);
        queues.observe(KEY, 2, false);
        assert_eq!(delay(place).await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_yield_forever() {
    let queues = LockQueues::default();
    let place = join(&queues, 0, false);
    for round in 0..=u64::from(MAX_YIELDS) {
        assert_eq!(queues.0.lock().by_key[KEY].waiters.len(), 1);
        queues.update(KEY, |queue| queue.refusal_index = 3 * round + 1);
        queues.observe(KEY, 3 * round + 2, false);
        queues.observe(KEY, 3 * round + 3, true);
    }
    assert_eq!(delay(place).await, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn only_a_limited_number_of_queues_without_waiters_is_kept() {
    let queues = LockQueues::default();
    let waiting = join(&queues, 0, false);
    for number in 0..3 * IDLE_QUEUES {
        queues.0.lock().get_or_add(&number.to_string());
    }
    assert!(queues.0.lock().by_key.len() < 2 * IDLE_QUEUES);
    queues.observe(KEY, 1, false);
    assert_eq!(delay(waiting).await, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn either_of_two_clients_without_a_turn_can_win_a_draw() {
    let mut queue = Queue::new();
    let mut outcomes = std::collections::BTreeSet::new();
    for index in (1..300).step_by(3) {
        queue.refusal_index = index;
        queue.observe(index + 1, false);
        outcomes.insert(queue.draw("a").cmp(&queue.draw("b")));
        queue.observe(index + 2, true);
        assert_eq!(queue.draw("a"), None);
    }
    // They are equal if there is no draw.
    assert_eq!(outcomes.len(), 3);
}
