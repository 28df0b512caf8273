//! The Raft node: it replicates the log and applies its entries. Only this module names openraft.
//!
//! A part imports only those before it (`tests/project/dependencies.rs` checks that):
//!
//! 1. `types`, `timing`, `member_count_limits`, `run_state`, `error`, `start_error`, `requests`.
//! 2. `corruption`, `disk`, `identity`, `store`, `network`.
//! 3. `options`, `context`.
//! 4. `leader`, `client`, `tasks`, `corruption::actions`, `server`, `start`, `rebuild`, `node`.
//!
//! Invariants:
//!
//! - A write is answered when it is durable on a majority and applied on the leader. One that is
//!   refused ([`RequestError::NoLeader`], [`RequestError::DiskFull`], [`RequestError::Locked`],
//!   [`RequestError::Stalled`]) never entered the log; [`RequestError::Unconfirmed`] may have.
//! - A node applies an entry only when the entry is durable in its own log, even if a majority of
//!   other nodes has it.
//! - After a restart, a former leader needs a new election, in a new term.
//! - The log is purged only up to what the state machine has made durable.
//! - A disk error stops the node, because the node's responses could not be trusted afterwards. A
//!   full disk is an exception: the node waits for space. So is a corrupt state machine: see
//!   `corruption`.

mod context;
pub(crate) mod core_state;
pub(crate) mod corruption;
mod disk;
mod error;
pub(crate) mod identity;
mod liveness;
mod membership;
mod network;
mod node;
mod options;
mod requests;
mod router;
mod run_state;
mod server;
pub(crate) mod shared_state;
pub(crate) mod snapshot;
pub(crate) mod start;
pub(crate) mod start_error;
mod storage;
#[cfg(test)]
mod tests;
mod timing;
pub(crate) mod ttl;
mod types;
pub(crate) mod watch;

pub(crate) use self::disk::health::LockReport;
pub use self::error::{CommandError, RequestError};
pub(crate) use self::identity::cluster_view::new_cluster_id;
pub(crate) use self::identity::predecessors::Predecessors;
pub use self::membership::limits::MAX_VOTERS;
pub(crate) use self::network::traffic::longest_transfer;
pub(crate) use self::network::transport::own_user::OwnUserTcp;
pub(crate) use self::network::transport::tcp::Tcp;
pub use self::network::transport::tcp::{Connection, Listener, Transport};
pub(crate) use self::network::transport::tls::PeerTls;
pub(crate) use self::network::transport::tls::check_protection;
pub use self::node::Node;
pub(crate) use self::node::RaftStatus;
pub(crate) use self::node::watch::Watch;
pub use self::node::watch::WatchError;
pub use self::options::Options;
pub(crate) use self::requests::KeyAt;
pub use self::requests::{AppliedWrite, Consistency};
pub(crate) use self::requests::{BackupFile, Leadership, MemberReport, SnapshotDone};
pub(crate) use self::router::requester::Requester;
pub(crate) use self::server::respond_while_migrating::respond_while_migrating;
pub(crate) use self::start_error::StartError;
pub use self::watch::changes::KeyChange;
pub(crate) use self::watch::history::ChangeBatch;
pub use self::watch::history::KeyFilter;
pub(crate) use crate::protocol::api::responses::{Member, Members};
pub(crate) use crate::protocol::peer::{MemberCondition, MigrationProgress};
