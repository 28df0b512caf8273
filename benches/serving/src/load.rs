//! Closed-loop load: a fixed number of connections, each with one request at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::client::aspen::KeyForm;
use crate::client::{Client, Endpoint, Failure};
use crate::common::Result;
use crate::data::{Pair, Random, Shape};
use crate::server::{Peer, Server};

/// How long the load runs before a measurement, to reach a steady state.
const WARM_UP: Duration = Duration::from_secs(1);
/// The timeout for a request that is still in flight.
const STALLED: Duration = Duration::from_secs(60);
/// Keys in one request of the bulk load: etcd's default `--max-txn-ops`.
const BATCH: u64 = 128;
/// Connections that load.
const LOADERS: u64 = 8;
/// The pause after a failed request, to avoid a busy loop.
const AFTER_FAILURE: Duration = Duration::from_millis(10);
/// Puts that a connection can make before its numbers meet those of the next.
const PUTS_OF_A_CONNECTION: u64 = 1_000_000_000;
/// How many idempotent writes a cluster remembers.
const IDEMPOTENCY_RECORDS: u64 = 262_144;
const NANOS_PER_SECOND: f64 = 1e9;

/// What the connections ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Without an `Idempotency-Key`.
    Put,
    IdempotentPut(KeyForm),
    Get,
    /// Of a value that the fixtures' generator has written. Only its length can be checked.
    GetMigrated,
    /// Aspen only: on `/api/raw`.
    RawPut,
    RawGet,
}

impl Request {
    /// A put as the libraries send it.
    pub(crate) const LIBRARY_PUT: Self = Self::IdempotentPut(KeyForm::Timed);
}

/// Latencies and failures.
#[derive(Clone, Debug)]
pub(crate) struct Latencies {
    nanos: Histogram<u64>,
    pub(crate) failures: u64,
    first_failure: Option<String>,
}

impl Default for Latencies {
    fn default() -> Self {
        let nanos = Histogram::new(3).expect("three digits are allowed");
        Self {
            nanos,
            failures: 0,
            first_failure: None,
        }
    }
}

impl Latencies {
    fn record(&mut self, took: Duration, result: std::result::Result<(), Failure>) {
        match result {
            Ok(()) => {
                let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
                // This cannot fail: the histogram resizes itself, and takes any 64-bit value.
                let _ = self.nanos.record(nanos);
            }
            Err(error) => {
                self.failures += 1;
                self.first_failure.get_or_insert_with(|| error.to_string());
            }
        }
    }

    /// Merges the latencies and failures of `other`.
    pub(crate) fn add(&mut self, other: Self) {
        self.nanos += &other.nanos;
        self.add_failures(other);
    }

    /// Merges only the failures of `other`.
    fn add_failures(&mut self, other: Self) {
        self.failures += other.failures;
        self.first_failure = self.first_failure.take().or(other.first_failure);
    }

    /// Requests that succeeded.
    pub(crate) fn count(&self) -> u64 {
        self.nanos.len()
    }

    /// Seconds that `percent` of them stayed below.
    pub(crate) fn percentile(&self, percent: f64) -> f64 {
        match self.count() {
            0 => f64::NAN,
            _ => self.nanos.value_at_percentile(percent) as f64 / NANOS_PER_SECOND,
        }
    }

    /// Prints the failures, if any, to standard error.
    pub(crate) fn report_failures(&self, of: &str) {
        if let Some(first) = &self.first_failure {
            eprintln!(
                "{of}: {} requests failed, the first: {first}",
                self.failures
            );
        }
    }
}

/// One measurement.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) latencies: Latencies,
    pub(crate) seconds: f64,
}

impl Outcome {
    pub(crate) fn without_failures(self, server: &Server) -> Result<Self> {
        match self.latencies.failures {
            0 => Ok(self),
            _ => Err(server.with_output("requests have failed").into()),
        }
    }

    /// Requests that succeeded, each second.
    pub(crate) fn rate(&self) -> f64 {
        self.latencies.count() as f64 / self.seconds
    }
}

/// Loads every key of `shape` and returns the keys loaded each second.
pub(crate) async fn fill(server: &Server, shape: Shape) -> Result<f64> {
    fill_by_steps(server, shape, 1).await
}

/// The same, with each key `step` keys after the one before. `step` and the number of keys must
/// have no divisor in common.
pub(crate) async fn fill_by_steps(server: &Server, shape: Shape, step: u64) -> Result<f64> {
    let client = Client::connect_when_ready(server.peer, server.api).await;
    drop(client.map_err(|error| server.with_output(error))?);
    let began = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let mut loaders = JoinSet::new();
    for _ in 0..LOADERS {
        let (next, peer, api) = (Arc::clone(&next), server.peer, server.api);
        loaders.spawn(async move {
            let mut client = Client::connect(peer, api).await?;
            loop {
                let first = next.fetch_add(BATCH, Ordering::Relaxed);
                let last = shape.keys.min(first.saturating_add(BATCH));
                let ids = (first..last).map(|n| n * step % shape.keys);
                let pairs: Vec<Pair> = ids.map(|id| shape.pair(id, 0)).collect();
                if pairs.is_empty() {
                    return Ok::<_, Failure>(());
                }
                timeout(STALLED, client.put_all(&pairs)).await??;
            }
        });
    }
    while let Some(loader) = loaders.join_next().await {
        loader?.map_err(|error| server.with_output(format!("bulk load: {error}")))?;
    }
    Ok(shape.keys as f64 / began.elapsed().as_secs_f64())
}

/// Puts until the idempotency records are full, as they are on any node that has served for a while.
/// From then on, each write also removes a record.
pub(crate) async fn fill_records(server: &Server, shape: Shape, form: KeyForm) -> Result<()> {
    let (request, mut count) = (Request::IdempotentPut(form), 0);
    while server.peer != Peer::Etcd && count < IDEMPOTENCY_RECORDS {
        let times = [Duration::ZERO, Duration::from_secs(1)];
        let outcome = measure_after(&[server], shape, request, 64, times).await?;
        count += outcome.without_failures(server)?.latencies.count();
    }
    Ok(())
}

/// Requests random keys for `time`, on `connections` that are spread over `targets`.
pub(crate) async fn measure(
    targets: &[&Server],
    shape: Shape,
    request: Request,
    connections: u64,
    time: Duration,
) -> Result<Outcome> {
    measure_after(targets, shape, request, connections, [WARM_UP, time]).await
}

/// The same, with a warm-up of another length.
pub(crate) async fn measure_after(
    targets: &[&Server],
    shape: Shape,
    request: Request,
    connections: u64,
    [warm_up, time]: [Duration; 2],
) -> Result<Outcome> {
    // Nothing is kept of the warm-up.
    let window = Arc::new(Windows::new(2));
    let mut load = Load::start(targets, shape, request, connections, Arc::clone(&window)).await?;
    sleep(warm_up).await;
    let began = Instant::now();
    window.switch_to(1);
    sleep(time).await;
    let elapsed = began.elapsed().as_secs_f64();
    window.end();
    let mut windows = load.join(targets[0]).await?;
    let mut latencies = windows.swap_remove(1);
    latencies.add_failures(windows.swap_remove(0));
    latencies.report_failures(&format!("{}, {request:?}", targets[0].peer.name()));
    Ok(Outcome {
        latencies,
        seconds: elapsed,
    })
}

/// Selects the histogram for each request while the load runs.
pub(crate) struct Windows {
    /// The mean time between two requests of a connection, if the rate is limited. A connection that
    /// is late makes up for it.
    pub(crate) interval: Option<Duration>,
    now: AtomicU8,
    count: u8,
    began: Instant,
    /// The time of the last acknowledgement, and the longest gap between two since the last switch.
    /// Both are in nanoseconds.
    acknowledged: AtomicU64,
    gap: AtomicU64,
}

impl Windows {
    const ENDED: u8 = u8::MAX;

    /// Creates `count` windows. Window 0 is the current one.
    pub(crate) fn new(count: u8) -> Self {
        Self {
            interval: None,
            now: AtomicU8::new(0),
            count,
            began: Instant::now(),
            acknowledged: AtomicU64::new(0),
            gap: AtomicU64::new(0),
        }
    }

    pub(crate) fn switch_to(&self, window: u8) {
        assert!(window < self.count, "no such window");
        self.now.store(window, Ordering::SeqCst);
        self.gap.store(0, Ordering::SeqCst);
    }

    /// The longest time since the last switch in which nothing was
    /// acknowledged, to anybody.
    pub(crate) fn gap(&self) -> Duration {
        // The current gap counts too.
        let acknowledged = self.acknowledged.load(Ordering::SeqCst);
        let waiting = self.now_nanos().saturating_sub(acknowledged);
        Duration::from_nanos(self.gap.load(Ordering::SeqCst).max(waiting))
    }

    fn now_nanos(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn acknowledge(&self) {
        let now = self.now_nanos();
        let before = self.acknowledged.fetch_max(now, Ordering::SeqCst);
        self.gap
            .fetch_max(now.saturating_sub(before), Ordering::SeqCst);
    }

    /// Requests under way are finished and counted, then the load ends.
    pub(crate) fn end(&self) {
        self.now.store(Self::ENDED, Ordering::SeqCst);
    }

    fn now(&self) -> u8 {
        self.now.load(Ordering::SeqCst)
    }
}

/// Connections at work.
pub(crate) struct Load(JoinSet<std::result::Result<Vec<Latencies>, Failure>>);

impl Load {
    /// Connects to the servers in round-robin order, and starts the load.
    pub(crate) async fn start(
        servers: &[&Server],
        shape: Shape,
        request: Request,
        connections: u64,
        windows: Arc<Windows>,
    ) -> Result<Self> {
        let mut tasks = JoinSet::new();
        for (number, server) in (0..connections).zip(servers.iter().cycle()) {
            let client = Client::connect_when_ready(server.peer, server.api).await;
            let connection = Connection {
                client: client.map_err(|error| server.with_output(error))?,
                peer: server.peer,
                api: server.api,
                number,
                shape,
                request,
            };
            tasks.spawn(connection.run(Arc::clone(&windows)));
        }
        Ok(Self(tasks))
    }

    /// The latencies of each window, once it has ended.
    pub(crate) async fn join(&mut self, server: &Server) -> Result<Vec<Latencies>> {
        let mut all: Vec<Latencies> = Vec::new();
        let join = async {
            while let Some(task) = self.0.join_next().await {
                let windows = task??;
                all.resize_with(windows.len(), Latencies::default);
                for (sum, window) in all.iter_mut().zip(windows) {
                    sum.add(window);
                }
            }
            Ok::<_, Failure>(())
        };
        match timeout(STALLED, join).await {
            Ok(Ok(())) => Ok(all),
            Ok(Err(error)) => Err(server.with_output(error).into()),
            Err(_) => Err(server.with_output("leaves requests unanswered").into()),
        }
    }
}

struct Connection {
    client: Client,
    peer: Peer,
    api: Endpoint,
    number: u64,
    shape: Shape,
    request: Request,
}

impl Connection {
    /// A request counts in the window in which it began, and also in the one in which it ended. So
    /// a disturbance's window includes every request that the disturbance delayed.
    async fn run(mut self, windows: Arc<Windows>) -> std::result::Result<Vec<Latencies>, Failure> {
        let mut all = vec![Latencies::default(); windows.count.into()];
        let mut random = Random(self.number);
        let mut put = (self.number + 1) * PUTS_OF_A_CONNECTION;
        let mut due = Instant::now();
        loop {
            if let Some(interval) = windows.interval {
                due += interval.mul_f64((random.next() % 2000) as f64 / 1000.0);
                tokio::time::sleep_until(due.into()).await;
            }
            let window = windows.now();
            if window == Windows::ENDED {
                return Ok(all);
            }
            let id = random.next() % self.shape.keys;
            put += 1;
            let (took, result) = self.one(id, put).await;
            let failed = result.is_err();
            if !failed {
                windows.acknowledge();
            }
            let then = windows.now();
            // Window 0 (warm-up, or between disturbances) counts no requests from other windows.
            if then != window && then != 0 && then != Windows::ENDED && !failed {
                all[usize::from(then)].record(took, Ok(()));
            }
            all[usize::from(window)].record(took, result);
            if failed {
                sleep(AFTER_FAILURE).await;
                // A server that is gone fails the next request too.
                if let Ok(client) = Client::connect(self.peer, self.api).await {
                    self.client = client;
                }
            }
        }
    }

    async fn one(&mut self, id: u64, put: u64) -> (Duration, std::result::Result<(), Failure>) {
        match self.request {
            Request::Put | Request::IdempotentPut(_) | Request::RawPut => {
                let pair = self.shape.pair(id, put);
                let began = Instant::now();
                let result = match (self.request, &mut self.client) {
                    (Request::RawPut, Client::Aspen(client)) => client.put_raw(&pair).await,
                    (Request::IdempotentPut(form), client) => client.put_once(&pair, form).await,
                    (_, client) => client.put(&pair).await,
                };
                (began.elapsed(), result)
            }
            Request::GetMigrated => {
                let key = self.shape.key(id);
                let began = Instant::now();
                let found = self.client.get(&key).await;
                let right = found.and_then(|value| match value {
                    Some(value) if value.len() == self.shape.value_bytes => Ok(()),
                    _ => Err(format!("{key} has the value {value:?}").into()),
                });
                (began.elapsed(), right)
            }
            Request::Get | Request::RawGet => {
                let key = self.shape.key(id);
                let began = Instant::now();
                let found = match (self.request, &mut self.client) {
                    (Request::RawGet, Client::Aspen(client)) => {
                        client.get_raw(&key).await.map(Some)
                    }
                    (_, client) => client.get(&key).await,
                };
                let took = began.elapsed();
                let right = found.and_then(|value| self.shape.check(id, value.as_deref()));
                (took, right)
            }
        }
    }
}
