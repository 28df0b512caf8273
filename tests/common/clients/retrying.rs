//! Clients that behave like drivers and load balancers: a request that fails on one node is retried
//! once on another. The cluster counts as available while that is enough. Each client writes a
//! counter, so a lost or repeated write is detected.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::RngExt as _;
use serde_json::{Value, json};

use crate::client::{Client, eventually};
use crate::node::Response;
use crate::seed::rng;

/// A client that does one thing at a time.
pub struct Retrying {
    prefix: String,
    /// Its nodes, the first of them the one that it asks first.
    nodes: Vec<(SocketAddr, Client)>,
    /// How far it has counted.
    count: u64,
    /// The last index that was answered.
    index: u64,
    /// On how many nodes a request may be tried.
    pub tries: usize,
    /// Requests that took a second node.
    pub retried: u64,
    /// Its bearer token, if any.
    pub token: Option<&'static str>,
}

/// So many clients, which begin with one node after the other.
pub fn clients(count: usize, nodes: &[SocketAddr]) -> Vec<Retrying> {
    let client = |n: usize| {
        let mut nodes: Vec<_> = nodes.iter().map(|at| (*at, Client::new(*at))).collect();
        let first = n % nodes.len();
        nodes.rotate_left(first);
        Retrying {
            prefix: format!("client-{n}"),
            nodes,
            count: 0,
            index: 0,
            tries: 2,
            retried: 0,
            token: None,
        }
    };
    (0..count).map(client).collect()
}

/// Runs the clients while `disturb` runs.
///
/// # Panics
/// When a request fails on all nodes that it may try, or gets an impossible response.
pub fn while_counting<T>(clients: &mut [Retrying], disturb: impl FnOnce() -> T) -> T {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in clients {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    client.increment();
                }
            });
        }
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(disturb));
        stop.store(true, Ordering::Relaxed);
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Retrying {
    /// Increments the counter by compare-and-set, writes a new key, and reads the counter back.
    pub fn increment(&mut self) {
        let before = match self.count {
            0 => Value::Null,
            count => json!(count.to_string()),
        };
        self.count += 1;
        let (prefix, count) = (self.prefix.clone(), self.count);
        self.write(&format!("{prefix}/count"), before);
        self.write(&format!("{prefix}/each/{count:06}"), Value::Null);
        let response = self.request("GET", &format!("{prefix}/count"), None);
        assert_eq!(response.json()["value"], count.to_string(), "{response:?}");
        // The next request may go to another node first.
        if rng().random() {
            self.nodes.rotate_left(1);
        }
    }

    /// Sets `key` to the count, exactly once. The key must hold `expect`.
    fn write(&mut self, key: &str, expect: Value) {
        let body = json!({ "value": self.count.to_string(), "expect": expect });
        let response = self.request("PUT", key, Some(&body));
        assert_eq!(
            response.status, 200,
            "{key}: {body} was answered {response:?}"
        );
        let index = response.json()["index"].as_u64().unwrap();
        assert!(index > self.index, "{index} after {}", self.index);
        self.index = index;
    }

    /// Asks one node, and the next if that does not answer.
    fn request(&mut self, method: &str, key: &str, body: Option<&Value>) -> Response {
        let target = format!("/api/kv/{key}");
        // The first node may have applied the write without answering. The idempotency key keeps
        // the second from applying it again.
        let mut headers = authorization(self.token);
        if body.is_some() {
            headers += &format!("Idempotency-Key: \"{key} {}\"\r\n", self.count);
        }
        let mut failed = Vec::new();
        for (address, client) in self.nodes.iter_mut().take(self.tries) {
            match client.request_with(method, &target, &headers, body) {
                Ok(response) if response.status < 500 => {
                    self.retried += u64::from(!failed.is_empty());
                    return response;
                }
                otherwise => failed.push(format!("{address}: {otherwise:?}")),
            }
        }
        panic!("{method} {key} failed on {} nodes: {failed:#?}", self.tries);
    }

    /// Fails unless `node` itself holds exactly what this client wrote.
    pub fn check(&self, node: SocketAddr) {
        let mut expected = vec![(format!("{}/count", self.prefix), self.count.to_string())];
        let each =
            (1..=self.count).map(|n| (format!("{}/each/{n:06}", self.prefix), n.to_string()));
        expected.extend(each);
        let prefix = format!("{}/", self.prefix);
        assert_eq!(pairs_for(self.token, node, &prefix), expected);
    }

    /// How far it has counted.
    pub fn count(&self) -> u64 {
        self.count
    }
}

/// All pairs that begin with `prefix`, as this node holds them.
pub fn pairs(node: SocketAddr, prefix: &str) -> Vec<(String, String)> {
    pairs_for(None, node, prefix)
}

/// The `Authorization` header for a token.
fn authorization(token: Option<&str>) -> String {
    token.map_or_else(String::new, |token| {
        format!("Authorization: Bearer {token}\r\n")
    })
}

fn pairs_for(token: Option<&str>, node: SocketAddr, prefix: &str) -> Vec<(String, String)> {
    let (mut client, headers) = (Client::new(node), authorization(token));
    // A follower may be behind. After a linearizable read, it has applied all confirmed writes.
    eventually("a linearizable read", || {
        let response = client.request_with("GET", "/api/kv?limit=1", &headers, None);
        response.is_ok_and(|response| response.status == 200)
    });
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let target = format!("/api/kv?prefix={prefix}&limit=1000&consistency=stale{after}");
        let response = client.request_with("GET", &target, &headers, None).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        let page = response.json();
        for pair in page["pairs"].as_array().unwrap() {
            let text = |name: &str| pair[name].as_str().unwrap().to_owned();
            found.push((text("key"), text("value")));
        }
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => return found,
        }
    }
}
