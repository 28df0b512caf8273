//! An Aspen node and its reference, usually an etcd member, with the same data.

use super::Side;
use crate::Bench;
use crate::client::aspen::{self, KeyForm};
use crate::common::Result;
use crate::data::Shape;
use crate::load::{fill, fill_records};
use crate::server::Server;

/// The keys of a store whose size does not matter to the operation.
const SOME_KEYS: Shape = Shape {
    keys: 10_000,
    value_bytes: 100,
};
/// The keys that many connections write.
pub(super) const LOADED_KEYS: u64 = 100_000;

/// What the servers hold. Reads have servers of their own, because etcd's stay slow after many writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Store {
    /// Some keys, for reads of single keys.
    Gets,
    /// Some keys, for writes. Large values leave work behind, which must not slow the small ones.
    Puts { are_large: bool },
    /// Exactly these keys, which every turn leaves as they are.
    Kept(Shape),
    /// Exactly these keys, for one turn.
    UsedUp(Shape),
    /// Full idempotency records.
    Records(KeyForm),
}

/// The servers are killed when this is dropped.
pub(super) struct Stage {
    store: Store,
    aspen: Server,
    reference: Server,
}

impl Stage {
    pub(super) async fn start(bench: &Bench, store: Store) -> Result<Self> {
        let start = |peer, name| Server::start(&bench.programs, peer, &bench.empty_dir(name)?);
        let [ours, theirs] = bench.two_peers()?;
        let aspen = start(ours, "aspen")?;
        let reference = start(theirs, "reference")?;
        let shape = match store {
            Store::Gets | Store::Puts { .. } => SOME_KEYS,
            Store::Kept(shape) | Store::UsedUp(shape) => shape,
            Store::Records(_) => Shape {
                keys: LOADED_KEYS,
                ..SOME_KEYS
            },
        };
        for server in [&aspen, &reference] {
            server.while_running(fill(server, shape)).await?;
        }
        if let Store::Records(form) = store {
            fill_records(&aspen, shape, form).await?;
        }
        Ok(Self {
            store,
            aspen,
            reference,
        })
    }

    /// Whether another round can use these servers.
    pub(super) fn serves(&self, store: Store) -> bool {
        self.store == store && !matches!(store, Store::UsedUp(_))
    }

    pub(super) fn server(&self, side: Side) -> &Server {
        match side {
            Side::Aspen => &self.aspen,
            Side::Reference => &self.reference,
        }
    }

    /// How many entries Aspen's Raft log has had.
    pub(super) async fn log_entries(&self) -> Result<u64> {
        let status = async { aspen::Client::connect(self.aspen.api).await?.status().await };
        let status = self.aspen.while_running(status).await?;
        Ok(status.last_log_index.ok_or("the Raft log is empty")?)
    }
}
