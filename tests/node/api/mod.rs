//! The HTTP API of a healthy node, as clients, proxies and generators use it.

mod admin;
mod conditions_and_ttls;
mod event_source;
mod generated_clients;
mod health_and_reads;
mod idempotency;
mod keys;
mod keys_and_count;
mod legacy;
mod legacy_members;
mod proxies;
mod raw;
mod raw_clients;
mod raw_lock;
mod raw_upload;
mod reads;
pub(crate) mod rights;
mod schemathesis;
mod shared_lock;
mod tls_and_auth;
mod watch;
mod without_token;
