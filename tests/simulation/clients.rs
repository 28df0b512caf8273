//! Simulated clients. Each sends one request at a time to any node, and records the response.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aspen::internal::model::{Change, Idempotent, Outcome as Applied, Plain, Request, Transaction};
use aspen::internal::raft::{AppliedWrite, Consistency, Node, RequestError};
use aspen::internal::store::Range;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use common::history::{BatchResult, History};
use common::linearizable::{Action, Operation, Outcome, Value};
use common::watched::{TTL, Watched};

/// Clients in all.
const CLIENTS: u64 = 8;
/// How many contended keys are in use at a time, and for how many nanoseconds.
const KEYS: u32 = 4;
const KEYS_LIFETIME_NS: u64 = 2_000_000_000;
/// The prefix of keys that are written once.
const WRITE_ONCE: &str = "kept/";
/// Most milliseconds between a response and the next request.
const MAX_THINK_MS: u64 = 150;
/// Milliseconds that a read with a bound may be behind.
const LAGS: std::ops::Range<u64> = 0..1500;

pub(crate) struct Clients {
    pub(crate) history: History,
    /// If set, the clients also use watches, conditions on batches and ttls.
    pub(crate) watched: Option<Watched>,
    /// Whether reads that may be old are passed off as linearizable.
    stale: bool,
    /// The clients that have no request in progress.
    waiting: Mutex<VecDeque<Client>>,
    /// What was last seen of keys.
    seen: Mutex<BTreeMap<u32, Option<Value>>>,
    /// What the simulation's clock showed last, in nanoseconds.
    pub(crate) clock: AtomicU64,
    pub(crate) stop: AtomicBool,
}

struct Client {
    rng: StdRng,
    /// Its write whose outcome is still unknown.
    pending: Option<PendingWrite>,
    /// When it sends its next request.
    at: u64,
}

/// A write.
#[derive(Clone)]
struct PendingWrite {
    kind: WriteKind,
    change: Plain,
    /// The idempotency key with which it is retried until its outcome is known.
    idempotency_key: Option<String>,
    invoked: u64,
    /// Whether it may have happened.
    maybe_applied: bool,
}

#[derive(Clone, Copy)]
enum WriteKind {
    Operation(u32, Action),
    Batch(Value),
}

/// Nanoseconds on the clock of the simulation; on a host only.
pub(crate) fn now() -> u64 {
    let elapsed = turmoil::sim_elapsed().expect("outside of a host");
    u64::try_from(elapsed.as_nanos()).unwrap()
}

fn key(number: u32) -> String {
    format!("contended/{number}")
}

fn number(value: &str) -> Value {
    value.parse().unwrap()
}

impl Clients {
    pub(crate) fn new(rng: &mut StdRng, stale: bool, coordinated: bool) -> Arc<Self> {
        let client = |_| Client {
            rng: StdRng::seed_from_u64(rng.random()),
            pending: None,
            at: 0,
        };
        Arc::new(Self {
            history: History::new(),
            watched: coordinated.then(Watched::default),
            stale,
            waiting: Mutex::new((0..CLIENTS).map(client).collect()),
            seen: Mutex::default(),
            clock: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        })
    }

    /// Sends the requests of one client after another to the node, as long as that runs.
    pub(crate) async fn send_requests(self: Arc<Self>, node: impl Fn() -> Option<Node>) {
        while let Some(node) = node()
            && !self.stop.load(Ordering::Relaxed)
        {
            let active = self.next();
            if let Some(mut active) = active {
                active.request(&node).await;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn next(self: &Arc<Self>) -> Option<ActiveClient> {
        let (mut waiting, now) = (self.waiting.lock(), now());
        let at = waiting.iter().position(|client| client.at <= now)?;
        Some(ActiveClient {
            clients: Arc::clone(self),
            client: waiting.remove(at),
            in_flight: false,
        })
    }

    /// Whether no request is in progress.
    pub(crate) fn are_idle(&self) -> bool {
        self.waiting.lock().len() as u64 == CLIENTS
    }

    /// Records the writes that were never answered.
    pub(crate) fn record_unanswered(&self) {
        for client in self.waiting.lock().iter_mut() {
            if let Some(pending) = client.pending.take() {
                self.record_unknown(&pending);
            }
        }
    }

    fn saw(&self, key: u32, value: Option<Value>) {
        self.seen.lock().insert(key, value);
    }

    fn record_unknown(&self, pending: &PendingWrite) {
        match (pending.kind, pending.maybe_applied) {
            (WriteKind::Batch(number), true) => {
                self.history.record_batch(number, BatchResult::Unknown)
            }
            (WriteKind::Batch(number), false) => {
                self.history.record_batch(number, BatchResult::Refused)
            }
            (WriteKind::Operation(..), false) => {}
            (WriteKind::Operation(key, action), true) => {
                let operation = Operation {
                    action,
                    outcome: Outcome::Unknown,
                    invoked: pending.invoked,
                    completed: u64::MAX,
                };
                self.history.record_operation(key, operation);
            }
        }
    }

    fn record_done(&self, pending: &PendingWrite, written: &AppliedWrite) {
        let (invoked, completed) = (pending.invoked, now());
        self.history.record_index(invoked, completed, written.index);
        let (key, action) = match pending.kind {
            WriteKind::Batch(number) => {
                return self.history.record_batch(number, BatchResult::Acknowledged);
            }
            WriteKind::Operation(key, action) => (key, action),
        };
        let outcome = match (&written.outcome, action) {
            (Applied::Done { deleted: 0 }, Action::Delete) => Outcome::Missing,
            (Applied::Done { .. }, _) => Outcome::Done,
            (Applied::Conflict { current }, _) => Outcome::Conflict(current.as_deref().map(number)),
            (Applied::Unmet(it), _) => Outcome::Conflict(it.current.as_deref().map(number)),
            (other, _) => panic!("{other:?} to a write"),
        };
        if let Some(watched) = &self.watched {
            let changed = (
                self::key(key),
                action.value().map(|value| value.to_string()),
            );
            watched.wrote(
                written.index,
                Vec::from_iter((outcome == Outcome::Done).then_some(changed)),
            );
        }
        match (action, outcome) {
            (Action::Put(value) | Action::Compare(_, value), Outcome::Done) => {
                self.saw(key, Some(value));
            }
            (_, Outcome::Conflict(value)) => self.saw(key, value),
            _ => self.saw(key, None),
        }
        let operation = Operation {
            action,
            outcome,
            invoked,
            completed,
        };
        self.history.record_operation(key, operation);
    }

    /// Reads a key, and writes down what it holds.
    async fn read(&self, node: &Node, key_number: u32, consistency: Consistency) -> bool {
        let invoked = now();
        let read = node.get(key(key_number), consistency).await;
        let Ok(value) = read else {
            return false;
        };
        let value = value.as_deref().map(number);
        self.saw(key_number, value);
        // A read with a bound sees what there was at some moment since then.
        let behind = match consistency {
            Consistency::Bounded(most) => u64::try_from(most.as_nanos()).unwrap(),
            _ => 0,
        };
        let operation = Operation {
            action: Action::Get,
            outcome: Outcome::Read(value),
            invoked: invoked.saturating_sub(behind),
            completed: now(),
        };
        self.history.record_operation(key_number, operation);
        true
    }

    /// Reads every key that ever was written, until it is answered.
    pub(crate) async fn read_all(&self, node: &Node) {
        for key in self.history.keys() {
            while !self.read(node, key, Consistency::Linearizable).await {
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// For each write-once batch, how many of its two keys `node` has.
    pub(crate) async fn batches(node: &Node) -> BTreeMap<u32, usize> {
        let mut batches = BTreeMap::new();
        let mut range = Range {
            prefix: WRITE_ONCE.into(),
            after: None,
            limit: 1000,
            max_bytes: 1 << 20,
        };
        loop {
            let page = node.scan(range.clone(), Consistency::Stale).await.unwrap();
            for (key, value) in &page.pairs {
                let written = key.strip_prefix(WRITE_ONCE).unwrap().split('/').next();
                assert_eq!(written.map(number), Some(number(value)), "{key}");
                *batches.entry(number(value)).or_default() += 1;
            }
            range.after = page.pairs.last().map(|(key, _)| key.clone());
            if !page.more {
                return batches;
            }
        }
    }
}

/// A client with a request in progress. Dropping it returns the client to the queue.
struct ActiveClient {
    clients: Arc<Clients>,
    client: Option<Client>,
    /// Whether its write may have been sent.
    in_flight: bool,
}

impl ActiveClient {
    async fn request(&mut self, node: &Node) {
        let Some(client) = &mut self.client else {
            return;
        };
        let pause = client.rng.random_range(1..MAX_THINK_MS) * 1_000_000;
        match client.pending.is_some() || client.rng.random_ratio(6, 10) {
            true => self.write(node).await,
            false => {
                let key = self.some_key();
                let consistency = self.consistency();
                self.clients.read(node, key, consistency).await;
            }
        }
        if let Some(client) = &mut self.client {
            client.at = now() + pause;
        }
    }

    fn rng(&mut self) -> &mut StdRng {
        &mut self.client.as_mut().unwrap().rng
    }

    fn some_key(&mut self) -> u32 {
        let round = u32::try_from(now() / KEYS_LIFETIME_NS).unwrap();
        round * KEYS + self.rng().random_range(0..KEYS)
    }

    fn consistency(&mut self) -> Consistency {
        match self.rng().random_range(0..4) {
            _ if self.clients.stale => Consistency::Stale,
            0 => Consistency::Bounded(Duration::from_millis(self.rng().random_range(LAGS))),
            1 | 2 => Consistency::Lease,
            _ => Consistency::Linearizable,
        }
    }

    fn new_write(&mut self) -> PendingWrite {
        let key_number = self.some_key();
        let value = self.clients.history.next_value();
        let seen = self.clients.seen.lock().get(&key_number).copied().flatten();
        let key = key(key_number);
        let (kind, change) = match self.rng().random_range(0..10) {
            choice @ (0 | 4 | 5) if self.clients.watched.is_some() => {
                let mut transaction = Transaction::default();
                transaction
                    .expect
                    .push((key.clone(), seen.map(|seen| seen.to_string())));
                let action = if let (0, Some(seen)) = (choice, seen) {
                    transaction.delete.push(key);
                    Action::DeleteIf(seen)
                } else {
                    self.clients.history.record_ttl(key_number, value, now());
                    transaction.set.push((key, value.to_string(), Some(TTL)));
                    Action::Compare(seen, value)
                };
                (
                    WriteKind::Operation(key_number, action),
                    Change::Transaction(transaction),
                )
            }
            0..4 => {
                let set = Change::Set {
                    key,
                    value: value.to_string(),
                };
                (WriteKind::Operation(key_number, Action::Put(value)), set)
            }
            4..7 => {
                let set = Change::CompareAndSet {
                    key,
                    expect: seen.map(|seen| seen.to_string()),
                    value: value.to_string(),
                };
                (
                    WriteKind::Operation(key_number, Action::Compare(seen, value)),
                    set,
                )
            }
            7 => (
                WriteKind::Operation(key_number, Action::Delete),
                Change::Delete { key },
            ),
            _ => {
                let half = |half| (format!("{WRITE_ONCE}{value}/{half}"), value.to_string());
                let set = vec![half("a"), half("b")];
                let delete = Vec::new();
                (WriteKind::Batch(value), Change::Batch { set, delete })
            }
        };
        let named: bool = self.rng().random();
        PendingWrite {
            kind,
            change,
            idempotency_key: named.then(|| format!("write {value}")),
            invoked: now(),
            maybe_applied: false,
        }
    }

    async fn write(&mut self, node: &Node) {
        let pending = match self
            .client
            .as_mut()
            .and_then(|client| client.pending.take())
        {
            Some(pending) => pending,
            None => self.new_write(),
        };
        let request: Request = match &pending.idempotency_key {
            Some(name) => {
                let write = Idempotent::new(name.clone(), pending.change.clone()).unwrap();
                Change::Idempotent(Box::new(write))
            }
            None => pending.change.clone().into(),
        };
        self.client.as_mut().unwrap().pending = Some(pending);
        self.in_flight = true;
        let written = node.write(request).await;
        self.in_flight = false;
        self.record_result(written);
    }

    fn record_result(&mut self, written: Result<AppliedWrite, RequestError>) {
        let client = self.client.as_mut().unwrap();
        let Some(mut pending) = client.pending.take() else {
            return;
        };
        match written {
            Ok(written) => return self.clients.record_done(&pending, &written),
            Err(RequestError::KeyReused) => panic!("a name was taken for another's"),
            Err(
                error @ (RequestError::NoLeader
                | RequestError::NoMember(_)
                | RequestError::Corrupt(_)
                | RequestError::CorruptLeader(_)
                | RequestError::UpgradeNeeded(_)
                | RequestError::DiskFull(_)),
            ) => self.clients.history.record_refusal(&error.to_string()),
            Err(_) => pending.maybe_applied = true,
        }
        match pending.idempotency_key {
            Some(_) => client.pending = Some(pending),
            None => self.clients.record_unknown(&pending),
        }
    }
}

impl Drop for ActiveClient {
    fn drop(&mut self) {
        if self.in_flight {
            // Its node was killed.
            self.record_result(Err(RequestError::Unconfirmed));
        }
        if let Some(mut client) = self.client.take() {
            client.at = client.at.max(self.clients.clock.load(Ordering::Relaxed));
            self.clients.waiting.lock().push_back(client);
        }
    }
}
