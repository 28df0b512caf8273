//! Signals, as values that the event loop waits for.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, Signal as Received};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals as Listener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use aspen_base::os::exit::Exit;
use aspen_base::os::threads;

/// The request that a signal makes of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    /// Stop cleanly. Holds the name of the signal.
    Stop(&'static str),
    /// Reload the configuration.
    Reload,
}

/// Blocks SIGHUP until the node listens for it, on this thread and all threads that it starts.
/// SIGUSR1 and SIGUSR2 stay blocked for ever. Operators send them to other servers, for example to
/// reopen logs, and their default action would end this process.
pub fn hold_signals() {
    let held = [Received::SIGHUP, Received::SIGUSR1, Received::SIGUSR2];
    // If blocking fails, these signals keep their default action and end the process.
    let _ = SigSet::from_iter(held).thread_block();
}

/// Signals received and not yet acted on.
pub(super) struct Signals {
    received: UnboundedReceiver<Signal>,
    serving: Arc<AtomicBool>,
}

impl Signals {
    /// From now on SIGTERM, SIGINT and SIGHUP no longer end the process by themselves.
    ///
    /// After a signal to stop, a node that is still starting has `threads::STOP_WITHIN` to stop.
    /// Then the process ends with exit code 0, whatever the event loop, a library or the disk is
    /// doing: a start may be killed at any moment without losing anything. Nothing is logged then,
    /// because logging may be what hangs.
    pub(super) fn listen() -> io::Result<Self> {
        let mut signals = Listener::new([SIGTERM, SIGINT, SIGHUP])?;
        let (sender, received) = unbounded_channel();
        let serving = Arc::new(AtomicBool::new(false));
        let is_serving = Arc::clone(&serving);
        // A SIGHUP that has been pending since `hold_signals` is delivered to this thread.
        threads::start_for_signals("signals", move || {
            for signal in signals.forever() {
                let signal = match signal {
                    SIGHUP => Signal::Reload,
                    SIGINT => Signal::Stop("SIGINT"),
                    _ => Signal::Stop("SIGTERM"),
                };
                // If the receiver is gone, the process is about to end.
                let _ = sender.send(signal);
                if matches!(signal, Signal::Stop(_)) && !is_serving.load(Ordering::Relaxed) {
                    threads::end_process_unless(&is_serving, Exit::Ok);
                }
            }
        })?;
        Ok(Self { received, serving })
    }

    /// Marks the node as serving: from now on `threads::STOP_WITHIN` does not limit a stop.
    pub(super) fn mark_serving(&self) {
        self.serving.store(true, Ordering::Relaxed);
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Signal {
        match self.received.recv().await {
            Some(signal) => signal,
            // The thread ends only with the process.
            None => std::future::pending().await,
        }
    }
}
