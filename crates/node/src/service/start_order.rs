//! The order in which a node starts, serves and stops: see [`Lifecycle::start_and_serve`].
//!
//! A signal to stop during the migration stops the migration, and the exit is clean. The data is then
//! unchanged, unless the migration had passed its commit point. Until the node is ready, a signal
//! to stop ends the process within 2 s, whatever it is waiting for.
//!
//! The event loop never blocks: migration and storage work happen on other threads, so that the
//! service manager's watchdog can distinguish a hang from work. Until the node is ready, the start's
//! own watchdog checks for progress (`start_watchdog`).

use std::net::TcpListener;
use std::time::Duration;

use super::error::NodeError;
use super::failure::report_setup_failure;
use super::setup::{Setup, set_up};
use super::start_steps::{check_thread_limit, listen_for_signals, start_event_loop};
use super::{Lifecycle, NodeArguments};
use aspen_base::os::exit::Exit;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::telemetry;

/// How long the event loop's last tasks may take. A client that keeps its connection open must not
/// keep the process alive.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a node until a stop is requested, and returns the exit code.
#[must_use]
pub fn run(arguments: &NodeArguments) -> Exit {
    let notify = Notify::from_env();
    // Flushes the text log even if this thread panics.
    let _flush = telemetry::FlushOnDrop;
    let exit = match set_up(arguments, &notify) {
        Ok(Setup::Start(mut lifecycle, socket)) => match lifecycle.start_and_serve(socket) {
            Ok(()) => Exit::Ok,
            Err(error) => lifecycle.report_failure(&error),
        },
        Ok(Setup::CheckPassed) => Exit::Ok,
        Err(error) => report_setup_failure(&error, &notify),
    };
    notify.finish();
    exit
}

impl Lifecycle {
    /// The life of a node: lock, detect, migrate, open storage, start consensus, `READY=1`, serve, stop.
    ///
    /// The steps of the migration are in `Executor::migrate`, in [`aspen_migration::migration::executor`].
    /// A step returns `None` if a stop was requested while it ran.
    fn start_and_serve(&mut self, inherited_socket: Option<TcpListener>) -> Result<(), NodeError> {
        self.notify_starting();
        check_thread_limit()?;
        let signals = &mut listen_for_signals()?;
        let locked = self.lock_data_dir()?;
        let event_loop = start_event_loop()?;
        let mut server = event_loop.block_on(self.start_http_server(inherited_socket))?;

        // Every way out of this block leads to `shut_down`.
        let served = event_loop.block_on(async {
            let migrating = self.on_migration_thread(&locked, signals, |task| {
                let plan = task.detect_and_plan()?;
                task.execute_plan(&plan)
            });
            let Some(files) = migrating.await? else {
                return Ok(None);
            };

            let storage = self.open_storage(&locked, files).await?;
            let starting = self.start_consensus(&locked, &storage, &server, signals);
            let Some(node) = starting.await? else {
                return Ok(None);
            };
            if !self.add_page_checksums(&node, signals).await {
                return Ok(Some(node));
            }
            self.start_live_migration(&locked, &node, &storage).await?;

            let status = self.notify_ready(&node, &storage, &server, signals).await;
            self.serve_until_stopped(&locked, &node, &storage, &mut server, signals, status)
                .await?;
            Ok(Some(node))
        });

        let result = event_loop.block_on(self.shut_down(served, server));
        event_loop.shutdown_timeout(SHUTDOWN_TIMEOUT);
        result
    }
}
