//! Migrates a legacy Aspen node's state machine from redb to SQLite. This crate has all of the
//! migration, and nothing of Raft's consensus or of the HTTP server.
//!
//! ```
//! use aspen_base::fs::{lock::LockedDir, names::DataDir};
//! use aspen_migration::migration::progress::{Control, NoObserver};
//! use aspen_migration::migration::{MigrationOptions, prepare};
//!
//! # let legacy = common::fixture::one("golden", "alone-redb-2.6-clean").unpack();
//! # let path = legacy.to_path_buf();
//! let dir = LockedDir::take(DataDir::new(&path), "my-installer")?;
//! let options = MigrationOptions::new("my-installer 1.0");
//! let prepared = prepare(&dir, &options, &Control::new(&NoObserver))?;
//! assert!(prepared.migrated_now);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! These paths can change in any release. A program gets the same items under lasting names from the
//! crate `aspen`, which with `default-features = false` compiles only this crate and `aspen-base`.
//!
//! # What happens
//!
//! With the data directory locked, [`migration::prepare`]
//!
//! 1. looks at the files, and plans: migrate, finish an interrupted migration, do nothing, or refuse;
//! 2. makes a timestamped backup of the redb file;
//! 3. copies its rows into a temporary SQLite file, and verifies that copy;
//! 4. renames the copy into place;
//! 5. retires the redb file, and rewrites the configuration if it was given one.
//!
//! The rename is the commit point. Before it, the redb file holds the data, and a run that is killed
//! begins again. After it, the SQLite file does, and the next run only finishes step 5.
//!
//! # Where to read
//!
//! Begin with `Executor::migrate` in `migration/executor.rs`. Each module uses only those before it:
//!
//! 1. [`rows`]: the stream of rows from one file to another.
//! 2. [`sqlite`], [`redb`]: the bytes of each kind of file.
//! 3. [`datafile`]: a file of either kind, as a source or a target.
//! 4. [`raft_log`]: the Raft log's file, which a migration takes over from the legacy node.
//! 5. [`migration`]: the plan and its steps, and the program `aspen-migrate`.

// clippy.toml gives the reasons and the exceptions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![allow(missing_docs)] // most public items are public only for the other crates

pub mod datafile;
pub mod migration;
pub mod raft_log;
pub mod redb;
pub mod rows;
pub mod sqlite;
