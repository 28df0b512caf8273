//! Aspen is a Raft key-value node for systemd. This library lets another program do what the node
//! does at its start: migrate a legacy data directory from redb to SQLite, with a backup and a
//! complete verification.
//!
//! Lock the directory, and call [`prepare`]. It may be stopped or killed at any point, and called
//! again.
//!
//! ```
//! use std::sync::Arc;
//! use std::sync::atomic::{AtomicBool, Ordering};
//!
//! use aspen::{Control, DataDir, LockedDir, MigrationError, MigrationEvent, MigrationOptions};
//! use aspen::{NoObserver, Observer, Phase};
//!
//! /// Prints the progress, and asks for a stop when the copy begins. Any thread may ask.
//! struct Impatient(Arc<AtomicBool>);
//!
//! impl Observer for Impatient {
//!     fn event(&self, _: &MigrationEvent<'_>) {}
//!
//!     fn work(&self, phase: Phase, done: u64, total: u64) {
//!         println!("{}: {done} of {total}", phase.name());
//!         if phase == Phase::Copy {
//!             self.0.store(true, Ordering::Relaxed);
//!         }
//!     }
//! }
//!
//! # let legacy = common::fixture::one("golden", "alone-redb-2.6-clean").unpack();
//! # let path = legacy.to_path_buf();
//! let dir = LockedDir::take(DataDir::new(&path), "my-installer")?;
//! let options = MigrationOptions::new("my-installer 1.0");
//!
//! let stop = Arc::new(AtomicBool::new(false));
//! let observer = Impatient(Arc::clone(&stop));
//! let stopped = aspen::prepare(&dir, &options, &Control { observer: &observer, stop });
//! assert!(matches!(stopped, Err(MigrationError::Stopped)));
//! assert!(!path.join("state-machine.db").exists());
//!
//! let prepared = aspen::prepare(&dir, &options, &Control::new(&NoObserver))?;
//! assert_eq!(prepared.record.map(|record| record.keys), Some(1234));
//! assert!(path.join("state-machine.db").exists());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! With `default-features = false`, your program compiles only the migration, and not the node.
//!
//! Your program may have SQLite databases of its own. Aspen hooks into SQLite, but the hooks act
//! only on the connections that Aspen opens. Cargo links one SQLite into a program, so use the same
//! version of `rusqlite` as Aspen (`cargo tree -i rusqlite`).

#[doc(inline)]
pub use aspen_base::{
    config::values::{Backend, BackupKind, Verify},
    fs::lock::{LockError, LockedDir},
    fs::names::DataDir,
    os::exit::Exit,
};
#[doc(inline)]
pub use aspen_migration::migration::{
    MigrationError, MigrationOptions, Prepared, StorageLocation,
    history::Record,
    prepare, prepare_keeping,
    progress::{Control, MigrationEvent, NoObserver, Observer, Phase, Unit},
};

#[cfg(feature = "programs")]
#[doc(hidden)]
pub mod internal;
