//! Clients that write all the time, and know from the responses what must be stored afterwards: every
//! acknowledged write, no refused write, and each unanswered write completely or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use serde_json::{Value, json};

use crate::client::{Client, request_with_retry};
use crate::node::Response;
use crate::seed::rng;

/// Keys of one writer: few, so that each is written again and again.
const KEYS: u64 = 12;
/// How long a writer waits after a node has refused a write.
const PAUSE: Duration = Duration::from_millis(5);

/// What one writer's keys hold.
type Pairs = BTreeMap<String, String>;

/// A client that writes keys of its own, one request at a time.
pub struct Writer {
    prefix: String,
    /// Every content that the responses so far allow; one, unless some answer is missing.
    possible: BTreeSet<Pairs>,
    /// Requests so far, so that no two values are the same.
    requests: u64,
    /// Bytes of a value, at least.
    bytes: usize,
    /// The last index that was answered.
    pub index: u64,
    pub acknowledged: u64,
    pub refused: u64,
    pub unknown: u64,
    /// Codes of refusals.
    pub codes: BTreeSet<String>,
}

/// One write.
#[derive(Debug)]
enum Write {
    Set(String, String),
    Compare(String, Option<String>, String),
    Delete(String),
    Batch(Vec<(String, String)>, Vec<String>),
    /// A request that must be refused, whatever is stored.
    Invalid(String, Value),
}

impl Write {
    /// Method, path and body.
    fn request(&self) -> (&'static str, String, Option<Value>) {
        let path = |key: &String| format!("/api/kv/{key}");
        match self {
            Self::Set(key, value) => ("PUT", path(key), Some(json!({ "value": value }))),
            Self::Compare(key, expect, value) => {
                let body = json!({ "value": value, "expect": expect });
                ("POST", path(key), Some(body))
            }
            Self::Delete(key) => ("DELETE", path(key), None),
            Self::Batch(set, delete) => {
                let pair = |(key, value): &(String, String)| json!({ "key": key, "value": value });
                let set: Vec<_> = set.iter().map(pair).collect();
                let body = json!({ "set": set, "delete": delete });
                ("POST", "/api/kv".into(), Some(body))
            }
            Self::Invalid(key, body) => ("PUT", path(key), Some(body.clone())),
        }
    }

    /// The pairs after this write, and the expected status.
    fn applied(&self, pairs: &Pairs) -> (Pairs, u16) {
        let mut after = pairs.clone();
        let status = match self {
            Self::Set(key, value) => {
                after.insert(key.clone(), value.clone());
                200
            }
            Self::Compare(key, expect, _) if pairs.get(key) != expect.as_ref() => 409,
            Self::Compare(key, _, value) => {
                after.insert(key.clone(), value.clone());
                200
            }
            Self::Delete(key) => match after.remove(key) {
                Some(_) => 200,
                None => 404,
            },
            Self::Batch(set, delete) => {
                after.extend(set.iter().cloned());
                delete.iter().for_each(|key| drop(after.remove(key)));
                200
            }
            Self::Invalid(..) => 400,
        };
        (after, status)
    }
}

/// So many writers, with values of `bytes`.
pub fn writers(count: usize, bytes: usize) -> Vec<Writer> {
    let writer = |n| Writer {
        prefix: format!("w{n}/"),
        possible: BTreeSet::from([Pairs::new()]),
        requests: 0,
        bytes,
        index: 0,
        acknowledged: 0,
        refused: 0,
        unknown: 0,
        codes: BTreeSet::new(),
    };
    (0..count).map(writer).collect()
}

/// Runs the writers while `disturb` runs.
pub fn under_load<T>(
    writers: &mut [Writer],
    address: SocketAddr,
    disturb: impl FnOnce() -> T,
) -> T {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for writer in writers {
            scope.spawn(|| writer.write_until(&stop, address));
        }
        // Ends them also when a check in it fails.
        let _end = OnDrop(|| stop.store(true, Ordering::Relaxed));
        disturb()
    })
}

/// Does something at the end of its scope, after a panic, too.
pub struct OnDrop<F: Fn()>(pub F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

impl Writer {
    /// Writes until it is stopped, or until the node is gone.
    fn write_until(&mut self, stop: &AtomicBool, address: SocketAddr) {
        let mut client = Client::new(address);
        while !stop.load(Ordering::Relaxed) {
            let write = self.next();
            let (method, target, body) = write.request();
            match client.request(method, &target, body.as_ref()) {
                Ok(response) => self.record_response(&write, &response),
                Err(_) => {
                    self.record_unknown(&write);
                    return;
                }
            }
        }
    }

    /// A random write; a few are invalid.
    fn next(&mut self) -> Write {
        self.requests += 1;
        let (prefix, requests) = (self.prefix.clone(), self.requests);
        let mut value = format!("{prefix}{requests} ");
        value.extend(std::iter::repeat_n('x', self.bytes));
        let key = |n: u64| format!("{prefix}{}", n % KEYS);
        let random: u64 = rng().random();
        let base = random >> 8;
        let known = self.possible.first().unwrap().get(&key(base)).cloned();
        match random % 16 {
            0..6 => Write::Set(key(base), value),
            6..9 => Write::Compare(key(base), known, value),
            9 => Write::Compare(key(base), Some("never there".into()), value),
            10 | 11 => Write::Delete(key(base)),
            12 | 13 => {
                let set = [0, 1, 2].map(|n| (key(base + n), format!("{value}{n}")));
                Write::Batch(set.into(), vec![key(base + 3), key(base + 4)])
            }
            14 => Write::Invalid(key(base), json!({ "value": requests })),
            _ => Write::Invalid(key(base), json!({ "value": value, "no such field": 1 })),
        }
    }

    /// Narrows the possible contents to those that agree with a response.
    fn record_response(&mut self, write: &Write, response: &Response) {
        let possible = std::mem::take(&mut self.possible);
        match response.status {
            200 | 404 | 409 => {
                let results = possible.iter().map(|pairs| (pairs, write.applied(pairs)));
                let fitting = results.filter(|(pairs, (_, status))| {
                    *status == response.status && conflict_matches(write, pairs, response)
                });
                self.possible = fitting.map(|(_, (after, _))| after).collect();
                assert!(
                    !self.possible.is_empty(),
                    "{write:?} on one of {possible:#?} was answered with {response:?}"
                );
                self.acknowledged += 1;
                if let Some(index) = response.json()["index"].as_u64() {
                    assert!(index > self.index, "{index} after {}", self.index);
                    self.index = index;
                }
                assert!(response.status != 200 || response.json()["index"].is_u64());
            }
            // The write may have entered the log: its outcome is unknown.
            500 | 504 => {
                self.possible = possible;
                self.record_unknown(write);
            }
            400 | 503 | 507 => {
                let expected = matches!(write, Write::Invalid(..));
                assert!(
                    response.status != 400 || expected,
                    "{write:?}: {response:?}"
                );
                self.possible = possible;
                self.codes.insert(response.error_code());
                self.refused += 1;
                if response.status != 400 {
                    std::thread::sleep(PAUSE);
                }
            }
            _ => panic!("{write:?} was answered with {response:?}"),
        }
    }

    fn record_unknown(&mut self, write: &Write) {
        self.unknown += 1;
        let done = self.possible.iter().filter_map(|pairs| {
            let (after, status) = write.applied(pairs);
            (status == 200).then_some(after)
        });
        let done: Vec<_> = done.collect();
        self.possible.extend(done);
    }

    /// Writes once more, which must be acknowledged. Every unanswered write in the log is then
    /// applied.
    pub fn write_once_more(&mut self, address: SocketAddr) {
        self.requests += 1;
        let write = Write::Set(format!("{}0", self.prefix), format!("{}", self.requests));
        let (method, target, body) = write.request();
        let mut client = Client::new(address);
        let response = crate::client::until(
            || client.request(method, &target, body.as_ref()).unwrap(),
            |response| ![503, 504, 507].contains(&response.status),
        );
        assert_eq!(response.status, 200, "{response:?}");
        self.record_response(&write, &response);
    }

    /// Reads all keys of this writer; they must be one of the possible contents.
    pub fn check(&mut self, address: SocketAddr) {
        let target = format!("/api/kv?prefix={}&limit=1000", self.prefix);
        let response = request_with_retry(address, "GET", &target, None);
        assert_eq!(response.status, 200, "{response:?}");
        let pairs = response.json()["pairs"].as_array().unwrap().clone();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let pairs = pairs
            .iter()
            .map(|pair| (text(&pair["key"]), text(&pair["value"])));
        let found: Pairs = pairs.collect();
        assert!(
            self.possible.contains(&found),
            "found {found:#?}, and the answers allow {:#?}",
            self.possible
        );
        self.possible = BTreeSet::from([found]);
    }
}

/// Whether the response to a conflict reports the value that `pairs` has. True of other responses.
fn conflict_matches(write: &Write, pairs: &Pairs, response: &Response) -> bool {
    match write {
        Write::Compare(key, ..) if response.status == 409 => {
            response.json()["current"].as_str() == pairs.get(key).map(String::as_str)
        }
        _ => true,
    }
}

/// `few` by default, `many` with `ASPEN_TEST_EXHAUSTIVE=1`.
pub fn times(few: u32, many: u32) -> u32 {
    match std::env::var("ASPEN_TEST_EXHAUSTIVE").is_ok_and(|value| value == "1") {
        true => many,
        false => few,
    }
}

pub fn sleep_up_to(milliseconds: u64) {
    let time = rng().random::<u64>() % (milliseconds * 1000);
    std::thread::sleep(Duration::from_micros(time));
}
