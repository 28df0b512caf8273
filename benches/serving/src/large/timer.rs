//! Times the operations, and prints their table. The reference is one read of the SQLite file.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use super::connect;
use crate::common::{Result, drop_caches, read_through, sync_disks};
use crate::data::Pair;
use crate::server::Server;
use crate::table;

/// The puts only show whether the node still takes writes. More would keep the disk busy.
const BETWEEN_PUTS: Duration = Duration::from_millis(10);

pub(super) struct Timer {
    reference_seconds: f64,
    /// A pair that the node already has, so that putting it does not change the digest.
    pair: Pair,
}

impl Timer {
    /// Measures the reference on `file`, and prints it below the head of the table.
    pub(super) async fn begin_table(file: &Path, pair: Pair) -> Result<Self> {
        let ((), reference_seconds) = from_cold_cache(async { read_through(file) }).await?;
        let timer = Self {
            reference_seconds,
            pair,
        };
        println!("| | took | times the read | longest put meanwhile |\n|---|---|---|---|");
        let size = table::gb(file.metadata()?.len());
        let what = format!("reading the SQLite file of {size} once");
        timer.print(&what, reference_seconds, None);
        Ok(timer)
    }

    pub(super) fn print(&self, what: &str, seconds: f64, longest_put: Option<f64>) {
        println!(
            "| {what} | {} | {:.1} | {} |",
            table::time(seconds),
            seconds / self.reference_seconds,
            longest_put.map(table::time).unwrap_or_default(),
        );
    }

    /// Times `work`, and prints its row.
    pub(super) async fn alone<T>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let timed = from_cold_cache(work).await;
        let (done, seconds) = timed.map_err(|error| format!("{what}: {error}"))?;
        self.print(what, seconds, None);
        Ok(done)
    }

    /// The same, while one client writes to `node`. No put may fail.
    pub(super) async fn beside_puts<T>(
        &self,
        what: &str,
        node: &Server,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let is_done = Cell::new(false);
        let work = async {
            let done = work.await;
            is_done.set(true);
            done
        };
        let both = async { tokio::try_join!(work, self.put_until(node, &is_done)) };
        let timed = from_cold_cache(both).await;
        let ((done, longest), seconds) = timed.map_err(|error| format!("{what}: {error}"))?;
        self.print(what, seconds, Some(longest));
        Ok(done)
    }

    /// Returns the seconds of the longest put.
    async fn put_until(&self, node: &Server, is_done: &Cell<bool>) -> Result<f64> {
        let mut client = connect(node).await?;
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            let began = Instant::now();
            let put = client.put(&self.pair).await;
            put.map_err(|error| node.with_output(format!("a put has failed: {error}")))?;
            longest = longest.max(began.elapsed());
            tokio::time::sleep(BETWEEN_PUTS).await;
        }
        Ok(longest.as_secs_f64())
    }
}

/// Empties the page cache. Returns the result of `work`, and its seconds.
pub(super) async fn from_cold_cache<T>(work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    sync_disks();
    drop_caches()?;
    let began = Instant::now();
    let done = work.await?;
    Ok((done, began.elapsed().as_secs_f64()))
}
