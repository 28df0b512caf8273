//! The shipped alerts on the series of real nodes: each fires for its fault, no other fires with
//! it, and none fires on a healthy cluster.

mod backup_service;
mod configuration;
mod membership;
#[cfg(debug_assertions)] // release builds cannot be held
mod migration;
mod recording;
mod storage;

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;

use common::authority::Authority;
use common::client::{Client, eventually, put, request_with_retry, send_request, wait_until_ready};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::scratch;
use common::has;
use common::node::{get, node_on};
use serde_json::{Value, json};

use self::recording::{Recording, value_of, wait_for};
use crate::node::api::rights::{ctl_as, header, started};

const DAY: f64 = 86_400.0;

/// A method, a target and a body.
type Request = (&'static str, &'static str, Option<Value>);

/// A request for each route that reads or writes keys.
fn key_requests() -> [Request; 7] {
    let pair = json!({"key": "shop/k", "value": "v"});
    [
        ("PUT", "/api/kv/shop/k", Some(json!({"value": "v"}))),
        ("GET", "/v1/api/kv/shop/k", None),
        ("GET", "/api/kv?prefix=shop/", None),
        ("POST", "/read", Some(json!({"key": "shop/k"}))),
        ("DELETE", "/api/kv/shop/k", None),
        ("POST", "/api/kv", Some(json!({"set": [pair]}))),
        ("POST", "/write", Some(json!({"command": {"Set": pair}}))),
    ]
}

/// Returns the status.
fn send(address: SocketAddr, who: &str, (method, target, body): &Request) -> u16 {
    let response = Client::new(address).request_with(method, target, &header(who), body.as_ref());
    response.unwrap().status
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    let ids = cluster.ids().into_iter();
    ids.map(|id| cluster.address(id)).collect()
}

/// A node can be ready a moment before its metrics name a leader, and a recording makes minutes of
/// that moment.
fn wait_until_led(address: SocketAddr) {
    wait_until_ready(address);
    wait_for(address, "aspen_raft_has_leader", |it| it > 0.0);
}

fn wait_until_all_ready(cluster: &Cluster) {
    addresses(cluster).into_iter().for_each(wait_until_led);
}

/// Runs `change` while a client for each address keeps sending all key requests. A client also goes on
/// if its node refuses or is down.
fn under_load(addresses: &[SocketAddr], change: impl FnOnce()) {
    std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for address in addresses {
            let (request_ended, requests) = mpsc::channel();
            scope.spawn(move || {
                for (method, target, body) in key_requests().iter().cycle() {
                    let mut client = Client::new(*address);
                    let _ = client.request_with(method, target, &header("shop"), body.as_ref());
                    if request_ended.send(()).is_err() {
                        return;
                    }
                }
            });
            requests.recv().unwrap();
            clients.push(requests);
        }
        change();
        // This ends the clients, as a panic does.
        drop(clients);
    });
}

/// Regression: `AspenRefusals` fired for `aspenctl`, and `AspenLeaderChanges` for the restarts.
#[test(slow)]
fn none_fires_on_a_healthy_cluster_under_load_and_two_rolling_restarts() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = started(3);
    wait_until_all_ready(&cluster);
    let load = |cluster: &Cluster| {
        assert_eq!(ctl_as(cluster, "shop", &["put", "shop/ctl", "v"]).code, 0);
        for address in addresses(cluster) {
            for request in key_requests() {
                send(address, "shop", &request);
            }
        }
    };
    let members = addresses(&cluster);
    let mut recording = Recording::of(&members);
    for _ in 0..2 {
        let mut waiting = cluster.ids();
        while !waiting.is_empty() {
            // The worst order: the leader is next whenever possible.
            waiting.sort_by_cached_key(|id| {
                value_of(cluster.address(*id), "aspen_raft_is_leader") == Some(1.0)
            });
            let id = waiting.pop().unwrap();
            under_load(&members, || {
                cluster.stop(id);
                wait_until_all_ready(&cluster);
            });
            recording.record(1, || load(&cluster));
            under_load(&members, || {
                assert!(members.contains(&cluster.start(id)));
                wait_until_all_ready(&cluster);
            });
            recording.record(1, || load(&cluster));
        }
    }
    recording.record(12, || load(&cluster)).idle(5);
    recording.assert_fired(&[], "a healthy cluster");
}

#[test(slow)]
fn a_member_without_tokens_fires() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = started(3);
    cluster.settings[1].clear();
    cluster.stop(3);
    cluster.start(3);
    wait_until_all_ready(&cluster);
    let differs = "aspen_raft_member_settings_differ{member=\"3\"}";
    wait_for(cluster.address(1), differs, |it| it > 0.0);
    Recording::of(&addresses(&cluster))
        .idle(11)
        .assert_fired(&["AspenMemberSettingsDiffer"], "an open member");
}

#[test(slow)]
fn lost_members_and_a_lost_majority_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    wait_until_all_ready(&cluster);
    let leader = cluster.leader();
    let address = cluster.address(leader);
    let followers = cluster.others(leader);
    let mut recording = Recording::of(&addresses(&cluster));
    cluster.kill(followers[0]);
    let reachable = format!("aspen_raft_member_reachable{{member=\"{}\"}}", followers[0]);
    wait_for(address, &reachable, |it| it < 1.0);
    recording
        .idle(6)
        .assert_fired(&["AspenDown", "AspenMemberUnreachable"], "one of three");

    cluster.kill(followers[1]);
    wait_for(address, "aspen_raft_quorum_age_seconds", |it| it > 10.0);
    Recording::of(&[address]).idle(2).assert_fired(
        &["AspenLeaderWithoutMajority", "AspenNoLeader"],
        "the leader alone",
    );

    cluster.kill(leader);
    let address = cluster.start(followers[0]);
    wait_for(address, "aspen_raft_has_leader", |it| it < 1.0);
    Recording::of(&[address])
        .idle(2)
        .assert_fired(&["AspenNoLeader"], "a follower alone");
}

#[test(slow)]
fn leaders_that_keep_changing_and_a_node_that_keeps_starting_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    wait_until_all_ready(&cluster);
    let mut recording = Recording::of(&addresses(&cluster));
    recording.record(6, || {
        let moved = request_with_retry(
            cluster.address(1),
            "POST",
            "/admin/leader",
            Some(&json!({})),
        );
        assert_eq!(moved.status, 200, "{moved:?}");
        wait_until_all_ready(&cluster);
    });
    recording.assert_fired(&["AspenLeaderChanges"], "six leaders");

    let id = cluster.followers()[0];
    let mut recording = Recording::of(&addresses(&cluster));
    recording.record(3, || {
        cluster.kill(id);
        cluster.start(id);
        wait_until_all_ready(&cluster);
    });
    recording.assert_fired(&["AspenRestarts"], "three starts");
}

#[test(slow)]
fn refusals_fire_on_every_route() {
    if !has(&["promtool"]) {
        return;
    }
    let cluster = started(1);
    let address = cluster.address(1);
    wait_until_led(address);
    let others = [
        ("GET", "/api/watch?prefix=shop/", None),
        ("GET", "/admin/members", None),
    ];
    let callers = [("wrong", 401), ("other", 403)].into_iter().cycle();
    for (request, (who, status)) in key_requests().iter().chain(&others).zip(callers) {
        let mut recording = Recording::of(&[address]);
        for _ in 0..2 {
            for _ in 0..10 {
                assert_eq!(send(address, who, request), status);
            }
            recording.idle(6);
        }
        recording.assert_fired(&["AspenRefusals"], &format!("{who}: {request:?}"));
    }
}

#[test(slow)]
fn too_many_watchers_and_connections_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let dir = scratch();
    let mut node = node_on(&dir)
        .env("ASPEN_HTTP__MAX_CONNECTIONS", "16")
        .start();
    let address = node.ready();
    wait_until_led(address);
    let mut recording = Recording::of(&[address]);
    let _watchers = [(); 8].map(|()| Events::open(address, "prefix=", ""));
    assert_eq!(get(address, "/api/watch").status, 429);
    recording
        .idle(1)
        .assert_fired(&["AspenWatchersExhausted"], "watchers");

    let _held = [(); 8].map(|()| TcpStream::connect(address).unwrap());
    wait_for(address, "aspen_http_connections", |it| it >= 16.0);
    Recording::of(&[address])
        .idle(6)
        .assert_fired(&["AspenConnectionsExhausted"], "connections");
}

#[test(slow)]
fn a_certificate_fires_two_weeks_before_it_expires() {
    const YEAR_2100: f64 = 4_102_444_800.0;
    if !has(&["promtool"]) {
        return;
    }
    let authority = Authority::new();
    let mut cluster = Cluster::new(&["sqlite"; 2]);
    cluster.environment = authority.environment(authority.sign("both", &[1, 2], 2100));
    let cluster = cluster.started();
    let mut recording = Recording::of(&addresses(&cluster));
    recording.began = YEAR_2100 - 15.0 * DAY;
    recording.assert_fired(&[], "15 days left");
    recording.began = YEAR_2100 - 13.0 * DAY;
    recording.assert_fired(&["AspenCertificateExpires"], "13 days left");
}

#[test(slow)]
fn an_old_backup_and_an_old_scrub_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let cluster = Cluster::all(&["sqlite"]);
    let address = cluster.address(1);
    put(address, "key", "value");
    for target in ["/admin/backup", "/admin/scrub"] {
        assert_eq!(
            request_with_retry(address, "POST", target, None).status,
            200
        );
    }
    wait_for(address, "aspen_last_scrub_timestamp_seconds", |it| it > 0.0);
    let mut recording = Recording::of(&[address]);
    recording.began += 1.1 * DAY;
    recording.assert_fired(&[], "while the next night's backup may be under way");
    recording.began += 2.0 * DAY;
    recording
        .idle(121)
        .assert_fired(&["AspenBackupOld", "AspenScrubOld"], "after three days");
}

#[test(slow)]
fn lost_log_lines_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let dir = scratch();
    // At trace level, openraft logs many lines for each write.
    let launch = node_on(&dir).env("RUST_LOG", "info,openraft=trace");
    let mut node = launch.with_unread_stderr().start();
    let address = node.ready();
    wait_until_led(address);
    let mut recording = Recording::of(&[address]);
    let lost = || value_of(address, "aspen_logging_lost_lines_total").unwrap();
    let before = lost();
    eventually("a lost line", || {
        for _ in 0..100 {
            send_request(address, "PUT", "/api/kv/key", Some(&json!({"value": "v"})));
        }
        lost() > before
    });
    recording
        .idle(1)
        .assert_fired(&["AspenLogLinesLost"], "an unread log");
}
