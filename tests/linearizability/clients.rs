//! Clients that send requests to all nodes, and record each request and its response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value as Json, json};

use common::client::Client;
use common::client::wait_for;
use common::history::{BatchResult, History};
use common::linearizable::{Action, Operation, Outcome, Value};
use common::node::Response;
use common::watched::{TTL, Watched};

/// The prefix of keys that all clients use.
pub(crate) const CONTENDED: &str = "contended/";
/// The prefix of keys that are written once.
pub(crate) const WRITE_ONCE: &str = "kept/";
/// Keys that are in use at a time: few, so that operations meet.
const KEYS: u32 = 3;
/// After this many requests all clients move to new keys, so that each key's history stays short.
const REQUESTS_PER_ROUND: u32 = 450;
/// How long a client waits for a response. After that, the outcome is unknown.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a client waits after a failed request.
const PAUSE: Duration = Duration::from_millis(20);
/// Bounds of stale reads, in milliseconds: from less than a round takes to some elections.
const LAGS: std::ops::Range<u64> = 0..2000;
/// How many attempts a write with an idempotency key gets.
const ATTEMPTS: u32 = 8;
/// What comes after the number in a value: about 100 bytes in all.
const PADDING: &str =
    "the rest makes it as long as values are in the field, and is the same in each of them";

/// Where the nodes' APIs are; it changes with the members.
pub(crate) type Addresses = Arc<RwLock<BTreeMap<u64, SocketAddr>>>;

/// Which reads a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reads {
    Linearizable,
    /// Linearizable ones, some of them by the leader's lease, and ones with a bound.
    Any,
    /// Without a bound, passed off as being no older than this.
    Stale(Duration),
}

/// How a read is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Read {
    Majority,
    Lease,
    Bounded(Duration),
    Stale(Duration),
}

impl Read {
    /// By how much its response may be older than the request, in nanoseconds.
    fn age(self) -> u64 {
        match self {
            Self::Majority | Self::Lease => 0,
            Self::Bounded(most) | Self::Stale(most) => u64::try_from(most.as_nanos()).unwrap(),
        }
    }

    fn query(self) -> String {
        match self {
            Self::Majority => String::new(),
            Self::Lease => "?consistency=lease".to_owned(),
            Self::Stale(_) => "?consistency=stale".to_owned(),
            Self::Bounded(most) => format!("?consistency=stale&max_lag={}", most.as_millis()),
        }
    }
}

/// What clients share.
pub(crate) struct Clients {
    pub(crate) history: History,
    /// If set, the clients also use watches, conditions on batches and ttls.
    pub(crate) watched: Option<Watched>,
    pub(crate) addresses: Addresses,
    pub(crate) stop: AtomicBool,
    requests: AtomicU32,
    /// The index of a recent write.
    index: AtomicU64,
    /// The last value that any client saw under a key. Most compares expect it.
    seen: RwLock<BTreeMap<u32, Option<Value>>>,
}

/// One client.
pub(crate) struct Session<'a> {
    shared: &'a Clients,
    rng: StdRng,
    reads: Reads,
    at: SocketAddr,
    client: Client,
}

/// What is known after a response, or without one.
enum Reply {
    Known(Outcome, Option<u64>),
    Refused(String),
    Unknown,
}

impl Clients {
    pub(crate) fn new(addresses: Addresses) -> Self {
        Self {
            history: History::new(),
            watched: None,
            addresses,
            stop: AtomicBool::new(false),
            requests: AtomicU32::new(0),
            index: AtomicU64::new(0),
            seen: RwLock::default(),
        }
    }

    /// A client whose choices follow from `seed`.
    pub(crate) fn client(&self, seed: u64, reads: Reads) -> Session<'_> {
        let mut rng = StdRng::seed_from_u64(seed);
        let at = self.some_node(&mut rng);
        Session {
            shared: self,
            rng,
            reads,
            at,
            client: Client::with_timeout(at, TIMEOUT),
        }
    }

    pub(crate) fn some_node(&self, rng: &mut StdRng) -> SocketAddr {
        let addresses = self.addresses.read().unwrap();
        let nth = rng.random_range(0..addresses.len());
        *addresses.values().nth(nth).unwrap()
    }

    /// One of the keys that are in use now.
    pub(crate) fn next_key(&self, rng: &mut StdRng) -> u32 {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        number / REQUESTS_PER_ROUND * KEYS + rng.random_range(0..KEYS)
    }

    fn saw(&self, key: u32, value: Option<Value>) {
        let mut seen = self.seen.write().unwrap();
        seen.insert(key, value);
    }
}

impl Session<'_> {
    /// Sends requests and records their results, until it is told to stop.
    pub(crate) fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            if self.rng.random_ratio(1, 10) {
                self.switch_node();
            }
            let key = self.shared.next_key(&mut self.rng);
            let served = match self.rng.random_range(0..100) {
                0..38 => self.operate(key, Action::Get),
                38..62 => self.operate(key, Action::Put(self.shared.history.next_value())),
                62..80 => self.compare(key),
                80..88 => self.operate(key, Action::Delete),
                _ => self.write_batch(),
            };
            // Never in step with the others, nor with what disturbs the nodes.
            std::thread::sleep(Duration::from_micros(self.rng.random_range(0..3000)));
            if !served {
                std::thread::sleep(PAUSE);
                self.switch_node();
            }
        }
    }

    fn switch_node(&mut self) {
        let shared = self.shared;
        let at = shared.some_node(&mut self.rng);
        self.go_to(at);
    }

    /// Reads `key` on the node at `address` until it is answered.
    pub(crate) fn read_until_answered(&mut self, address: SocketAddr, key: u32) {
        self.go_to(address);
        wait_for(&format!("{address} never answers a read"), || {
            self.operate(key, Action::Get).then_some(())
        });
    }

    pub(crate) fn go_to(&mut self, address: SocketAddr) {
        if self.at != address {
            self.at = address;
            self.client = Client::with_timeout(address, TIMEOUT);
        }
    }

    /// A compare-and-set that expects the last value seen, or sometimes one that was never written.
    fn compare(&mut self, key: u32) -> bool {
        let seen = self.shared.seen.read().unwrap().get(&key).copied();
        let expect = match self.rng.random_ratio(1, 8) {
            true => Some(Value::MAX),
            false => seen.flatten(),
        };
        if let Some(expect) = expect
            && self.shared.watched.is_some()
            && self.rng.random_ratio(1, 3)
        {
            return self.operate(key, Action::DeleteIf(expect));
        }
        self.operate(
            key,
            Action::Compare(expect, self.shared.history.next_value()),
        )
    }

    /// Repeats an operation until it is answered. Each attempt of a write has a new value.
    pub(crate) fn repeat_until_answered(&mut self, key: u32, action: impl Fn(&History) -> Action) {
        let shared = self.shared;
        wait_for("an operation is never answered", || {
            self.operate(key, action(&shared.history)).then_some(())
        });
    }

    /// Carries out one operation; false when it was refused or not answered.
    pub(crate) fn operate(&mut self, key: u32, action: Action) -> bool {
        let read = self.read();
        let (method, target, mut body) = request(key, action, read);
        if let (Some(_), Some(value), Some(body)) =
            (&self.shared.watched, action.value(), &mut body)
            && self.rng.random()
        {
            self.shared
                .history
                .record_ttl(key, value, self.shared.history.now());
            body["ttl"] = TTL.into();
        }
        // Half of the writes have an idempotency key, and are retried with it.
        let named = action != Action::Get && self.rng.random();
        let invoked = self.shared.history.now();
        let reply = match named {
            true => self.retry(action, method, &target, body.as_ref()),
            false => self.request(action, "", method, &target, body.as_ref()),
        };
        let completed = self.shared.history.now();
        let (outcome, index) = match reply {
            Reply::Known(outcome, index) => (outcome, index),
            Reply::Unknown => (Outcome::Unknown, None),
            Reply::Refused(code) => {
                self.shared.history.record_refusal(&code);
                return false;
            }
        };
        if let Some(index) = index {
            self.shared.index.store(index, Ordering::Relaxed);
            self.shared.history.record_index(invoked, completed, index);
            if let Some(watched) = &self.shared.watched {
                watched.wrote(
                    index,
                    vec![(format!("{CONTENDED}{key}"), action.value().map(text))],
                );
            }
        }
        // A read with a bound sees what there was at some moment since then.
        let since = match action {
            Action::Get => invoked.saturating_sub(read.age()),
            _ => invoked,
        };
        let operation = Operation {
            action,
            outcome,
            invoked: since,
            completed,
        };
        self.shared.history.record_operation(key, operation);
        match (action, outcome) {
            (Action::Get, Outcome::Read(value)) | (_, Outcome::Conflict(value)) => {
                self.shared.saw(key, value);
            }
            (Action::Put(value) | Action::Compare(_, value), Outcome::Done) => {
                self.shared.saw(key, Some(value));
            }
            (Action::Delete | Action::DeleteIf(_), Outcome::Done | Outcome::Missing) => {
                self.shared.saw(key, None)
            }
            _ => {}
        }
        outcome != Outcome::Unknown
    }

    /// How the next read is asked for.
    fn read(&mut self) -> Read {
        match self.reads {
            Reads::Linearizable => Read::Majority,
            Reads::Stale(age) => Read::Stale(age),
            Reads::Any => match self.rng.random_range(0..4) {
                0 => Read::Bounded(Duration::from_millis(self.rng.random_range(LAGS))),
                1 | 2 => Read::Lease,
                _ => Read::Majority,
            },
        }
    }

    /// Writes a batch of two keys of its own, which nobody writes again.
    fn write_batch(&mut self) -> bool {
        let number = self.shared.history.next_value();
        let pair =
            |half| json!({ "key": format!("{WRITE_ONCE}{number}/{half}"), "value": text(number) });
        let body = json!({ "set": [pair("a"), pair("b")], "delete": [] });
        let invoked = self.shared.history.now();
        let reply = self.request(Action::Put(number), "", "POST", "/api/kv", Some(&body));
        let completed = self.shared.history.now();
        let result = match reply {
            Reply::Known(_, index) => {
                let index = index.expect("a write without its place in the log");
                self.shared.history.record_index(invoked, completed, index);
                BatchResult::Acknowledged
            }
            Reply::Unknown => BatchResult::Unknown,
            Reply::Refused(code) => {
                self.shared.history.record_refusal(&code);
                BatchResult::Refused
            }
        };
        self.shared.history.record_batch(number, result);
        result == BatchResult::Acknowledged
    }

    /// Sends a write with an idempotency key to one node after another, until its outcome is known.
    /// It must not be applied twice.
    fn retry(&mut self, action: Action, method: &str, target: &str, body: Option<&Json>) -> Reply {
        let header = format!(
            "Idempotency-Key: \"{}\"\r\nIdempotency-After: {}\r\n",
            self.shared.history.next_value(),
            self.shared.index.load(Ordering::Relaxed)
        );
        let mut last = Reply::Unknown;
        let mut maybe_done = false;
        for _ in 0..ATTEMPTS {
            last = self.request(action, &header, method, target, body);
            match &last {
                Reply::Known(..) => return last,
                Reply::Unknown => maybe_done = true,
                Reply::Refused(_) => {}
            }
            std::thread::sleep(PAUSE);
            self.switch_node();
        }
        // One that is refused has not happened, but an earlier one may have.
        if maybe_done { Reply::Unknown } else { last }
    }

    fn request(
        &mut self,
        action: Action,
        headers: &str,
        method: &str,
        target: &str,
        body: Option<&Json>,
    ) -> Reply {
        // Without a connection, the request was not sent.
        if self.client.connect().is_err() {
            return Reply::Refused("no connection".into());
        }
        match self.client.request_with(method, target, headers, body) {
            Ok(response) => interpret(action, &response),
            Err(_) => Reply::Unknown,
        }
    }
}

pub(crate) fn text(value: Value) -> String {
    format!("{value} {PADDING}")
}

/// The number in a value.
pub(crate) fn number(text: &str) -> Value {
    text.split(' ').next().unwrap().parse().unwrap()
}

fn request(key: u32, action: Action, read: Read) -> (&'static str, String, Option<Json>) {
    let path = format!("/api/kv/{CONTENDED}{key}");
    match action {
        Action::Get => ("GET", path + &read.query(), None),
        Action::Put(value) => ("PUT", path, Some(json!({ "value": text(value) }))),
        Action::Compare(expect, value) => {
            let body = json!({ "value": text(value), "expect": expect.map(text) });
            ("POST", path, Some(body))
        }
        Action::Delete => ("DELETE", path, None),
        Action::DeleteIf(expect) => {
            let key = format!("{CONTENDED}{key}");
            let body =
                json!({ "delete": [key], "expect": [{ "key": key, "value": text(expect) }] });
            ("POST", "/api/kv".to_owned(), Some(body))
        }
    }
}

/// Interprets an HTTP response.
fn interpret(action: Action, response: &Response) -> Reply {
    let value = |field: &str| response.json()[field].as_str().map(number);
    let index = || response.json()["index"].as_u64();
    match (action, response.status) {
        (Action::Get, 200) => Reply::Known(Outcome::Read(value("value")), None),
        (Action::Get, 404) => Reply::Known(Outcome::Read(None), None),
        (Action::Delete, 404) => Reply::Known(Outcome::Missing, None),
        (Action::Compare(..) | Action::DeleteIf(_), 409) => {
            Reply::Known(Outcome::Conflict(value("current")), None)
        }
        (_, 200) => Reply::Known(Outcome::Done, index()),
        // These promise that nothing was done, which the history will show.
        (_, 410 | 429 | 503 | 507) => Reply::Refused(response.error_code()),
        (_, 422) if response.error_code() == "upgrade_needed" => {
            Reply::Refused(response.error_code())
        }
        (_, 500 | 504) => Reply::Unknown,
        _ => panic!("{action:?} was answered with {response:?}"),
    }
}
