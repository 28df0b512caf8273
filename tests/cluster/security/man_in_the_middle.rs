//! A man in the middle, between the nodes of a cluster that is protected only by a secret. The
//! attacker records all traffic, and later flips, drops, repeats and injects bytes. No data leaks,
//! and none is lost.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use common::client::{Client, put, until, value, wait_until_ready};
use common::cluster::Cluster;
use rand::RngExt as _;
use serde_json::json;

const SECRET: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
const TOKEN: &str = "the-token-that-clients-have";
/// The attacker's port, at which the nodes reach each other.
const PORT: u16 = 7100;

/// A man in the middle.
#[derive(Default)]
struct Attacker {
    recorded: Mutex<Vec<u8>>,
    is_attacking: AtomicBool,
    attack_count: AtomicUsize,
}

impl Attacker {
    /// Puts a proxy in front of each node of the cluster.
    fn intercept(cluster: &mut Cluster) -> Arc<Self> {
        let attacker = Arc::new(Self::default());
        cluster.advertised_port = PORT;
        for public in cluster.members() {
            let real: SocketAddr = public.replace(":7100", ":7000").parse().unwrap();
            let (listener, attacker) = (TcpListener::bind(&public).unwrap(), Arc::clone(&attacker));
            std::thread::spawn(move || {
                for incoming in listener.incoming() {
                    let (incoming, attacker) = (incoming.unwrap(), Arc::clone(&attacker));
                    // If the node is down, close the connection.
                    if let Ok(outgoing) = TcpStream::connect(real) {
                        attacker.forward(&incoming, &outgoing);
                        attacker.forward(&outgoing, &incoming);
                    }
                }
            });
        }
        attacker
    }

    fn forward(self: &Arc<Self>, from: &TcpStream, to: &TcpStream) {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        for stream in [&from, &to] {
            stream.set_nodelay(true).unwrap();
        }
        let attacker = Arc::clone(self);
        std::thread::spawn(move || {
            let mut chunk = vec![0; 16 << 10];
            while let Ok(length @ 1..) = from.read(&mut chunk) {
                if to.write_all(&attacker.tamper(&chunk[..length])).is_err() {
                    break;
                }
            }
            // Close both sides, so that the other direction ends too.
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        });
    }

    /// Records `chunk`, or sometimes corrupts it during an attack. Returns the bytes to forward.
    fn tamper(&self, chunk: &[u8]) -> Vec<u8> {
        let mut recorded = self.recorded.lock().unwrap();
        let mut rng = common::seed::rng();
        if !self.is_attacking.load(Ordering::Relaxed) {
            recorded.extend(chunk);
            return chunk.to_vec();
        }
        if rng.random_range(0..40) != 0 {
            return chunk.to_vec();
        }
        self.attack_count.fetch_add(1, Ordering::Relaxed);
        let mut tampered = chunk.to_vec();
        match rng.random_range(0..5) {
            0 => tampered[rng.random_range(0..chunk.len())] ^= 1 << rng.random_range(0..8),
            1 => tampered.clear(),
            2 => tampered.extend(chunk),
            3 => tampered.extend(rng.random::<[u8; 32]>()),
            _ => {
                let from = rng.random_range(0..recorded.len());
                tampered.extend(&recorded[from..recorded.len().min(from + 1000)]);
            }
        }
        tampered
    }

    fn has(&self, text: &str) -> bool {
        let recorded = self.recorded.lock().unwrap();
        memmem(&recorded, text.as_bytes())
    }
}

fn memmem(within: &[u8], what: &[u8]) -> bool {
    within.windows(what.len()).any(|window| window == what)
}

/// Writes and reads on each node. Returns the cluster id.
fn write_and_read_on_all(cluster: &Cluster) -> String {
    let headers = format!("Authorization: Bearer {TOKEN}\r\n");
    for id in cluster.ids() {
        let mut client = Client::new(cluster.address(id));
        let target = format!("/api/kv/the-key-of-{id}");
        let body = json!({ "value": "the-value-that-is-kept" });
        let mut served = |method: &str, body: Option<&serde_json::Value>| {
            until(
                || {
                    client
                        .request_with(method, &target, &headers, body)
                        .unwrap()
                },
                |response| ![503, 504].contains(&response.status),
            )
        };
        assert_eq!(served("PUT", Some(&body)).status, 200);
        let got = served("GET", None);
        assert_eq!(got.json()["value"], "the-value-that-is-kept");
    }
    let mut client = Client::new(cluster.address(1));
    let status = until(
        || {
            client
                .request_with("GET", "/status", &headers, None)
                .unwrap()
        },
        |response| response.json()["cluster_id"].is_string(),
    );
    status.json()["cluster_id"].as_str().unwrap().to_owned()
}

fn intercepted_cluster(secret: &str) -> (Cluster, Arc<Attacker>) {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings = [secret.to_owned(), format!("token = \"{TOKEN}\"\n")];
    let attacker = Attacker::intercept(&mut cluster);
    for id in 1..=3 {
        cluster.start(id);
    }
    (cluster, attacker)
}

#[test(slow)]
fn peer_traffic_is_readable_only_without_a_secret() {
    for protected in [true, false] {
        let secret = format!("secret = \"{SECRET}\"\n");
        let (cluster, attacker) = intercepted_cluster(if protected { &secret } else { "" });
        let id = write_and_read_on_all(&cluster);
        for text in ["the-key-of", "the-value-that", "\"from\"", &id] {
            let readable = attacker.has(text);
            // Without a secret the text must be readable, or the test would prove nothing.
            assert_eq!(readable, !protected, "{text}");
        }
        for never in [SECRET, TOKEN] {
            assert!(!attacker.has(never), "{never}");
        }
        assert!(!protected || !attacker.has("node-"), "who speaks to whom");
    }
}

/// Regression: nothing was protected after the handshake. A forged last message fenced all nodes
/// permanently.
#[test(slow)]
fn tampering_with_peer_traffic_only_breaks_connections() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[0] = format!("secret = \"{SECRET}\"\n");
    let attacker = Attacker::intercept(&mut cluster);
    for id in 1..=3 {
        cluster.start(id);
    }
    let term = cluster.status(cluster.leader())["term"].as_u64().unwrap();
    put(cluster.address(1), "before", "kept");
    attacker.is_attacking.store(true, Ordering::Relaxed);
    let mut written = Vec::new();
    let mut clients = [1, 2, 3].map(|id| Client::new(cluster.address(id)));
    for n in 0.. {
        let (key, body) = (format!("key-{n}"), json!({ "value": n.to_string() }));
        let client = &mut clients[n % 3];
        let response = client.request("PUT", &format!("/api/kv/{key}"), Some(&body));
        if response.is_ok_and(|response| response.status == 200) {
            written.push((key, n.to_string()));
        }
        if attacker.attack_count.load(Ordering::Relaxed) >= 60 {
            break;
        }
    }
    attacker.is_attacking.store(false, Ordering::Relaxed);
    for id in 1..=3 {
        let address = cluster.address(id);
        wait_until_ready(address);
        assert_eq!(value(address, "before").as_deref(), Some("kept"));
        let status = cluster.status(id);
        assert_eq!(status["membership"], "voter", "{status}");
        assert!(status["term"].as_u64().unwrap() < term + 1000, "{status}");
    }
    assert!(!written.is_empty());
    for (key, expected) in &written {
        assert_eq!(value(cluster.address(1), key).as_deref(), Some(&**expected));
    }
}
