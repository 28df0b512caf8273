//! Many keys at once: imports, and exports and deletions by prefix.

use serde_json::json;

use super::{ctl, printed, text};
use common::cluster::Cluster;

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
    assert!(text(&refused).contains("standard input looks like CSV"));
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
    assert_eq!(run(&["list", "--keys-only"], 0), "/a\n/a0\n");
    assert_eq!(
        run(&["delete", "--prefix", "/", "--yes"], 0),
        "2 keys deleted\n"
    );
}

#[test(slow)]
fn a_ttl_is_imported_however_it_is_spelled_or_its_row_is_named() {
    let cluster = Cluster::all(&["sqlite"]);
    let rows = r#"{"key":"a","value":"","ttl":600.0} {"key":"b","value":"","ttl":"600"}
        {"key":"c","value":"","ttl":"n/a"}"#;
    let imported = ctl(&cluster, &[1], &["import", "--keep-ttl", "-"], rows);
    printed(&imported, 65);
    assert!(text(&imported).contains("\"c\" cannot be imported: its ttl"));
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
    printed(&ctl(&cluster, &[1], &["import", "-"], &rows), 0);
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["get", "--raw", "29"], ""), 0),
        "abc".repeat(10_000)
    );
}
