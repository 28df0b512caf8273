//! Deleted keys come back: `import` of a backup, with `--prefix` and `--missing-only`.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use super::{ctl, printed, text};
use crate::node::api::rights::{ctl_as, started};
use common::client::{put, request_with_retry};
use common::cluster::Cluster;
use common::fixture::{self, RELEASES, scratch};
use common::paths::ctl_program;

fn rows(keys: impl IntoIterator<Item = String>, value: &str) -> String {
    let line = |key| format!("{}\n", json!({ "key": key, "value": value }));
    keys.into_iter().map(line).collect()
}

fn import_input(cluster: &Cluster, file: &Path) -> Output {
    let mut command = Command::new(ctl_program());
    command.arg(format!("--endpoint=http://{}", cluster.address(1)));
    command.args(["import", "-", "--json"]);
    command.stdin(File::open(file).unwrap()).output().unwrap()
}

#[test(slow)]
fn deleted_keys_come_back_with_their_ttls_and_later_writes_stay() {
    let (cluster, dir) = (Cluster::all(&["sqlite"]), scratch());
    let run = |arguments: &[&str], code| printed(&ctl(&cluster, &[1], arguments, ""), code);
    let keys = ["ap", "app/a", "app/b", "app0"].map(String::from);
    printed(
        &ctl(&cluster, &[1], &["import", "-"], &rows(keys, "old")),
        0,
    );
    run(&["put", "app/lock", "old", "--ttl=600"], 0);
    let backups = dir.to_str().unwrap();
    run(&["backup", backups], 0);
    run(&["delete", "--prefix=ap", "--yes"], 0);
    run(&["put", "app/b", "new"], 0);

    let missing = ["import", backups, "--prefix=app/", "--missing-only"];
    let imported = ctl(&cluster, &[1], &missing, "");
    let summary = "2 keys imported, 1 already present\n";
    assert_eq!(printed(&imported, 0), summary);
    assert!(text(&imported).contains("1 key will expire"));
    let expected = r#"{"key":"app/a","value":"old"}
{"key":"app/b","value":"new"}
{"key":"app/lock","value":"old","ttl":600}
"#;
    assert_eq!(run(&["export", "-"], 0), expected);
    let again = run(&[&missing[..], &["--json"]].concat(), 0);
    let summary = json!({"imported": 0, "existing": 3});
    assert_eq!(again.parse::<Value>().unwrap(), summary);

    run(&["import", backups, "--prefix=apq"], 1);
    run(&["import", backups, "--format=etcd"], 64);
    assert_eq!(run(&["import", backups], 0), "5 keys imported\n");
    assert_eq!(run(&["get", "app/b"], 0), "old\n");
}

#[test]
fn a_whole_backup_is_not_imported_in_place_of_a_restore() {
    let [lost, empty] = [(); 2].map(|()| Cluster::all(&["sqlite"]));
    let dir = scratch();
    let backups = dir.to_str().unwrap();
    (0..9).for_each(|_| _ = put(lost.address(1), "app/key", "value"));
    printed(&ctl(&lost, &[1], &["backup", backups], ""), 0);
    let refused = ctl(&empty, &[1], &["import", backups], "");
    printed(&refused, 65);
    assert!(text(&refused).contains("aspenctl restore"));
    printed(
        &ctl(&empty, &[1], &["import", backups, "--prefix=app/"], ""),
        0,
    );
    // In the cluster of the backup, no index goes down.
    printed(&ctl(&lost, &[1], &["delete", "app/key"], ""), 0);
    printed(&ctl(&lost, &[1], &["import", backups], ""), 0);
}

#[test(slow)]
fn nothing_is_imported_from_a_backup_that_is_changed_or_cut_short() {
    let (cluster, dir) = (Cluster::all(&["sqlite"]), scratch());
    let file = dir.join("backup.db");
    let run = |arguments: &[&str], code| printed(&ctl(&cluster, &[1], arguments, ""), code);
    put(cluster.address(1), "a", "first");
    put(cluster.address(1), "z", "the last value");
    run(&["backup", file.to_str().unwrap()], 0);
    run(&["delete", "a"], 0);
    let mut bytes = std::fs::read(&file).unwrap();
    let cut = bytes[..bytes.len() - 4096].to_vec();
    let at = bytes.windows(14).position(|it| it == b"the last value");
    bytes[at.unwrap()] ^= 1;
    for bytes in [bytes, cut] {
        std::fs::write(&file, bytes).unwrap();
        run(&["import", file.to_str().unwrap(), "--prefix=a"], 65);
        printed(&import_input(&cluster, &file), 65);
        run(&["get", "a"], 1);
    }
}

#[test(slow)]
fn the_files_of_earlier_releases_are_imported_from_standard_input() {
    let cluster = Cluster::all(&["sqlite"]);
    put(cluster.address(1), "in-use", "");
    let backups = RELEASES.map(|release| (fixture::one(release, "backup"), "backup.db"));
    let legacy = fixture::one("golden", "batch-redb-2.6-clean");
    for (fixture, name) in backups.into_iter().chain([(legacy, "state-machine.redb")]) {
        let imported = import_input(&cluster, &fixture.unpack().join(name));
        let summary: Value = printed(&imported, 0).parse().unwrap();
        assert_eq!(summary["imported"], fixture.state().rows);
        for (key, value) in fixture.state().listed_rows.iter().flatten().take(3) {
            let found = ctl(&cluster, &[1], &["get", "--raw", key], "");
            assert_eq!(printed(&found, 0), *value);
        }
    }
}

/// A client creates keys of the file while the import runs. Each key belongs to whoever came first.
#[test(slow)]
fn a_key_that_is_written_during_the_import_is_not_overwritten() {
    let cluster = Cluster::all(&["sqlite"]);
    let key = |n: usize| format!("k{n:04}");
    let file = rows((0..4000).map(key), "old");
    let missing = ["import", "-", "--missing-only", "--json"];
    let (mut created, address) = (0, cluster.address(1));
    let imported = std::thread::scope(|scope| {
        let import = scope.spawn(|| ctl(&cluster, &[1], &missing, &file));
        let keys = (0..4000).map(|n| key(n * 997 % 4000));
        for key in keys.take_while(|_| !import.is_finished()) {
            let (path, body) = (
                format!("/api/kv/{key}"),
                json!({"value": "new", "absent": true}),
            );
            let response = request_with_retry(address, "POST", &path, Some(&body));
            created += usize::from(response.status == 200);
        }
        import.join().unwrap()
    });
    let summary: Value = printed(&imported, 0).parse().unwrap();
    assert_eq!(
        summary,
        json!({"imported": 4000 - created, "existing": created})
    );
    let listed = printed(&ctl(&cluster, &[1], &["list"], ""), 0);
    let count = |value| listed.matches(value).count();
    assert_eq!((count("old"), count("new")), (4000 - created, created));
}

#[test(slow)]
fn missing_keys_are_found_among_pages_of_others_and_within_the_prefixes_of_a_token() {
    let (cluster, dir) = (started(1), scratch());
    let file = dir.join("rows.jsonl");
    let import = |who, rows: String, options: &[&str]| {
        std::fs::write(&file, rows).unwrap();
        ctl_as(
            &cluster,
            who,
            &[&["import", file.to_str().unwrap()], options].concat(),
        )
    };
    let present = (0..2500).map(|n| format!("shop/{:04}", 2 * n));
    assert_eq!(import("all", rows(present, "new"), &[]).code, 0);
    let keys = [
        "shop/0000",
        "shop/0001",
        "shop/1998",
        "shop/4001",
        "shop/4998",
        "store/a",
        "toys/a",
    ];
    let file = rows(keys.map(String::from), "first") + &rows(keys.map(String::from), "last");
    let stopped = import("shop", file.clone(), &["--missing-only"]);
    assert_eq!(stopped.code, 77);
    assert!(stopped.err.contains("after 3 keys"), "{stopped:?}");
    let listed = ctl_as(&cluster, "all", &["list"]).out;
    assert_eq!(
        (
            listed.matches("new").count(),
            listed.matches("last").count()
        ),
        (2500, 3)
    );
    let done = import("shop", file, &["--missing-only", "--prefix=s"]);
    assert_eq!(done.out, "0 keys imported, 6 already present\n");
}
