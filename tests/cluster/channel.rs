//! Somebody on the path between the nodes of a cluster that has only a secret: he records all
//! that passes, and later flips, drops, repeats and injects. He learns nothing and takes nothing
//! away.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::common::client::{Client, ask, put, until, value};
use crate::common::cluster::Cluster;
use rand::RngExt as _;
use serde_json::json;

const SECRET: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
const TOKEN: &str = "the-token-that-clients-have";
/// Where nodes reach each other: by way of him.
const PORT: u16 = 7100;

/// Somebody on the path.
#[derive(Default)]
struct Path {
    recorded: Mutex<Vec<u8>>,
    attacks: AtomicBool,
    attacked: AtomicUsize,
}

impl Path {
    /// Stands before each node of the cluster.
    fn between(cluster: &mut Cluster) -> Arc<Self> {
        let path = Arc::new(Self::default());
        cluster.reached_at = PORT;
        for public in cluster.members() {
            let real: SocketAddr = public.replace(":7100", ":7000").parse().unwrap();
            let (listener, path) = (TcpListener::bind(&public).unwrap(), Arc::clone(&path));
            std::thread::spawn(move || {
                for near in listener.incoming() {
                    let (near, path) = (near.unwrap(), Arc::clone(&path));
                    // A node that is not there refuses, as it would by itself.
                    if let Ok(far) = TcpStream::connect(real) {
                        path.carry(&near, &far);
                        path.carry(&far, &near);
                    }
                }
            });
        }
        path
    }

    fn carry(self: &Arc<Self>, from: &TcpStream, to: &TcpStream) {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        for stream in [&from, &to] {
            stream.set_nodelay(true).unwrap();
        }
        let path = Arc::clone(self);
        std::thread::spawn(move || {
            let mut piece = vec![0; 16 << 10];
            while let Ok(length @ 1..) = from.read(&mut piece) {
                if to.write_all(&path.treat(&piece[..length])).is_err() {
                    break;
                }
            }
            // Who still reads or writes there hears that it is over.
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        });
    }

    /// What he makes of what passes.
    fn treat(&self, piece: &[u8]) -> Vec<u8> {
        let mut recorded = self.recorded.lock().unwrap();
        let mut dice = rand::rng();
        if !self.attacks.load(Ordering::Relaxed) {
            recorded.extend(piece);
            return piece.to_vec();
        }
        if dice.random_range(0..40) != 0 {
            return piece.to_vec();
        }
        self.attacked.fetch_add(1, Ordering::Relaxed);
        let mut treated = piece.to_vec();
        match dice.random_range(0..5) {
            0 => treated[dice.random_range(0..piece.len())] ^= 1 << dice.random_range(0..8),
            1 => treated.clear(),
            2 => treated.extend(piece),
            3 => treated.extend(dice.random::<[u8; 32]>()),
            _ => {
                let from = dice.random_range(0..recorded.len());
                treated.extend(&recorded[from..recorded.len().min(from + 1000)]);
            }
        }
        treated
    }

    fn has(&self, text: &str) -> bool {
        let recorded = self.recorded.lock().unwrap();
        memmem(&recorded, text.as_bytes())
    }
}

fn memmem(within: &[u8], what: &[u8]) -> bool {
    within.windows(what.len()).any(|window| window == what)
}

/// Writes and reads on each node; the cluster's id.
fn use_all(cluster: &Cluster) -> String {
    let headers = format!("Authorization: Bearer {TOKEN}\r\n");
    for id in cluster.ids() {
        let mut client = Client::new(cluster.address(id));
        let target = format!("/api/kv/the-key-of-{id}");
        let body = json!({ "value": "the-value-that-is-kept" });
        let mut served = |method: &str, body: Option<&serde_json::Value>| {
            until(
                || client.ask_with(method, &target, &headers, body).unwrap(),
                |answer| ![503, 504].contains(&answer.status),
            )
        };
        assert_eq!(served("PUT", Some(&body)).status, 200);
        let got = served("GET", None);
        assert_eq!(got.json()["value"], "the-value-that-is-kept");
    }
    let mut client = Client::new(cluster.address(1));
    let status = until(
        || client.ask_with("GET", "/status", &headers, None).unwrap(),
        |answer| answer.json()["cluster_id"].is_string(),
    );
    status.json()["cluster_id"].as_str().unwrap().to_owned()
}

fn three(secret: &str) -> (Cluster, Arc<Path>) {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings = [secret.to_owned(), format!("token = \"{TOKEN}\"\n")];
    let path = Path::between(&mut cluster);
    for id in 1..=3 {
        cluster.start(id);
    }
    (cluster, path)
}

#[test]
fn what_nodes_say_to_each_other_is_readable_only_where_nothing_protects_it() {
    for protected in [true, false] {
        let secret = format!("secret = \"{SECRET}\"\n");
        let (cluster, path) = three(if protected { &secret } else { "" });
        let id = use_all(&cluster);
        for text in ["the-key-of", "the-value-that", "\"from\"", &id] {
            let readable = path.has(text);
            // He reads what the nodes say, or this would show nothing.
            assert_eq!(readable, !protected, "{text}");
        }
        for never in [SECRET, TOKEN] {
            assert!(!path.has(never), "{never}");
        }
        assert!(!protected || !path.has("node-"), "who speaks to whom");
    }
}

/// After the handshake nothing was protected: a forged last message barred all nodes for good.
#[test]
fn whoever_changes_what_nodes_say_to_each_other_only_breaks_connections() {
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    cluster.settings[0] = format!("secret = \"{SECRET}\"\n");
    let path = Path::between(&mut cluster);
    for id in 1..=3 {
        cluster.start(id);
    }
    let term = cluster.status(cluster.leader())["term"].as_u64().unwrap();
    put(cluster.address(1), "before", "kept");
    path.attacks.store(true, Ordering::Relaxed);
    let mut written = Vec::new();
    let mut clients = [1, 2, 3].map(|id| Client::new(cluster.address(id)));
    for n in 0.. {
        let (key, body) = (format!("key-{n}"), json!({ "value": n.to_string() }));
        let client = &mut clients[n % 3];
        let answer = client.ask("PUT", &format!("/api/kv/{key}"), Some(&body));
        if answer.is_ok_and(|answer| answer.status == 200) {
            written.push((key, n.to_string()));
        }
        if path.attacked.load(Ordering::Relaxed) >= 60 {
            break;
        }
    }
    path.attacks.store(false, Ordering::Relaxed);
    for id in 1..=3 {
        let address = cluster.address(id);
        until(
            || ask(address, "GET", "/readyz", None),
            |answer| answer.status == 200,
        );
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
