//! Watchers that move from node to node, and clients that count under a lock (`common::watched`).

use std::sync::atomic::Ordering;
use std::thread::{Scope, sleep};
use std::time::Duration;

use common::client::wait_for;
use common::client::{Client, request_with_retry};
use common::watched::{COUNTER, LOCK, TTL, Watched};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::json;

use crate::linearizability::clients::Clients;
use crate::linearizability::testbed::Testbed;

pub(crate) fn start<'a>(scope: &'a Scope<'a, '_>, clients: &'a Clients, seed: u64) {
    let Some(watched) = &clients.watched else {
        return;
    };
    for n in 0..4 {
        scope.spawn(move || {
            let (mut rng, mut after) = (StdRng::seed_from_u64(seed ^ n), Some(0));
            while !clients.stop.load(Ordering::Relaxed) {
                let mut client =
                    Client::with_timeout(clients.some_node(&mut rng), Duration::from_secs(2));
                match n % 2 {
                    0 => watch(clients, watched, &mut client, &mut after),
                    _ => count(clients, watched, &mut client),
                };
                sleep(Duration::from_millis(30));
            }
        });
    }
}

fn watch(
    clients: &Clients,
    watched: &Watched,
    client: &mut Client,
    after: &mut Option<u64>,
) -> Option<()> {
    let query = after.map_or("wait=0".into(), |after| format!("wait=1&after={after}"));
    let response = client
        .request("GET", &format!("/api/watch?{query}"), None)
        .ok()?;
    match response.status {
        200 => {}
        410 => return after.take().map(drop),
        503 | 504 => return None,
        _ => panic!("{response:?}"),
    }
    let response = response.json();
    let changes = response["changes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["index"], it["key"], it["value"]]));
    let (last, changes) = (
        response["index"].as_u64().unwrap(),
        serde_json::from_value(changes.collect()).unwrap(),
    );
    watched.saw(after.replace(last)?, last, changes, clients.history.now());
    Some(())
}

fn count(clients: &Clients, watched: &Watched, client: &mut Client) -> Option<()> {
    let write = |client: &mut Client, body| {
        client.request("POST", "/api/kv", Some(&body)).ok()?.json()["index"].as_u64()
    };
    let number = clients.history.next_value();
    let me = format!("{} {number}", clients.history.now());
    let set = json!([{"key": LOCK, "value": me, "ttl": TTL}]);
    write(
        client,
        json!({"set": set, "expect": [{"key": LOCK, "value": null}]}),
    )?;
    let read = client
        .request("GET", &format!("/api/kv/{COUNTER}"), None)
        .ok()?;
    let next = match read.status {
        404 => 1,
        _ => read.json()["value"].as_str()?.parse::<u64>().unwrap() + 1,
    };
    if number.is_multiple_of(5) {
        sleep(Duration::from_millis(1500));
    }
    let set = json!([{"key": COUNTER, "value": next.to_string()}]);
    let batch = json!({"set": set, "delete": [LOCK], "expect": [{"key": LOCK, "value": me}]});
    watched.counted(write(client, batch)?, next);
    Some(())
}

pub(crate) fn until_all_expired(testbed: &Testbed) {
    for id in testbed.ids() {
        wait_for("a key never expires", || {
            let digest = request_with_retry(testbed.http(id), "GET", "/admin/digest", None);
            (digest.status == 200 && digest.json()["expiry_checksum"].is_null()).then_some(())
        });
    }
}
