//! Timeouts for large messages. Such a timeout counts only from the last time that data flowed between
//! this node and any peer, so that a slow transfer does not time out.
//!
//! That time is kept for all peers together, because a write waits for transfers on several
//! connections. `keep_alive` closes a dead connection, however busy the other connections are.
//!
//! Linearizable reads on a follower wait until a large write has arrived there, and can time out. If a full
//! link delays packets by more than the heartbeat interval, the operator has to raise
//! `raft.election_timeout_ms`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::io::{InspectReader, InspectWriter};

use super::transport::tcp::Connection;
use crate::raft::membership::limits::MAX_VOTERS;

/// A read or write of at least this size counts as flowing data. Heartbeats and pings are smaller, and
/// a full packet is larger.
pub(super) const DATA_BYTES: usize = 1000;

/// The slowest supported link of a node: 128 kbit/s.
const MIN_BYTES_PER_SECOND: u64 = 16 << 10;

/// How often a write may cross the leader's link: once when it is forwarded, and once for each other voter.
const MAX_COPIES: u64 = MAX_VOTERS as u64;

/// The longest extension of the timeout for a message of this many `bytes`. The limit keeps unrelated
/// traffic from prolonging a wait for ever. It is zero for a small message.
pub(crate) fn longest_transfer(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND * MAX_COPIES)
}

/// When data last flowed; a cheap handle.
#[derive(Clone, Default)]
pub(crate) struct Traffic(Arc<Mutex<LastData>>);

#[derive(Default)]
struct LastData {
    /// In either direction.
    flowed: Option<Instant>,
    received: Option<Instant>,
}

impl Traffic {
    /// Wraps `stream` so that its large reads and writes count as flowing data.
    pub(crate) fn observe<S: Connection>(&self, stream: S) -> impl Connection + use<S> {
        let (reads, writes) = (self.clone(), self.clone());
        let on_read = move |bytes: &[u8]| {
            if bytes.len() >= DATA_BYTES {
                let now = Some(Instant::now());
                *reads.0.lock() = LastData {
                    flowed: now,
                    received: now,
                };
            }
        };
        let on_write = move |bytes: &[u8]| {
            if bytes.len() >= DATA_BYTES {
                writes.record_data();
            }
        };
        InspectReader::new(InspectWriter::new(stream, on_write), on_read)
    }

    pub(super) fn record_data(&self) {
        self.0.lock().flowed = Some(Instant::now());
    }

    pub(crate) fn has_received_within(&self, time: Duration) -> bool {
        self.0
            .lock()
            .received
            .is_some_and(|at| at.elapsed() <= time)
    }

    /// When to give up on a message of so many `bytes`, unless more data flows until then.
    pub(super) fn deadline(&self, began: Instant, limit: Duration, bytes: usize) -> Instant {
        let last_data = self.0.lock().flowed.unwrap_or(began);
        last_data.clamp(began, began + longest_transfer(bytes)) + limit
    }

    /// Waits for `work`, which transfers so many `bytes`. `None` if no data has flowed for `limit`.
    pub(crate) async fn timeout<T>(
        &self,
        limit: Duration,
        bytes: usize,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let began = Instant::now();
        let mut work = pin!(work);
        let mut deadline = began + limit;
        loop {
            if let Ok(result) = timeout_at(deadline, &mut work).await {
                return Some(result);
            }
            deadline = self.deadline(began, limit, bytes);
            if deadline <= Instant::now() {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_data_prolongs_a_wait_and_only_for_a_large_message() {
        // For 20 s, a piece is written every second.
        for (message, piece, seconds) in [
            (8 << 20, 1400, 25),
            (8 << 20, 50, 5),
            (100, 1400, 5),
            (32 << 10, 1400, 15),
        ] {
            let traffic = Traffic::default();
            let (stream, _peer) = tokio::io::duplex(1 << 20);
            let mut stream = traffic.observe(stream);
            let never_answered = async {
                for _ in 0..20 {
                    sleep(Duration::from_secs(1)).await;
                    stream.write_all(&vec![0; piece]).await.unwrap();
                }
                std::future::pending::<()>().await;
            };
            let began = Instant::now();
            let response = traffic.timeout(Duration::from_secs(5), message, never_answered);
            assert_eq!(response.await, None);
            assert_eq!(began.elapsed().as_secs(), seconds, "{message}, {piece}");
        }
    }
}
