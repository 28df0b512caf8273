//! Decides when the state machine's write buffer is flushed.
//!
//! A flush fails after the clients have their responses. That loses nothing, because the entries stay in
//! the buffer and in the log. The failure is handled like that of a batch that is applied directly: see
//! `shared_state`. Until a flush succeeds, each new batch waits for one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};

use super::state_machine::LastGiven;
use crate::raft::context::Context;
use aspen_base::os::blocking_pool::Worker;

/// The shortest time from the start of one flush to the start of the next. So the first write after a quiet
/// moment is flushed at once, and under load many writes share a transaction.
const INTERVAL: Duration = Duration::from_millis(20);

/// The flushes run on `worker`.
pub(crate) fn start(context: &Context, worker: Worker, last_given: LastGiven) -> AbortHandle {
    let context = context.clone();
    context
        .shared
        .run
        .has_flusher
        .store(true, Ordering::Relaxed);
    let task = tokio::spawn(async move {
        let Err(error) = run(&context, &worker, &last_given).await;
        context.shared.run.failure.get_or_init(|| error.to_string());
    });
    task.abort_handle()
}

async fn run(context: &Context, worker: &Worker, last_given: &LastGiven) -> io::Result<!> {
    let corruption = &context.shared.corruption;
    loop {
        context.shared.buffered.notified().await;
        let next = Instant::now() + INTERVAL;
        while flush(context, worker).await?.is_err() {
            // A repair may end while this waits for the lock, so only the second flush decides.
            let between_batches = last_given.lock().await;
            if let Err(cause) = flush(context, worker).await? {
                corruption.stop_applying(context.state_machine.applied().last_applied, cause);
            }
            drop(between_batches);
            corruption.until_intact().await;
        }
        sleep_until(next).await;
    }
}

/// Waits for as long as a lock or a full disk lasts. The inner error is the cause of a corruption.
async fn flush(context: &Context, worker: &Worker) -> io::Result<Result<(), String>> {
    let _under_way = context.shared.applying.begin();
    let machine = Arc::clone(&context.state_machine);
    let shared = Arc::clone(&context.shared);
    let flushed = worker.run(move || shared.unless_corrupt(|| machine.flush()), || ());
    flushed.await.map_err(io::Error::other)?
}
