//! Work that waits for the disk, a lock or a name server, or computes for long. On a small machine
//! the event loop has one thread: what blocks it stops every request, every heartbeat, the watchdog
//! and SIGTERM. So async code has such work done through this module:
//!
//! - `Worker`: one thread with a name and a queue, for work that comes all the time and in order.
//! - `Lane`: threads of the runtime for one kind of work, with a limit on their number. Work that
//!   hangs blocks only its own kind. `/proc/PID/task/*/comm` names the kind that a thread does or
//!   did last.
//!
//! What keeps the event loop free of it:
//!
//! - Lints (`clippy.toml`): the runtime's own ways to start such work, and to look up names, are
//!   allowed here only, and the standard library's functions on files in `src/fs` only.
//! - `assert_may_wait`: test builds panic if the event loop opens, reads or syncs a file through
//!   `src/fs`, or asks a database or the Raft log's file.
//! - No rule forbids to sleep, to wait for a lock or a channel, or to compute there. Locks that async
//!   code takes are held for work in memory only. Tests with real nodes ask them for `/livez` all the
//!   time, and fail if an answer is late (`tests/common/probe.rs`).
//!
//! On a runtime with one thread the caller does the work itself. Then everything happens in one
//! order, which simulated clusters rely on.

#![allow(clippy::disallowed_methods)] // this is the place for them

use std::cell::Cell;
use std::ffi::CStr;
use std::ops::Deref;
use std::sync::mpsc::{Sender, channel};

use nix::sys::prctl;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinError, spawn_blocking};

use crate::threads::{self, NoThread};

thread_local! {
    /// The kind of work that this thread of the runtime does; none on the event loop.
    static DOES: Cell<Option<&'static CStr>> = const { Cell::new(None) };
    /// The name that this module gave this thread last.
    static CALLED: Cell<Option<&'static CStr>> = const { Cell::new(None) };
}

/// Limits how many threads do one kind of blocking work at a time.
pub(crate) struct Lane {
    /// What its threads are called.
    name: &'static CStr,
    places: Semaphore,
}

/// Reads for clients. More than `cluster.sqlite.pool_size` of them wait for a connection anyway.
pub(crate) static READS: Lane = Lane::of(c"read", 64);
/// Pages of keys. Each may hold a value of 8 MiB that has no share of the memory for answers yet.
pub(crate) static SCANS: Lane = Lane::of(c"scan", 8);
/// What operators ask for, which may take minutes.
pub(crate) static OPERATORS: Lane = Lane::of(c"operator", 16);
/// Files of the Raft log, and of what is sent to peers and comes from them.
static FILES: Lane = Lane::of(c"files", 64);
/// Sizes and free space, for status and health. If the disk hangs, it blocks one thread only.
pub(crate) static SIZES: Lane = Lane::of(c"sizes", 1);
/// What the kernel knows of the process.
pub(crate) static PROCESS: Lane = Lane::of(c"process", 4);
/// Names of hosts. A name server that does not answer holds a thread for up to half a minute.
pub(crate) static NAMES: Lane = Lane::of(c"names", 16);
/// See [`compute`].
static COMPUTE: Lane = Lane::of(c"compute", 4);

/// The sum of all places, and 32 for what is put aside ([`in_background`]).
pub(crate) const MOST_THREADS: usize = 64 + 8 + 16 + 64 + 1 + 4 + 16 + 4 + 32;

/// To encode or decode so many bytes takes about a millisecond at most.
const SMALL_BYTES: usize = 256 << 10;

impl Lane {
    const fn of(name: &'static CStr, places: usize) -> Self {
        Self {
            name,
            places: Semaphore::const_new(places),
        }
    }

    /// Does `work`, once there is a place, and waits for it; fails only if it panics or
    /// the runtime ends.
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if has_one_thread() {
            return Ok(work());
        }
        // Never closed. The thread keeps its place even if nobody waits for it any more.
        let place = self.places.acquire().await.ok();
        spawn_blocking(move || {
            let _place = place;
            does(self.name, work)
        })
        .await
    }
}

/// Does `work` on a thread of the runtime that is meant for it.
fn does<T>(name: &'static CStr, work: impl FnOnce() -> T) -> T {
    if CALLED.replace(Some(name)) != Some(name) {
        // Only people who look at the threads need the name.
        let _ = prctl::set_name(name);
    }
    DOES.set(Some(name));
    let done = work();
    DOES.set(None);
    done
}

/// Does `work` on this thread, which a test may block.
#[cfg(test)]
pub(crate) fn in_a_test<T>(work: impl FnOnce() -> T) -> T {
    does(c"test", work)
}

/// Panics, in debug builds, on a thread of the event loop. Whatever waits for a disk or a lock
/// calls it.
#[inline]
#[track_caller]
pub(crate) fn assert_may_wait() {
    #[cfg(debug_assertions)]
    if let Ok(runtime) = Handle::try_current() {
        let may = DOES.get().is_some() || is_one_thread(&runtime);
        assert!(may, "this waits on the event loop; use crate::blocking");
    }
}

/// Does `work` on files, and waits for it; fails only if it panics or the runtime ends.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    FILES.run(work).await
}

/// Does `work`, which waits for nothing, but takes longer the more `bytes` there are: in place if
/// there are few. Fails only if it panics or the runtime ends.
pub(crate) async fn compute<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    match bytes <= SMALL_BYTES {
        true => Ok(work()),
        false => COMPUTE.run(work).await,
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// A thread that does one thing after another. It ends when this is dropped and its queue
/// is empty.
pub(crate) struct Worker {
    /// None on a runtime with one thread.
    queue: Option<Sender<Job>>,
}

/// The thread ended because of a panic.
#[derive(Debug, thiserror::Error)]
#[error("a thread ended unexpectedly")]
pub(crate) struct WorkerGone;

impl Worker {
    /// Starts a thread of that name, which has 15 bytes at most.
    ///
    /// # Errors
    /// When the system has no thread to give.
    pub(crate) fn start(name: &'static str) -> Result<Self, NoThread> {
        if has_one_thread() {
            return Ok(Self { queue: None });
        }
        let (queue, jobs) = channel::<Job>();
        threads::start(name, move || jobs.into_iter().for_each(|job| job()))?;
        Ok(Self { queue: Some(queue) })
    }

    /// Does `work` after all that came before it, and waits for it; then `rest`, which only later
    /// work waits for.
    ///
    /// # Errors
    /// When this or earlier work panicked.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
        rest: impl FnOnce() + Send + 'static,
    ) -> Result<T, WorkerGone> {
        let Some(queue) = &self.queue else {
            let done = work();
            rest();
            return Ok(done);
        };
        let (done, result) = oneshot::channel();
        let job = Box::new(move || {
            // Nobody waits any more when the node is stopping.
            let _ = done.send(work());
            rest();
        });
        queue.send(job).map_err(|_| WorkerGone)?;
        result.await.map_err(|_| WorkerGone)
    }
}

fn has_one_thread() -> bool {
    is_one_thread(&Handle::current())
}

fn is_one_thread(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Drops its value on a thread that may wait. Closing a file without a name frees its blocks, which
/// takes 0.3 s a gigabyte: an event loop would serve nobody meanwhile.
#[derive(Debug)]
pub struct DropInBackground<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DropInBackground<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send + 'static> Deref for DropInBackground<T> {
    type Target = T;

    fn deref(&self) -> &T {
        #[allow(clippy::expect_used)] // nothing takes it but drop
        self.0.as_ref().expect("it is there until it is dropped")
    }
}

impl<T: Send + 'static> Drop for DropInBackground<T> {
    fn drop(&mut self) {
        let value = self.0.take();
        in_background(move || drop(value));
    }
}

/// On the event loop, has another thread do `work` and does not wait; elsewhere does it in place.
/// For `drop`, which cannot be async.
pub(crate) fn in_background(work: impl FnOnce() + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) if !is_one_thread(&runtime) && DOES.get().is_none() => {
            drop(runtime.spawn_blocking(move || does(c"files", work)));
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
    async fn what_is_put_aside_is_not_dropped_by_the_event_loop() {
        let (sender, dropped) = channel();
        let value = DropInBackground::new(DropNotifier(sender));
        let event_loop = tokio::spawn(async move {
            drop(value);
            current().id()
        });
        assert_ne!(event_loop.await.unwrap(), dropped.recv().unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn what_hangs_takes_no_place_of_another_kind_and_no_turn_of_the_event_loop() {
        let (hang, hung) = channel::<()>();
        let hung = Arc::new(Mutex::new(hung));
        let places = OPERATORS.places.available_permits();
        let hanging: Vec<_> = (0..=places)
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
    async fn only_what_is_soon_computed_is_computed_by_the_event_loop() {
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
    async fn a_worker_that_panicked_says_so_from_then_on() {
        let worker = Worker::start("test").unwrap();
        assert!(worker.run(|| panic!("on purpose"), || ()).await.is_err());
        assert!(worker.run(|| (), || ()).await.is_err());
    }

    #[test]
    fn what_is_put_aside_is_dropped_where_there_is_no_event_loop() {
        let (sender, dropped) = channel();
        drop(DropInBackground::new(DropNotifier(sender)));
        assert_eq!(dropped.recv().unwrap(), current().id());
    }
}
