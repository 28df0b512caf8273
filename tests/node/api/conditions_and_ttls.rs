//! Conditions on a batch, and keys that expire, on one node.

use std::net::SocketAddr;
use std::process::Command;

use common::client::{Client, eventually, put, request_with_retry, value};
use common::events::Events;
use common::fixture::quick_scratch;
use common::hold::{COPY, Hold};
use common::node::{Response, get, node_on};
use common::paths::ctl_program;
use common::seed::one_of;
use common::{Run, convert, finished};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

fn post(address: SocketAddr, path: &str, body: &Value) -> Response {
    request_with_retry(address, "POST", &format!("/api/kv{path}"), Some(body))
}

fn put_for(address: SocketAddr, key: &str, ttl: u32) -> u64 {
    post(
        address,
        &format!("/{key}"),
        &json!({"value": "v", "ttl": ttl}),
    )
    .json()["index"]
        .as_u64()
        .unwrap()
}

#[test]
fn a_batch_is_written_only_if_all_conditions_hold_and_a_retry_gets_the_first_response() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let (address, long) = (node.ready(), "x".repeat(5000));
    let batch = json!({
        "set": [{"key": "a", "value": "new"}], "delete": ["b"],
        "expect": [{"key": "a", "value": null}, {"key": "b", "value": "1"}, {"key": "c", "value": ""}],
    });
    let send = |name: &str| {
        let header = format!("Idempotency-Key: {name}\r\n");
        let response = Client::new(address)
            .request_with("POST", "/api/kv", &header, Some(&batch))
            .unwrap();
        let body = response.json();
        json!([
            response.status,
            body["key"],
            body["current"],
            body["deleted"]
        ])
    };
    assert_eq!(send("1"), json!([409, "b", null, null]));
    put(address, "b", "1");
    put(address, "c", &long);
    assert_eq!(send("2"), json!([409, "c", long, null]));
    put(address, "c", "");
    assert_eq!(send("1"), json!([409, "b", null, null]));
    assert_eq!(value(address, "a"), None);
    for _ in 0..2 {
        assert_eq!(send("3"), json!([200, null, null, 1]));
    }
    assert_eq!(send("4"), json!([409, "a", "new", null]));
    let seen = get(address, "/api/watch?key=a&after=0").json();
    assert_eq!(seen["changes"].as_array().unwrap().len(), 1);
}

#[test]
fn a_bad_ttl_or_condition_is_named_and_only_a_good_one_raises_the_feature_level() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let refused = |path, body, field| {
        let response = post(address, path, &body);
        assert!(
            response.status == 400 && response.body.contains(field),
            "{body}: {response:?}"
        );
    };
    for ttl in json!([0, -1, 1.5, "10", true, [], 1_800_000_000, 1e30])
        .as_array()
        .unwrap()
    {
        refused("/k", json!({"value": "v", "ttl": ttl}), "ttl is not");
        refused(
            "",
            json!({"set": [{"key": "k", "value": "v", "ttl": ttl}]}),
            "ttl is not",
        );
    }
    for expect in json!([null, "v", {"k": "v"}, [{"key": "k"}], [{"key": "k", "value": 1}]])
        .as_array()
        .unwrap()
    {
        refused("", json!({"delete": ["k"], "expect": expect}), "expect: ");
    }
    refused(
        "",
        json!({"expect": [{"key": "", "value": null}]}),
        "in expect",
    );
    refused(
        "",
        json!({"expect": vec![json!({"key": "k", "value": null}); 1025]}),
        "expect holds",
    );
    assert_eq!(
        post(address, "", &json!({"delete": ["k"], "expect": []})).status,
        200
    );
    assert_eq!(
        post(
            address,
            "/k",
            &json!({"value": "v", "ttl": null, "expect": null})
        )
        .status,
        200
    );
    assert_eq!(get(address, "/status").json()["feature_level"], 0);
    put_for(address, "k", 1);
    assert_eq!(get(address, "/status").json()["feature_level"], 1);
}

#[test]
fn a_key_expires_after_a_kill_unless_it_was_written_again() {
    for backend in one_of(["sqlite", "redb", "memory"]) {
        let dir = quick_scratch();
        let start = || node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let mut node = start();
        let address = node.ready();
        for key in ["renewed", "permanent", "gone"] {
            put_for(address, key, 1);
        }
        put_for(address, "renewed", 600);
        put(address, "permanent", "v");
        node.signal(Signal::SIGKILL);
        node.end().killed();
        let mut node = start();
        let address = node.ready();
        eventually("an expiry", || value(address, "gone").is_none());
        let left = json!([{"key": "permanent", "value": "v"}, {"key": "renewed", "value": "v", "ttl": 600}]);
        assert_eq!(get(address, "/api/kv").json()["pairs"], left);
        assert!(
            get(address, "/metrics")
                .body
                .contains("\naspen_expiring_keys 1\n")
        );
    }
}

#[test(slow)]
fn keys_that_are_due_together_expire_in_few_entries_of_bounded_size() {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let set: Vec<_> = (0..1024)
        .map(|key| json!({"key": key.to_string(), "value": "v", "ttl": 1}))
        .collect();
    let written = &post(address, "", &json!({ "set": set })).json()["index"];
    let removals: Vec<_> = Events::open(address, &format!("after={written}"), "")
        .flat_map(|event| event["changes"].as_array().unwrap().clone())
        .take(set.len())
        .collect();
    assert!(removals.iter().all(|change| change["value"].is_null()));
    let entries = removals.chunk_by(|one, next| one["index"] == next["index"]);
    assert_eq!(entries.map(<[_]>::len).collect::<Vec<_>>(), [1000, 24]);
}

#[test(slow)]
fn a_ttl_survives_every_copy_or_the_copy_says_that_it_does_not() {
    let (dir, hold) = (quick_scratch(), Hold::at(COPY));
    let ctl = |words: &str| -> Run {
        let run = finished(
            &Command::new(ctl_program())
                .args(words.split(' '))
                .current_dir(&*dir)
                .output()
                .unwrap(),
        );
        assert_eq!(run.code, 0, "{run:?}");
        run
    };
    let digest = |address| {
        get(address, "/admin/digest").json()["expiry_checksum"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let ttl = |address| get(address, "/api/kv/k").json()["ttl"].as_u64();
    let on_redb = |name| {
        node_on(&dir.join(name))
            .env("ASPEN_STORAGE_BACKEND", "redb")
            .start()
    };
    let mut node = on_redb("first");
    let address = node.ready();
    put_for(address, "k", 600);
    let first = digest(address);
    ctl(&format!("--endpoint={address} compact"));
    node.stop().with(0);

    let mut node = hold.obeyed_by(node_on(&dir.join("first"))).start();
    let address = node.ready();
    assert_eq!(ttl(address), Some(600));
    let watch = format!("/api/watch?after={}&wait=50", put_for(address, "brief", 1));
    assert_eq!(get(address, &watch).json()["changes"][0]["key"], "brief");
    hold.release();
    for command in ["wait-migration", "compact", "backup backup.db"] {
        ctl(&format!("--endpoint={address} {command}"));
    }
    ctl(&format!("--endpoint={address} export keys"));
    let imported = ctl(&format!("--endpoint={address} import keys"));
    assert!(imported.err.contains("1 key will expire"), "{imported:?}");
    assert_eq!(ttl(address), Some(600));
    ctl(&format!("--endpoint={address} import keys --keep-ttl"));
    assert!(ttl(address) == Some(600) && digest(address) != first);
    node.stop().with(0);

    ctl("restore --from backup.db --data-dir second --node-id 1");
    let source = dir.join("second/state-machine.db");
    assert_eq!(
        convert(&source, &source.with_extension("redb"), &[]).code,
        0
    );
    std::fs::remove_file(&source).unwrap();
    assert_eq!(digest(on_redb("second").ready()), first);
    let mut node = node_on(&dir.join("second")).start();
    assert_eq!(digest(node.ready()), first);
    node.stop().with(0);
    std::fs::create_dir(dir.join("legacy")).unwrap();
    let legacy = convert(
        &source,
        &dir.join("legacy/state-machine.redb"),
        &["--for-legacy"],
    );
    assert!(legacy.out.contains("the ttls of 1 keys"), "{legacy:?}");
}

#[test(slow)]
fn a_key_expires_although_no_process_lives_for_its_ttl() {
    let dir = common::fixture::quick_scratch();
    let mut node = node_on(&dir).start();
    put_for(node.ready(), "k", 2);
    node.stop().with(0);
    eventually("the expiry", || {
        let mut node = node_on(&dir).start();
        let address = node.ready();
        std::thread::sleep(std::time::Duration::from_secs(1));
        let is_gone = value(address, "k").is_none();
        node.stop().with(0);
        is_gone
    });
}

/// Regression: an entry with 1,000 of these keys never fitted, so no key expired at all.
#[test(slow)]
fn keys_expire_on_a_disk_that_has_room_only_for_small_deletes() {
    if !common::disk::is_root("expiry on a full disk") {
        return;
    }
    let disk = common::disk::Disk::tmpfs(96 << 20);
    let mut node = node_on(&disk.path().join("data")).start();
    let address = node.ready();
    let pair = |n| json!({"key": format!("{n:0100}"), "value": "", "ttl": 3});
    assert_eq!(
        post(
            address,
            "",
            &json!({"set": Vec::from_iter((0..1000).map(pair))})
        )
        .status,
        200
    );
    disk.leave_free(7 << 20);
    eventually("the expiry", || {
        get(address, "/api/kv").json()["pairs"] == json!([])
    });
}
