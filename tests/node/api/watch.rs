//! `/api/watch` on one node.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use common::client::{flush, put, request_with_retry, send_request, until};
use common::events::Events;
use common::fixture::quick_scratch;
use common::node::{Response, get, node_on};
use common::seed::one_of;
use serde_json::json;

fn watch(address: SocketAddr, query: &str) -> Response {
    request_with_retry(address, "GET", &format!("/api/watch?{query}"), None)
}

fn until_watchers(address: SocketAddr, count: usize) {
    until(
        || get(address, "/metrics"),
        |it| it.body.contains(&format!("\naspen_watchers {count}\n")),
    );
}

#[test]
fn a_watch_from_a_read_gets_exactly_the_changes_since() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let dir = quick_scratch();
        let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let address = node.ready();
        put(address, "a/old", "1");
        let after = put(address, "a/old", "2");
        for target in [
            "/api/kv?prefix=a/",
            "/api/kv/a/old",
            "/api/kv/none?consistency=stale",
        ] {
            let seen: u64 = get(address, target)
                .header("aspen-index")
                .unwrap()
                .parse()
                .unwrap();
            assert_eq!(seen, after, "{target}");
        }
        put(address, "b", "other");
        assert_eq!(
            send_request(address, "DELETE", "/api/kv/a/none", None).status,
            404
        );
        assert_eq!(
            send_request(
                address,
                "PUT",
                "/api/kv/a/old",
                Some(&json!({"value": "3", "expect": "1"}))
            )
            .status,
            409
        );
        let long = "ä\"\n\u{10FFFF}x".repeat(9000);
        let batch =
            json!({"set": [{"key": "a/older", "value": long}], "delete": ["a/none", "a/old", "b"]});
        let index = &send_request(address, "POST", "/api/kv", Some(&batch)).json()["index"];
        let removal = json!({"key": "a/old", "value": null, "index": index});
        let all = json!({"index": index, "changes": [{"key": "a/older", "value": long, "index": index}, removal]});
        assert_eq!(
            watch(address, &format!("prefix=a/&after={after}")).json(),
            all
        );
        assert_eq!(
            watch(address, &format!("key=a/old&after={after}")).json()["changes"],
            json!([removal])
        );
        let target = format!("prefix=a/&after=0&until={index}");
        let caught_up = watch(address, &target).json();
        assert_eq!(caught_up["changes"], json!([removal, all["changes"][0]]));
        assert_eq!(
            watch(address, "wait=0").json(),
            json!({"index": index, "changes": []})
        );
        let mut resumed = Events::open(
            address,
            "prefix=a/&after=0",
            &format!("Last-Event-ID: {after}\r\n"),
        );
        assert_eq!(
            (resumed.next(), &json!(resumed.last_id)),
            (Some(all), index)
        );
    }
}

#[test]
fn a_bad_parameter_is_named() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    for query in [
        "after=",
        "after=-1",
        "after=1.5",
        "after=999",
        "wait=301",
        "wait=5s",
        "key=",
        "key=a&prefix=a",
    ] {
        let (response, name) = (watch(address, query), query.split('=').next().unwrap());
        assert!(
            response.status == 400 && response.body.contains(name),
            "{response:?}"
        );
    }
    assert_eq!(
        Events::open(address, "", "Last-Event-ID: x\r\n").status,
        400
    );
}

#[test]
fn a_stop_ends_watches_with_an_index_that_the_next_start_goes_on_from() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let mut events = Events::open(address, "key=quiet", "");
    let poll = std::thread::spawn(move || watch(address, "key=quiet&wait=300&after=0"));
    until_watchers(address, 2);
    let last = put(address, "other", "1");
    node.stop().with(0);
    assert_eq!((events.next(), events.last_id), (None, last));
    assert_eq!(
        poll.join().unwrap().json(),
        json!({"index": last, "changes": []})
    );
    let mut node = node_on(&dir).start();
    let address = node.ready();
    put(address, "quiet", "1");
    assert_eq!(
        watch(address, &format!("after={last}")).json()["changes"][0]["key"],
        "quiet"
    );
}

/// Writes whose entries do not show what they have changed.
fn write_on_conditions(address: SocketAddr, key: &str) {
    let path = format!("/api/kv/{key}");
    for status in [200, 409] {
        assert_eq!(
            send_request(
                address,
                "PUT",
                &path,
                Some(&json!({"value": "1", "expect": null}))
            )
            .status,
            status
        );
    }
    assert_eq!(
        send_request(
            address,
            "POST",
            "/api/kv",
            Some(&json!({"delete": ["none", key]}))
        )
        .status,
        200
    );
}

#[test(slow)]
fn the_history_outlasts_restarts_and_a_migration_and_a_kill_invents_no_change() {
    let (dir, mut history) = (quick_scratch(), json!([]));
    let changes = |address, filter| {
        watch(address, &format!("after=0&wait=0{filter}")).json()["changes"].take()
    };
    for backend in ["redb", "redb", "sqlite"] {
        let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let address = node.ready();
        assert_eq!(changes(address, ""), history);
        write_on_conditions(address, "stopped");
        history = changes(address, "");
        node.stop().with(0);
    }
    assert_eq!(history.as_array().unwrap().len(), 6);
    let mut node = node_on(&dir).start();
    let address = node.ready();
    write_on_conditions(address, "killed");
    put(address, "plain", "1");
    // Entries that the next start applies again have known effects.
    flush(address);
    node.signal(nix::sys::signal::Signal::SIGKILL);
    node.end().killed();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    assert_eq!(changes(address, "&key=stopped"), history);
    assert_eq!(changes(address, "&key=plain")[0]["value"], "1");
    assert_eq!(watch(address, "after=0&key=killed").status, 410);
    assert_eq!(Events::open(address, "after=0", "").status, 410);
    let mut resumed = Events::open(address, "", "Last-Event-ID: 1\r\n");
    assert_eq!(resumed.next().unwrap()["error"]["code"], "history_gone");
    assert_eq!(
        (resumed.next(), resumed.status, resumed.last_id),
        (None, 200, 1)
    );
}

#[test]
fn watchers_get_half_of_the_connections_and_one_that_leaves_frees_its_place() {
    let dir = quick_scratch();
    let mut node = node_on(&dir)
        .env("ASPEN_HTTP__MAX_CONNECTIONS", "20")
        .start();
    let address = node.ready();
    let streams = Vec::from_iter((0..9).map(|_| Events::open(address, "key=quiet", "")));
    let mut poll = TcpStream::connect(address).unwrap();
    write!(
        poll,
        "GET /api/watch?key=quiet&wait=300 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    )
    .unwrap();
    until_watchers(address, 10);
    let refused = watch(address, "");
    assert_eq!(
        (refused.status, refused.header("connection")),
        (429, Some("close"))
    );
    let mut told = Events::open(address, "", "Cache-Control: no-cache\r\n");
    assert_eq!(told.next().unwrap()["error"]["code"], "too_many_watchers");
    assert!(get(address, "/status").json()["watchers_exhausted"].is_string());
    put(address, "others", "go on");
    drop((streams, poll));
    until_watchers(address, 0);
    assert!(
        node.stop()
            .with(0)
            .log
            .contains("all 10 slots for watchers")
    );
}

#[test(slow)]
fn a_watcher_that_does_not_read_holds_up_nobody_and_gets_no_gap() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let [slow, mut quiet] = ["key=busy", "key=quiet"].map(|query| Events::open(address, query, ""));
    let written = Vec::from_iter((0..32).map(|_| put(address, "busy", &"x".repeat(1 << 20))));
    put(address, "quiet", "1");
    assert_eq!(quiet.next().unwrap()["changes"][0]["value"], "1");
    let seen = Vec::from_iter(
        slow.take(32)
            .map_while(|event| event["changes"][0]["index"].as_u64()),
    );
    assert_eq!(seen, written[..seen.len()]);
    assert_eq!(watch(address, &format!("after={}", written[0])).status, 410);
}

/// More clients ask at once than there are rounds to confirm them.
#[test(slow)]
fn many_concurrent_listings_and_watches_on_a_follower_miss_no_earlier_write() {
    let cluster = common::cluster::Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let [leader, follower] =
        [cluster.leader(), cluster.followers()[0]].map(|id| cluster.address(id));
    let client = || {
        for target in [
            "/api/kv",
            "/api/keys?consistency=lease",
            "/api/watch?wait=0",
        ] {
            let written = put(leader, "k", "v");
            let read = request_with_retry(follower, "GET", target, None);
            assert!(read.json()["index"].as_u64() >= Some(written), "{read:?}");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..100 {
            scope.spawn(client);
        }
    });
}
