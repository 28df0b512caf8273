//! Runs blocking work: work that waits for the disk, a lock or a name server, or computes for a
//! long time. On a small machine the event loop has one thread. Blocking that thread stops every
//! request, every heartbeat, the watchdog and SIGTERM. So async code runs such work through this
//! module:
//!
//! - `Worker`: one thread with a name and a queue, for work that comes all the time and in order.
//! - `Lane`: threads of the runtime for one kind of work, with a limit on their number. Work that
//!   hangs blocks only other work of the same kind. `/proc/PID/task/*/comm` names the kind that a
//!   thread does or did last.
//!
//! These checks keep blocking work off the event loop:
//!
//! - Lints (`clippy.toml`): only this module may call the runtime's functions that start blocking
//!   work or resolve names. Outside `crates/base/src/fs`, each call of the standard library's file functions
//!   needs an explicit exception.
//! - `assert_may_wait`: debug builds panic if the event loop opens, reads or syncs a file through
//!   `crates/base/src/fs`, or accesses a database or the Raft log's file.
//! - No rule forbids sleeping, waiting for a lock or a channel, or computing on the event loop.
//!   Locks that async code takes are held for work in memory only. Tests with real nodes poll
//!   `/livez` all the time, and fail if no response comes (`tests/common/clients/probe.rs`).
//!
//! On tokio's current-thread runtime, which `aspen-node` never uses, the caller does the work
//! itself. The order of events is then deterministic, which simulated clusters rely on.

#![allow(clippy::disallowed_methods)] // only this module may start blocking work

use std::cell::Cell;
use std::ffi::CStr;
use std::ops::Deref;
use std::sync::mpsc::{Sender, channel};

use nix::sys::prctl;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinError, spawn_blocking};

use super::threads::{self, NoThread};

thread_local! {
    /// The kind of work that this thread of the runtime does; none on the event loop.
    static CURRENT_WORK: Cell<Option<&'static CStr>> = const { Cell::new(None) };
    /// The name that this module gave this thread last.
    static THREAD_NAME: Cell<Option<&'static CStr>> = const { Cell::new(None) };
}

/// Limits how many threads do one kind of blocking work at a time.
pub struct Lane {
    /// The name that a thread gets when it does this lane's work.
    name: &'static CStr,
    permits: Semaphore,
}

/// Reads for clients. With SQLite, only `cluster.sqlite.pool_size` of them run at a time, and the
/// others wait for a connection.
pub static READS: Lane = Lane::new(c"read", 64);
/// Range scans, one page of results each. The limit is low, because each page may hold a value of
/// 8 MiB before the memory budget for responses counts it.
pub static SCANS: Lane = Lane::new(c"scan", 8);
/// Reads that have met a page with a wrong checksum, and wait for a check of all rows. They share that
/// check, so one thread is enough.
pub static ROW_CHECKS: Lane = Lane::new(c"row-check", 1);
/// Work that may take minutes: requests of operators, and the digests of the periodic comparison.
pub static OPERATORS: Lane = Lane::new(c"operator", 16);
/// All other work on files, such as the Raft log, snapshots and the configuration; see
/// [`blocking`].
static FILES: Lane = Lane::new(c"files", 64);
/// Reads of file sizes and free space, for status and health. A disk that hangs blocks only one
/// thread of this kind.
pub static SIZES: Lane = Lane::new(c"sizes", 1);
/// Asks the kernel or systemd about the process, as for the text of `/metrics`.
pub static PROCESS: Lane = Lane::new(c"process", 4);
/// Lookups of host names. A name server that does not answer holds a thread for up to half a
/// minute.
pub static NAMES: Lane = Lane::new(c"names", 16);
/// See [`compute`].
static COMPUTE: Lane = Lane::new(c"compute", 4);

/// The sum of the limits of all lanes, plus 32 for background work ([`in_background`]).
pub const MAX_THREADS: usize = 64 + 8 + 1 + 16 + 64 + 1 + 4 + 16 + 4 + 32;

/// Up to this size, [`compute`] works on the event loop. A thousand requests may do that at once,
/// and together they must take much less than an election timeout.
const SMALL_BYTES: usize = 32 << 10;

impl Lane {
    const fn new(name: &'static CStr, permits: usize) -> Self {
        Self {
            name,
            permits: Semaphore::const_new(permits),
        }
    }

    /// Runs `work` when the lane has a free slot, and waits for it. Fails only if `work` panics or
    /// the runtime ends.
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if on_current_thread_runtime() {
            return Ok(work());
        }
        // The semaphore is never closed. The thread keeps its permit even if the caller stops
        // waiting.
        let permit = self.permits.acquire().await.ok();
        spawn_blocking(move || {
            let _permit = permit;
            run_named(self.name, work)
        })
        .await
    }
}

/// Runs `work` on the current thread, which it names and marks as allowed to block.
fn run_named<T>(name: &'static CStr, work: impl FnOnce() -> T) -> T {
    if THREAD_NAME.replace(Some(name)) != Some(name) {
        // The name is only for people who inspect the threads.
        let _ = prctl::set_name(name);
    }
    CURRENT_WORK.set(Some(name));
    let done = work();
    CURRENT_WORK.set(None);
    done
}

/// Runs `work` on the current thread, where [`assert_may_wait`] then allows it to block.
#[cfg(any(test, feature = "testing"))]
pub fn in_a_test<T>(work: impl FnOnce() -> T) -> T {
    run_named(c"test", work)
}

/// In debug builds, panics on a thread of the event loop. Code that waits for a disk or a lock
/// calls this function.
#[inline]
#[track_caller]
pub fn assert_may_wait() {
    #[cfg(debug_assertions)]
    if let Ok(runtime) = Handle::try_current() {
        let may_block = CURRENT_WORK.get().is_some() || is_current_thread_runtime(&runtime);
        assert!(
            may_block,
            "this waits on the event loop; use super::blocking_pool"
        );
    }
}

/// Does `work` on files, and waits for it; fails only if it panics or the runtime ends.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    FILES.run(work).await
}

/// Runs CPU-bound `work` whose duration grows with `bytes`. Small work runs on the current thread.
/// Fails only if `work` panics or the runtime ends.
pub async fn compute<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if bytes <= SMALL_BYTES {
        Ok(work())
    } else {
        COMPUTE.run(work).await
    }
}

type WorkerJob = Box<dyn FnOnce() + Send>;

/// A thread that runs jobs in order. It ends when the `Worker` is dropped and the queue is empty.
pub struct Worker {
    /// `None` on a current-thread runtime, where the caller runs each job itself.
    queue: Option<Sender<WorkerJob>>,
}

/// The thread ended because of a panic.
#[derive(Debug, thiserror::Error)]
#[error("a thread ended unexpectedly")]
pub struct WorkerGone;

impl Worker {
    /// Starts the thread. `name` may have at most 15 bytes.
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start(name: &'static str) -> Result<Self, NoThread> {
        if on_current_thread_runtime() {
            return Ok(Self { queue: None });
        }
        let (queue, jobs) = channel::<WorkerJob>();
        threads::start(name, move || jobs.into_iter().for_each(|job| job()))?;
        Ok(Self { queue: Some(queue) })
    }

    /// Runs `work` after all earlier jobs, and waits for it. The thread then runs `afterwards`,
    /// which delays later jobs but not the caller.
    ///
    /// # Errors
    /// When this or earlier work panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
        afterwards: impl FnOnce() + Send + 'static,
    ) -> Result<T, WorkerGone> {
        let Some(queue) = &self.queue else {
            let done = work();
            afterwards();
            return Ok(done);
        };
        let (done, result) = oneshot::channel();
        let job = Box::new(move || {
            // The receiver is gone when the node is stopping.
            let _ = done.send(work());
            afterwards();
        });
        queue.send(job).map_err(|_| WorkerGone)?;
        result.await.map_err(|_| WorkerGone)
    }
}

fn on_current_thread_runtime() -> bool {
    is_current_thread_runtime(&Handle::current())
}

fn is_current_thread_runtime(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Drops its value on a thread that may block. Closing an unlinked file frees its blocks, which
/// takes 0.3 s per gigabyte: the event loop would serve no requests meanwhile.
#[derive(Debug)]
pub struct DropInBackground<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DropInBackground<T> {
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send + 'static> Deref for DropInBackground<T> {
    type Target = T;

    fn deref(&self) -> &T {
        #[allow(clippy::expect_used)] // only `drop` takes the value
        self.0.as_ref().expect("it is there until it is dropped")
    }
}

impl<T: Send + 'static> Drop for DropInBackground<T> {
    fn drop(&mut self) {
        let value = self.0.take();
        in_background(move || drop(value));
    }
}

/// On the event loop, passes `work` to another thread and does not wait. Elsewhere, runs it
/// directly. This function is meant for `drop`, which cannot be async.
pub fn in_background(work: impl FnOnce() + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) if !is_current_thread_runtime(&runtime) && CURRENT_WORK.get().is_none() => {
            drop(runtime.spawn_blocking(move || run_named(c"files", work)));
        }
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::{Arc, Mutex};
    use std::thread::{ThreadId, current};

    use super::*;

    struct DropNotifier(Sender<ThreadId>);

    impl Drop for DropNotifier {
        fn drop(&mut self) {
            self.0.send(current().id()).unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_background_drop_does_not_run_on_the_event_loop() {
        let (sender, dropped) = channel();
        let value = DropInBackground::new(DropNotifier(sender));
        let event_loop = tokio::spawn(async move {
            drop(value);
            current().id()
        });
        assert_ne!(event_loop.await.unwrap(), dropped.recv().unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn hanging_work_blocks_neither_other_lanes_nor_the_event_loop() {
        let (hang, hung) = channel::<()>();
        let hung = Arc::new(Mutex::new(hung));
        let permits = OPERATORS.permits.available_permits();
        let hanging: Vec<_> = (0..=permits)
            .map(|_| {
                let hung = Arc::clone(&hung);
                tokio::spawn(OPERATORS.run(move || hung.lock().unwrap().recv()))
            })
            .collect();
        let worker = Worker::start("test").unwrap();
        let event_loop = tokio::spawn(async move {
            let name = || current().name().map(str::to_owned);
            let other = worker.run(name, || ()).await;
            (READS.run(|| 7).await.unwrap(), other.unwrap())
        });
        assert_eq!(event_loop.await.unwrap(), (7, Some("test".to_owned())));
        assert!(hanging.iter().all(|task| !task.is_finished()));
        drop(hang);
        for task in hanging {
            let _ = task.await.unwrap().unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_small_computations_run_on_the_event_loop() {
        let event_loop = tokio::spawn(async {
            let small = compute(SMALL_BYTES, || current().id()).await.unwrap();
            let large = compute(SMALL_BYTES + 1, || current().id()).await;
            (current().id(), small, large.unwrap())
        });
        let (event_loop, small, large) = event_loop.await.unwrap();
        assert_eq!(event_loop, small);
        assert_ne!(event_loop, large);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_worker_that_panicked_returns_an_error_from_then_on() {
        let worker = Worker::start("test").unwrap();
        assert!(worker.run(|| panic!("on purpose"), || ()).await.is_err());
        assert!(worker.run(|| (), || ()).await.is_err());
    }

    #[test]
    fn without_an_event_loop_the_current_thread_drops_the_value() {
        let (sender, dropped) = channel();
        drop(DropInBackground::new(DropNotifier(sender)));
        assert_eq!(dropped.recv().unwrap(), current().id());
    }
}
