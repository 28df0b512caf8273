//! Many keys at once: imports, and exports and deletions by prefix.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::{ctl, printed, text};
use common::client::{put, request_with_retry};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::previous_release::previous_release;

#[test(slow)]
fn an_export_of_etcd_is_decoded_and_a_binary_value_is_named() {
    let cluster = Cluster::all(&["sqlite"]);
    let file = r#"{"header":{"revision":3},"kvs":[{"key":"Y2l0eQ==","value":"S8O2bG4="},
        {"key":"aWNvbg==","value":"/w=="}]}"#;
    let imported = ctl(&cluster, &[1], &["import", "-"], file);
    printed(&imported, 65);
    let report = text(&imported);
    let named = "row 2 in line 2 cannot be imported: the value of \"icon\" is not text";
    assert!(report.contains(named), "{report}");
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["list"], ""), 0),
        "city\tKöln\n"
    );

    let refused = ctl(&cluster, &[1], &["import", "-"], "key,value\na,b\n");
    printed(&refused, 65);
    assert!(text(&refused).contains("import reads uncompressed JSON"));
}

/// The large values put the two rows of `far` into different windows of the sort.
#[test(slow)]
fn the_last_row_of_a_key_wins() {
    let cluster = Cluster::all(&["sqlite"]);
    let large = "x".repeat(6 << 20);
    let mut rows = vec![("far", "first"), ("near", "first"), ("near", "last")];
    rows.extend([
        ("a", &*large),
        ("b", &large),
        ("c", &large),
        ("far", "last"),
    ]);
    let line = |(key, value)| format!("{}\n", json!({ "key": key, "value": value }));
    let lines: String = rows.into_iter().map(line).collect();
    let imported = ctl(&cluster, &[1], &["import", "-"], &lines);
    assert_eq!(printed(&imported, 0), "7 keys imported\n");
    for key in ["far", "near"] {
        assert_eq!(
            printed(&ctl(&cluster, &[1], &["get", key], ""), 0),
            "last\n"
        );
    }
}

#[test(slow)]
fn a_prefix_selects_what_is_exported_and_deleted_and_an_unset_variable_deletes_nothing() {
    let cluster = Cluster::all(&["sqlite"]);
    let run = |arguments: &[&str], code| printed(&ctl(&cluster, &[1], arguments, ""), code);
    let line = |key: &str| format!("{}\n", json!({ "key": key, "value": "" }));
    let selected: String = (0..2500).map(|n| line(&format!("/a/{n:04}"))).collect();
    let all = [line("/a"), line("/a0"), selected.clone()].concat();
    printed(&ctl(&cluster, &[1], &["import", "-"], &all), 0);
    assert_eq!(run(&["export", "-", "--prefix", "/a/"], 0), selected);

    run(&["delete"], 64);
    run(&["delete", "--prefix"], 64);
    run(&["delete", "--prefix", "", "--yes"], 64);
    run(&["delete", "/a", "--prefix", "/a/"], 64);
    run(&["delete", "--prefix", "/"], 75);
    assert_eq!(
        run(&["delete", "--prefix", "/a/"], 0),
        "2500 keys deleted\n"
    );
    run(&["delete", "--prefix", "/a/"], 1);
    let foreign = json!({"delete": ["/a0"]});
    let refused = common::client::send_request(
        cluster.address(1),
        "POST",
        "/api/kv?prefix=/a/",
        Some(&foreign),
    );
    assert_eq!(refused.error_code(), "bad_request");
    assert_eq!(run(&["list", "--keys-only"], 0), "/a\n/a0\n");
    assert_eq!(
        run(&["delete", "--prefix", "/", "--yes"], 0),
        "2 keys deleted\n"
    );
    common::client::eventually("the second deletion is logged", || {
        cluster.logged(1, r#"deletes all keys with the prefix "/","#) > 0
    });
    assert_eq!(cluster.logged(1, "deletes all keys"), 2);
}

#[test(slow)]
fn a_ttl_is_imported_however_it_is_spelled_or_its_row_is_named() {
    let cluster = Cluster::all(&["sqlite"]);
    let rows = r#"{"key":"a","value":"","ttl":600.0} {"key":"b","value":"","ttl":"600"}
        {"key":"c","value":"","ttl":"n/a"}"#;
    let imported = ctl(&cluster, &[1], &["import", "-"], rows);
    printed(&imported, 65);
    assert!(text(&imported).contains("\"c\", ttl is not"));
    let listed = printed(&ctl(&cluster, &[1], &["list", "--json"], ""), 0);
    assert_eq!(
        (
            listed.lines().count(),
            listed.matches("\"ttl\":600").count()
        ),
        (2, 2)
    );
}

#[test(slow)]
fn a_cluster_that_cannot_have_ttls_gets_no_key_of_a_file_with_one() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    put(cluster.address(1), "before", "");
    // After their restart, the others do not know the release of node 3.
    cluster.stop(3);
    for id in [1, 2] {
        cluster.stop(id);
        put(cluster.start(id), "before", "");
    }
    let line = |n| {
        format!(
            "{}\n",
            json!({ "key": format!("{n:04}"), "value": "v".repeat(1000) })
        )
    };
    let rows = String::from_iter((0..1100).map(line)) + r#"{"key":"z","value":"","ttl":60}"#;
    printed(&ctl(&cluster, &[1], &["import", "-"], &rows), 69);
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["list", "--count"], ""), 0),
        "1\n"
    );
}

#[test(slow)]
fn an_empty_pipe_is_a_failure_and_an_empty_export_is_not() {
    let cluster = Cluster::all(&["sqlite"]);
    let dir = scratch();
    let run =
        |arguments: &[&str], input, code| printed(&ctl(&cluster, &[1], arguments, input), code);
    run(&["import", "-"], "", 65);
    run(&["import", "-", "--format=etcd"], "\n", 65);
    run(&["import", "-"], "[]", 0);
    let file = dir.join("empty.jsonl");
    run(&["export", file.to_str().unwrap()], "", 0);
    run(&["import", file.to_str().unwrap()], "", 0);
}

/// Each batch moves a key with a TTL from the first page to the last one or back, and writes its number
/// to two more keys at both ends.
fn assert_listings_are_of_one_moment(cluster: &Cluster, tells_ttls: bool) {
    let line = |n| format!("{}\n", json!({ "key": format!("p/m{n:04}"), "value": "" }));
    printed(
        &ctl(
            cluster,
            &[1],
            &["import", "-"],
            &String::from_iter((0..3000).map(line)),
        ),
        0,
    );
    let address = cluster.address(1);
    let is_done = AtomicBool::new(false);
    let moved = |n: u32| format!("p/{}{n}", ["a", "z"][n as usize % 2]);
    let transfer = |n: u32| {
        let batch = json!({
            "set": [
                {"key": "p/a", "value": n.to_string(), "ttl": 600},
                {"key": "p/z", "value": n.to_string()},
                {"key": moved(n), "value": "", "ttl": 1000 + n},
            ],
            "delete": [moved(n - 1)],
        });
        assert_eq!(
            request_with_retry(address, "POST", "/api/kv", Some(&batch)).status,
            200
        );
    };
    transfer(1);
    let commands = [
        &["export", "-", "--prefix=p/"][..],
        &["list", "--json"],
        &["list", "--keys-only"],
    ];
    let [export, list, keys] = std::thread::scope(|scope| {
        scope.spawn(|| {
            (2..)
                .take_while(|_| !is_done.load(Ordering::Relaxed))
                .for_each(transfer)
        });
        let outputs = commands.map(|command| ctl(cluster, &[1], command, ""));
        is_done.store(true, Ordering::Relaxed);
        outputs.map(|output| printed(&output, 0))
    });
    assert_eq!(keys.lines().count(), 3003);
    for lines in [export, list] {
        let rows = Vec::from_iter(lines.lines().map(|line| line.parse::<Value>().unwrap()));
        assert!(rows.len() == 3003 && rows.is_sorted_by_key(|row| row["key"].as_str()));
        let row = |key: &str| rows.iter().find(|row| row["key"] == key).unwrap();
        let n: u32 = rows[0]["value"].as_str().unwrap().parse().unwrap();
        assert_eq!(row("p/a")["ttl"], 600);
        assert_eq!(*row("p/z"), json!({"key": "p/z", "value": n.to_string()}));
        assert!(row(&moved(n))["ttl"] == 1000 + n || !tells_ttls);
    }
}

#[test]
fn an_export_and_a_list_are_of_one_moment_while_batches_are_written() {
    for backend in ["sqlite", "redb", "memory"] {
        assert_listings_are_of_one_moment(&Cluster::all(&[backend]), true);
    }
}

#[test(slow)]
fn an_export_from_the_previous_release_is_of_one_moment() {
    let Some(previous) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::new(&["sqlite"]);
    cluster.program = previous;
    assert_listings_are_of_one_moment(&cluster.started(), false);
}

#[test(slow)]
fn a_doubt_at_the_end_of_a_long_pipe_keeps_every_row_out() {
    let cluster = Cluster::all(&["sqlite"]);
    let row = |n, value: &str| {
        format!(
            "{}\n",
            json!({"key": format!("{n}"), "flags": 0, "value": value})
        )
    };
    let rows: String = (0..30).map(|n| row(n, &"YWJj".repeat(10_000))).collect();
    let uncertain = rows.clone() + &row(30, "two words");
    printed(&ctl(&cluster, &[1], &["import", "-"], &uncertain), 65);
    assert_eq!(printed(&ctl(&cluster, &[1], &["list"], ""), 0), "");
    let array = format!("[{}]", rows.trim_end().replace('\n', ","));
    printed(&ctl(&cluster, &[1], &["import", "-"], &array), 0);
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["get", "--raw", "29"], ""), 0),
        "abc".repeat(10_000)
    );
}
