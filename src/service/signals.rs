//! Signals, as values that the event loop waits for.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, Signal as Received};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals as Listener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::exit::Exit;
use crate::threads;

/// What somebody asks of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    /// Stop cleanly; the name of the signal.
    Stop(&'static str),
    /// Reload the configuration.
    Reload,
}

/// Has SIGHUP wait until the node listens for it, on this thread and all that it starts. SIGUSR1 and
/// SIGUSR2 wait for ever: they mean something to other servers, and would end this one.
pub fn hold_signals() {
    let held = [Received::SIGHUP, Received::SIGUSR1, Received::SIGUSR2];
    // Where this is refused, they end the process as they would without.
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
    /// A start that is told to stop has [`threads::STOP_WITHIN`] for it, then the
    /// process ends with exit code 0, whatever the event loop, a library or the disk
    /// is doing: a start may be killed at any moment without losing anything. Nothing
    /// is logged then, because that may be what hangs.
    pub(super) fn listen() -> io::Result<Self> {
        let mut signals = Listener::new([SIGTERM, SIGINT, SIGHUP])?;
        // One that has come since `hold_signals` is received now.
        SigSet::from(Received::SIGHUP).thread_unblock()?;
        let (sender, received) = unbounded_channel();
        let serving = Arc::new(AtomicBool::new(false));
        let serves = Arc::clone(&serving);
        threads::start("signals", move || {
            for signal in signals.forever() {
                let signal = match signal {
                    SIGHUP => Signal::Reload,
                    SIGINT => Signal::Stop("SIGINT"),
                    _ => Signal::Stop("SIGTERM"),
                };
                // Where nobody listens any more, the process is about to end.
                let _ = sender.send(signal);
                if matches!(signal, Signal::Stop(_)) && !serves.load(Ordering::Relaxed) {
                    threads::end_process_unless(&serves, Exit::Ok);
                }
            }
        })?;
        Ok(Self { received, serving })
    }

    /// The node serves: from now on a stop takes the time that requests need.
    pub(super) fn serving(&self) {
        self.serving.store(true, Ordering::Relaxed);
    }

    /// The next signal, whenever it comes.
    pub(super) async fn next(&mut self) -> Signal {
        match self.received.recv().await {
            Some(signal) => signal,
            // The thread ends only with the process.
            None => std::future::pending().await,
        }
    }
}
