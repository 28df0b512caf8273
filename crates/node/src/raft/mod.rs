//! The Raft node: it replicates the log and applies the committed entries to the state machine. openraft
//! runs the consensus algorithm, and only this module uses that crate. The rest of Aspen works through
//! [`Node`]. A write goes through `router` to the leader, which checks in `admission` that the write may enter
//! the log. `network` and `server` replicate the entry, and on each member `storage` applies it and tells
//! `ttl` and `watch` which keys have changed.
//!
//! - `node`: the handle of a running node; it starts and stops all other parts.
//! - `start`: checks the log against the state machine, starts openraft, and forms or finds the cluster.
//! - `router`: takes writes, confirmations of reads and commands to the leader, on this node or another.
//! - `admission`: every check that a write passes before it enters the log.
//! - `network`: the connections to other nodes, and the calls that this node makes on them.
//! - `server`: accepts connections from other nodes, and answers their calls.
//! - `storage`: implements openraft's log and state machine traits, and decides when the log is purged.
//! - `snapshot`: makes, sends and receives copies of the state machine.
//! - `identity`: who this node and its peers are, and which cluster they belong to.
//! - `membership`: adds and removes members, compares their settings, and reports changes.
//! - `liveness`: notices that a node or the cluster makes no progress, and transfers leadership.
//! - `disk`: tracks the health of the disk, and claims room for writes.
//! - `corruption`: detects and repairs a corrupt state machine.
//! - `ttl`: removes keys whose TTL has expired.
//! - `watch`: keeps the recent changes of keys for watchers.
//! - `context`: the handles that the parts of a running node share.
//! - `shared_state`: the state that the node shares with its state machine, bypassing openraft.
//! - `run_state`: how far the node has come in starting or stopping.
//! - `core_state`: reads openraft's current state, which is newer than its metrics.
//! - `options`: the options with which a node starts.
//! - `requests`: the arguments and results of requests to the node.
//! - `error`: why a request or an operator's command fails.
//! - `start_error`: why a node does not start.
//! - `timing`: the timeouts that depend on each other.
//! - `types`: openraft's types, and their conversion to and from the records on disk.
//!
//! Invariants:
//!
//! - A write is answered when it is durable on a majority and applied on the leader. A write that is
//!   refused ([`RequestError::NoLeader`], [`RequestError::DiskFull`], [`RequestError::Locked`],
//!   [`RequestError::Stalled`]) never entered the log. After [`RequestError::Unconfirmed`], the write may
//!   be in the log.
//! - A node applies an entry only when the entry is durable in its own log, even if a majority of other
//!   nodes has it.
//! - After a restart, a former leader needs a new election, in a new term.
//! - The log is purged only up to what the state machine has made durable.
//! - A disk error stops the node, because the node's responses could not be trusted afterwards. There are
//!   two exceptions: on a full disk the node waits for space, and with a corrupt state machine it keeps
//!   running (see `corruption`).

mod admission;
mod context;
pub(crate) mod core_state;
pub(crate) mod corruption;
mod disk;
mod error;
pub mod identity;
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
pub use self::identity::cluster_view::new_cluster_id;
pub use self::identity::predecessors::Predecessors;
pub use self::membership::limits::MAX_VOTERS;
pub(crate) use self::network::traffic::longest_transfer;
pub(crate) use self::network::transport::own_user::OwnUserTcp;
pub(crate) use self::network::transport::tcp::Tcp;
pub use self::network::transport::tcp::{Connection, Listener, Transport};
pub use self::network::transport::tls::PeerTls;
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
pub(crate) use self::watch::lock_queues::Waiter;
pub(crate) use aspen_base::protocol::api::responses::{Member, Members};
pub(crate) use aspen_base::protocol::peer::{MemberCondition, MigrationProgress};
