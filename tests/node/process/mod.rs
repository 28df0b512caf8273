//! The process under a service manager: notifications, signals, and threads that hang.

mod broken_invariants;
mod hung_starts;
mod lifecycle;
mod signals;
mod stopped_threads;
