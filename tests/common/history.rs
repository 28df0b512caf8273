//! The requests of all clients and their responses, by key, and the checks on them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::linearizable::{Action, Operation, Outcome, Value, check};

/// The result of a batch whose keys are never overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchResult {
    Acknowledged,
    Refused,
    Unknown,
}

/// All that was recorded, by all clients of a run.
pub struct History {
    began: Instant,
    values: AtomicU32,
    recorded: Mutex<Recorded>,
}

#[derive(Default)]
struct Recorded {
    operations: BTreeMap<u32, Vec<Operation>>,
    /// Batches of two keys that are written once, by their number.
    batches: BTreeMap<u32, BatchResult>,
    /// The acknowledged writes, with their times and log indexes.
    writes: Vec<AcknowledgedWrite>,
    refusals: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct AcknowledgedWrite {
    invoked: u64,
    completed: u64,
    index: u64,
}

impl History {
    pub fn new() -> Self {
        Self {
            began: Instant::now(),
            values: AtomicU32::new(1),
            recorded: Mutex::default(),
        }
    }

    /// Nanoseconds of the one clock that all clients share: it never goes back.
    pub fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap()
    }

    /// A value that was never returned before.
    pub fn next_value(&self) -> Value {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        // A client that failed fails the run by itself.
        self.recorded.lock()
    }

    /// Records an operation that was not refused. A read without a response says nothing.
    pub fn record_operation(&self, key: u32, operation: Operation) {
        if operation.action != Action::Get || operation.outcome != Outcome::Unknown {
            let mut recorded = self.recorded();
            recorded.operations.entry(key).or_default().push(operation);
        }
    }

    /// Records that `value` is about to be written with a ttl of [`TTL`](crate::watched::TTL). Its
    /// expiry is a conditional delete that may happen at any time after that, and never before.
    pub fn record_ttl(&self, key: u32, value: Value, now: u64) {
        let expiry = Operation {
            action: Action::DeleteIf(value),
            outcome: Outcome::Unknown,
            invoked: now + crate::watched::TTL_NS,
            completed: u64::MAX,
        };
        self.record_operation(key, expiry);
    }

    pub fn record_batch(&self, number: u32, result: BatchResult) {
        self.recorded().batches.insert(number, result);
    }

    pub fn record_index(&self, invoked: u64, completed: u64, index: u64) {
        let write = AcknowledgedWrite {
            invoked,
            completed,
            index,
        };
        self.recorded().writes.push(write);
    }

    pub fn record_refusal(&self, code: &str) {
        let mut recorded = self.recorded();
        *recorded.refusals.entry(code.to_owned()).or_default() += 1;
    }

    pub fn keys(&self) -> Vec<u32> {
        self.recorded().operations.keys().copied().collect()
    }

    pub fn acknowledged(&self) -> usize {
        self.recorded().writes.len()
    }

    /// How much there was, for people.
    pub fn summary(&self) -> String {
        let recorded = self.recorded();
        let operations = recorded.operations.values().flatten();
        let unknown = operations.filter(|operation| operation.outcome == Outcome::Unknown);
        format!(
            "{} operations on {} keys, of which {} without an answer; {} batches; refused: {:?}",
            recorded.operations.values().map(Vec::len).sum::<usize>(),
            recorded.operations.len(),
            unknown.count(),
            recorded.batches.len(),
            recorded.refusals
        )
    }

    /// The whole history as text, with all times.
    pub fn text(&self) -> String {
        let recorded = self.recorded();
        format!(
            "{:?} {:?} {:?}",
            recorded.operations, recorded.batches, recorded.writes
        )
    }

    /// Fails unless every key's history is linearizable.
    pub fn is_linearizable(&self) -> Result<(), String> {
        for (key, operations) in &self.recorded().operations {
            check(operations).map_err(|contradiction| {
                let last = contradiction.order.len().saturating_sub(20);
                format!(
                    "key {key}: no order of its {} operations explains all answers; the \
                     longest one has {} and ends with {:#?}, where the key holds {:?} and none of \
                     these can be next: {:#?}",
                    operations.len(),
                    contradiction.order.len(),
                    &contradiction.order[last..],
                    contradiction.holds,
                    contradiction.next
                )
            })?;
        }
        Ok(())
    }

    /// Fails unless the log indexes of writes are unique and agree with the order in real time.
    pub fn check_log_order(&self) {
        let mut recorded = self.recorded();
        let writes = &mut recorded.writes;
        writes.sort_unstable_by_key(|write| write.index);
        let same = writes.windows(2).find(|two| two[0].index == two[1].index);
        assert!(same.is_none(), "two writes have the same place in the log");
        // From the end: no write may complete before one with a lower index is invoked.
        let mut earliest = u64::MAX;
        for write in writes.iter().rev() {
            assert!(
                write.invoked <= earliest,
                "entry {} was asked for after a later one had been answered",
                write.index
            );
            earliest = earliest.min(write.completed);
        }
    }

    /// Fails unless the stored batches agree with the responses that clients got. `found` maps a
    /// batch's number to how many of its two keys are stored.
    pub fn check_batches(&self, found: &BTreeMap<u32, usize>) {
        let recorded = self.recorded();
        for (number, count) in found {
            assert_eq!(*count, 2, "half of batch {number} is there");
            assert!(
                recorded.batches.contains_key(number),
                "nobody wrote {number}"
            );
        }
        for (number, result) in &recorded.batches {
            let there = found.contains_key(number);
            match result {
                BatchResult::Acknowledged => {
                    assert!(there, "batch {number} was acknowledged and is lost")
                }
                BatchResult::Refused => assert!(!there, "batch {number} was refused and is there"),
                BatchResult::Unknown => {}
            }
        }
    }
}
