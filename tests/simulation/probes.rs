//! What a load balancer and a client with TTLs see of a node.

use std::sync::Arc;
use std::time::Duration;

use aspen::internal::model::{Request, Transaction};
use aspen::internal::raft::{KeyFilter, Node};
use parking_lot::Mutex;
use tokio::time::timeout;

pub(crate) const TTL_SECONDS: u32 = 20;
/// How long `/readyz` waits.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// One check of readiness and one write of a key with a TTL, which begin together.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probe {
    pub(crate) node: u64,
    pub(crate) began: Duration,
    /// If not set, the probe only checks readiness.
    pub(crate) writes: bool,
    pub(crate) ready: bool,
    /// Whether the write has succeeded or failed.
    pub(crate) has_ended: bool,
    pub(crate) acknowledged: Option<Duration>,
    pub(crate) expired: Option<Duration>,
}

pub(crate) async fn run(probe: Arc<Mutex<Probe>>, node: Node) {
    let readiness = async {
        let ready = timeout(READY_TIMEOUT, node.ready()).await;
        probe.lock().ready = matches!(ready, Ok(Ok(())));
    };
    tokio::join!(readiness, write_and_watch(&probe, &node));
}

async fn write_and_watch(probe: &Mutex<Probe>, node: &Node) -> Option<()> {
    let Probe { began, writes, .. } = *probe.lock();
    writes.then_some(())?;
    let key = format!("probe/{}/{began:?}", probe.lock().node);
    let transaction = Transaction {
        expect: Vec::new(),
        set: vec![(key.clone(), String::new(), Some(TTL_SECONDS))],
        delete: Vec::new(),
    };
    let written = node.write(Request::Transaction(transaction)).await;
    probe.lock().has_ended = true;
    let index = written.ok()?.index;
    probe.lock().acknowledged = turmoil::sim_elapsed();
    let mut watch = node.watch(KeyFilter::Key(key), Some(index)).await.ok()?;
    watch.next(std::future::pending()).await.ok()?;
    probe.lock().expired = turmoil::sim_elapsed();
    Some(())
}
