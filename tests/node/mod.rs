//! One node as a process: its life cycle, its API, its status page, and its behaviour with hung
//! disks, full disks and locks.

mod acknowledged;
mod admin;
mod api;
mod compaction;
mod configuration;
mod failed_syncs;
mod foreign_locks;
mod full_disk;
mod generated_clients;
mod hung_disk;
mod hung_starts;
mod idempotency;
mod keys;
mod lifecycle;
mod little_memory;
mod log_events;
mod lost_lines;
pub(crate) mod metrics;
mod missing_data;
mod own_files;
mod permissions;
mod proxies;
mod reads;
mod restored_files;
mod schemathesis;
mod signals;
mod sqlite_shell;
mod start_checks;
mod status_page;
mod status_page_cluster;
mod stopped_threads;
mod stuck_logs;
mod tls_and_auth;
mod typed_input;
