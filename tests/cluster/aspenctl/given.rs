//! What is given on the command line or in files, and what becomes of it where it is wrong.

use std::process::Command;

use serde_json::json;

use crate::common::client::{ask, put, until, value};
use crate::common::cluster::Cluster;
use crate::common::fixture::scratch;
use crate::common::listing;
use crate::common::node::node_on;

use super::again::until_printed;
use super::{PROGRAM, ctl, fed, offline, printed, ready_cluster, text};

#[test]
fn what_no_node_could_use_is_refused_before_anything_is_asked_or_written() {
    let dir = scratch();
    let data = dir.join("data");
    let data = data.to_str().unwrap();
    let restore = ["restore", "--from=x", "--data-dir", data, "--node-id=1"];
    for peer in ["--peer=nonsense", "--peer=0.0.0.0:7000"] {
        let refused = offline(&[&restore[..], &[peer]].concat());
        assert_eq!(printed(&refused, 64), "");
        assert!(
            text(&refused).contains("such as 10.0.0.1:7000"),
            "{refused:?}"
        );
        printed(
            &offline(&["new-cluster", "--yes", "--data-dir", data, peer]),
            64,
        );
    }
    assert!(!dir.join("data").exists());
    printed(&offline(&["members", "add", "4", "nonsense"]), 64);
    for keys in [&["get", ""][..], &["put", "", "x"], &["delete", ""]] {
        let refused = offline(keys);
        assert_eq!(printed(&refused, 64), "");
        assert!(
            text(&refused).contains("a key must not be empty"),
            "{refused:?}"
        );
    }
    // For programs there is an object in any case.
    let json = printed(
        &offline(&["--json", "--endpoint=http://127.0.0.1:1", "get", "a"]),
        69,
    );
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["exit_code"], 69);
}

/// With a carriage return at the end of `--data-dir`, `restore` began a cluster in a directory beside
/// the one that was meant.
#[test]
fn a_character_that_nobody_sees_is_refused_by_name_before_anything_is_written() {
    let dir = scratch();
    let odd = format!("{}/data\r", dir.display());
    let (odd, nobody) = (odd.as_str(), "--endpoint=http://127.0.0.1:1");
    for arguments in [
        &["verify", odd][..],
        &["new-cluster", "--yes", "--data-dir", odd],
        &["restore", "--from=x", "--data-dir", odd, "--node-id=1"],
        &["restore", "--from", odd, "--data-dir=x", "--node-id=1"],
        &["members", "add", "4", "10.0.0.4:7000\r"],
        &["--endpoint=http://127.0.0.1:1\r", "members"],
        &[nobody, "backup", odd],
        &[nobody, "export", odd],
        &[nobody, "import", odd],
        &[nobody, "--token-file", odd, "members"],
        &[nobody, "--cacert", odd, "members"],
    ] {
        let refused = offline(arguments);
        assert_eq!(printed(&refused, 64), "");
        let told = text(&refused);
        assert!(told.contains("a carriage return (U+000D)"), "{told}");
    }
    assert_eq!(listing(&dir), [""; 0]);

    let mut named = Command::new(PROGRAM);
    named.env("ASPENCTL_ENDPOINTS", "http://127.0.0.1:1\r");
    printed(&fed(named.arg("members"), ""), 64);
    let token = dir.join("token");
    std::fs::write(&token, "the-token-of-clients\u{200b}\r\n").unwrap();
    let refused = offline(&[nobody, "--token-file", token.to_str().unwrap(), "members"]);
    printed(&refused, 64);
    let told = text(&refused);
    assert!(told.contains("a zero width space (U+200B)"), "{told}");
}

#[test]
fn a_line_that_cannot_be_imported_is_named_and_all_before_it_are_imported() {
    let cluster = Cluster::all(&["sqlite"]);
    let dir = scratch();
    let file = dir.join("keys.jsonl");
    let invalid = &b"{\"key\":\"\xff\",\"value\":\"\"}"[..];
    for (n, wrong) in [invalid, b"{}"].into_iter().enumerate() {
        let good = format!(
            "{{\"key\":\"{n}-a\",\"value\":\"\"}}\n\n{{\"key\":\"{n}-b\",\"value\":\"\"}}\n"
        );
        std::fs::write(&file, [good.as_bytes(), wrong, b"\n"].concat()).unwrap();
        let refused = ctl(&cluster, &[1], &["import", file.to_str().unwrap()], "");
        assert_eq!(printed(&refused, 65), "");
        let text = text(&refused);
        assert!(text.contains("line 4 of "), "{text}");
        assert!(text.contains("the 2 keys before it are imported"), "{text}");
        let count = printed(&ctl(&cluster, &[1], &["list", "--count"], ""), 0);
        assert_eq!(count, format!("{}\n", 2 * (n + 1)));
    }
}

/// Legacy releases took an empty key, and long ones. An import of their data ended at the first.
#[test]
fn keys_that_cannot_be_written_are_named_and_all_others_are_imported() {
    let cluster = Cluster::all(&["sqlite"]);
    let lines = ["", "a", &"k".repeat(5000), "b"]
        .map(|key| format!("{}\n", json!({ "key": key, "value": "" })));
    let imported = ctl(&cluster, &[1], &["import", "-"], &lines.concat());
    assert_eq!(printed(&imported, 65), "");
    let told = text(&imported);
    for line in [
        "line 1 cannot be imported: a key must not be empty",
        "line 3 cannot",
        "2 keys",
    ] {
        assert!(told.contains(line), "{told}");
    }
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["list", "--keys-only"], ""), 0),
        "a\nb\n"
    );
}

/// The script that `rolling-restart` replaces handed the token to curl as a line of its configuration:
/// whoever wrote the token could have root write any file.
#[test]
fn nothing_in_a_token_is_taken_for_anything_but_a_token() {
    let dir = scratch();
    let (token, written) = (dir.join("token"), dir.join("written"));
    let odd = r#"a"-o/tmp/x"$(id)`id`'\;&|<>{url}%n"#;
    let launch = node_on(&dir.join("data")).env("ASPEN_HTTP__TOKEN", "the-token-of-clients");
    let mut node = launch.env("ASPEN_HTTP__ADMIN_TOKEN", odd).start();
    let address = node.ready();
    let with = |text: &str, arguments: &[&str]| {
        std::fs::write(&token, text).unwrap();
        let mut command = Command::new(PROGRAM);
        command.arg(format!("--endpoint=http://{address}"));
        command.arg("--token-file").arg(&token).args(arguments);
        fed(&mut command, "")
    };
    printed(&with(&format!("{odd}\n"), &["members"]), 0);
    let path = written.display();
    let lines = format!("{odd}\"\noutput = \"{path}\"\nurl = \"file:///etc/hostname\"\n");
    for several in [&*lines, "the-token-of-clients -o written", "\n"] {
        for arguments in [&["members"][..], &["rolling-restart", "--restart", "true"]] {
            let refused = with(several, arguments);
            assert_eq!(printed(&refused, 64), "");
            let told = text(&refused);
            assert!(told.contains("holds no token"), "{told}");
        }
    }
    assert!(!written.exists());
    node.stop().with(0);
}

/// The command that docs/operations.md has for the case that all disks are gone.
fn command_of_the_page() -> &'static str {
    let page = include_str!("../../../docs/operations.md");
    let start = page.find("aspenctl restore --from").unwrap();
    // Then it starts the service.
    page[start..].split(" &&").next().unwrap()
}

#[test]
fn by_the_command_of_the_page_a_backup_begins_a_cluster_that_the_others_join() {
    let mut cluster = ready_cluster();
    put(cluster.address(1), "key", "kept");
    let dir = scratch();
    let backup = dir.join("backup.db");
    let backup = backup.to_str().unwrap();
    printed(&ctl(&cluster, &[1], &["backup", backup], ""), 0);
    // Whose it is can be told from the file.
    let old = cluster.status(1)["cluster_id"].clone();
    let verified = printed(&offline(&["verify", backup]), 0);
    assert!(verified.contains(old.as_str().unwrap()), "{verified}");
    for id in 1..=3 {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
    }

    let typed = command_of_the_page()
        .replace("aspenctl", PROGRAM)
        .replace("BACKUP", "backup.db")
        .replace("/var/lib/aspen", cluster.data(3).to_str().unwrap())
        .replace("10.0.0.3:7000", &cluster.peer_address(3));
    let mut shell = Command::new("sh");
    let restored = fed(shell.args(["-c", &typed]).current_dir(&*dir), "");
    let told = printed(&restored, 0);
    // Its address in this test is such a one.
    assert!(told.contains("members add 3 HOST:PORT"), "{told}");
    let first = cluster.start(3);
    // The record holds a path that says something elsewhere, too.
    assert_eq!(cluster.status(3)["recovery"]["from"], backup);
    cluster.environment = vec![("ASPEN_CLUSTER__JOIN", "true".to_owned())];
    for id in [1, 2] {
        let address = cluster.start(id);
        let (name, peer) = (id.to_string(), cluster.peer_address(id));
        printed(
            &ctl(&cluster, &[3], &["members", "add", &name, &peer], ""),
            0,
        );
        until(
            || ask(address, "GET", "/readyz", None),
            |answer| answer.status == 200,
        );
        assert_eq!(value(address, "key").as_deref(), Some("kept"));
    }
    let members = ask(first, "GET", "/admin/members", None).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 3, "{members}");
    until_printed(|| ctl(&cluster, &[3], &["digest"], ""), 0, "");
}
