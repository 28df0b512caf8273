//! Standard clients of server-sent events, without retry code of their own, get every change once and
//! in order: Chromium, and versions 2 and 5 of npm's `eventsource`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common::browser::Browser;
use common::client::{Client, eventually, put};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::scratch;
use common::load::{OnDrop, times};
use serde_json::json;

use super::proxies::{behind_nginx, start_again};

fn tools() -> PathBuf {
    common::paths::repository().join("target/generators")
}

fn npm_client(package: &str, url: &str, output: &Path) -> Child {
    let mut node = Command::new(tools().join("bin/node"));
    node.arg(common::paths::repository().join("tests/node/api/event_source.cjs"));
    node.env("NODE_PATH", tools().join("node_modules"));
    node.args([package, url]);
    node.stdin(Stdio::piped())
        .stdout(std::fs::File::create(output).unwrap())
        .spawn()
        .unwrap()
}

/// Writes 0, 1, 2 and so on, each exactly once. Returns how many.
fn count_until(proxy: SocketAddr, stop: &AtomicBool) -> u64 {
    let (mut client, mut count) = (Client::new(proxy), 0);
    while !stop.load(Ordering::Relaxed) {
        let (once, body) = (
            format!("Idempotency-Key: {count}\r\n"),
            json!({"value": count.to_string()}),
        );
        eventually("a write", || {
            let written = client.request_with("PUT", "/api/kv/busy", &once, Some(&body));
            written.is_ok_and(|it| it.status == 200)
        });
        count += 1;
        std::thread::sleep(Duration::from_millis(10));
    }
    count
}

fn restarts_and_outages(cluster: &mut Cluster, proxy: SocketAddr) {
    for id in (0..times(1, 20)).flat_map(|_| 1..=3) {
        cluster.stop(id);
        start_again(cluster, id);
    }
    (2..=3).for_each(|id| drop(cluster.stop(id)));
    let mut refused = Events::open(cluster.address(1), "", "");
    assert!(refused.status == 200 && refused.next().unwrap()["error"].is_object());
    std::thread::sleep(Duration::from_secs(times(0, 20).into()));
    cluster.stop(1);
    assert_eq!(Events::open(proxy, "", "").status, 200);
    (1..=3).for_each(|id| _ = cluster.start(id));
}

#[test(slow)]
fn standard_clients_miss_and_repeat_nothing_across_restarts_and_outages() {
    if !tools().join("bin/python").exists() || !tools().join("node_modules/eventsource").exists() {
        return common::skip("tools from PyPI and npm");
    }
    behind_nginx(|cluster, proxy| {
        let Some(mut browser) = Browser::open() else {
            return;
        };
        let (dir, after, mut clients) = (scratch(), put(proxy, "first", ""), Vec::new());
        for package in ["eventsource", "eventsource2"] {
            for (address, key) in [
                (proxy, "busy"),
                (cluster.address(1), "busy"),
                (cluster.address(2), "quiet"),
            ] {
                let url = format!("http://{address}/api/watch?key={key}&after={after}");
                let output = dir.join(format!("{package} {address}"));
                clients.push((npm_client(package, &url, &output), output, key));
            }
        }
        browser.navigate(&format!("http://{proxy}/livez"));
        browser.until("location.pathname === '/livez'");
        browser.value(&format!(
            "globalThis.seen = ''; new EventSource('/api/watch?key=busy&after={after}').onmessage = \
             (event) => JSON.parse(event.data).changes.forEach((it) => seen += it.value + '\\n'); 0"
        ));
        let (stop, read) = (AtomicBool::new(false), |file| {
            std::fs::read_to_string(file).unwrap()
        });
        let count = std::thread::scope(|scope| {
            let writer = scope.spawn(|| count_until(proxy, &stop));
            let stopping = OnDrop(|| stop.store(true, Ordering::Relaxed));
            eventually("the clients", || {
                clients
                    .iter()
                    .all(|it| it.2 == "quiet" || !read(&it.1).is_empty())
            });
            restarts_and_outages(cluster, proxy);
            drop(stopping);
            writer.join().unwrap()
        });
        put(proxy, "busy", "end");
        put(proxy, "quiet", "end");
        let all = String::from_iter((0..count).map(|n| format!("{n}\n"))) + "end\n";
        browser.until("seen.includes('end')");
        assert_eq!(browser.value("seen"), all);
        for (_, output, key) in &clients {
            eventually(&output.to_string_lossy(), || read(output).contains("end\n"));
            assert_eq!(
                read(output),
                if *key == "busy" { &all } else { "end\n" },
                "{output:?}"
            );
        }
    });
}
