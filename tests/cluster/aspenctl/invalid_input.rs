//! Invalid input to `aspenctl`, on the command line or in files.

use std::process::Command;

use serde_json::json;

use common::client::{put, send_request, value, wait_until_ready};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::listing;
use common::node::{node_on, reserved_address};

use super::retry::until_printed;
use super::{ctl, offline, printed, ready_cluster, run_with_input, text};
use common::paths::ctl_program;

#[test]
fn invalid_arguments_are_refused_before_any_request_or_write() {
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
    // These asked port 80, and left out the first endpoint.
    printed(
        &offline(&["--endpoint=http://127.0.0.1:99999", "get", "a"]),
        64,
    );
    let down = [reserved_address(), reserved_address()].map(|it| it.to_string());
    let [first, second] = down.each_ref().map(|it| format!("--endpoint=http://{it}"));
    let asked = text(&offline(&[&first, "get", "a", &second]));
    assert!(down.iter().all(|it| asked.contains(it)), "{asked}");
    for keys in [&["get", ""][..], &["put", "", "x"], &["delete", ""]] {
        let refused = offline(keys);
        assert_eq!(printed(&refused, 64), "");
        assert!(
            text(&refused).contains("a key must not be empty"),
            "{refused:?}"
        );
    }
    // With `--json`, an error is a JSON object too.
    let json = printed(&offline(&["--json", &first, "get", "a"]), 69);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["exit_code"], 69);
}

/// Regression: with a carriage return in `--data-dir`, `restore` created the cluster in the wrong
/// directory.
#[test]
fn an_invisible_character_is_refused_by_name_before_anything_is_written() {
    let dir = scratch();
    let odd = format!("{}/data\r/node", dir.display());
    let odd = odd.as_str();
    let unreachable = format!("--endpoint=http://{}", reserved_address());
    let unreachable = unreachable.as_str();
    for arguments in [
        &["verify", odd][..],
        &["new-cluster", "--yes", "--data-dir", odd],
        &["restore", "--from=x", "--data-dir", odd, "--node-id=1"],
        &["restore", "--from", odd, "--data-dir=x", "--node-id=1"],
        &["members", "add", "4", "10.0.0.4\r:7000"],
        &[unreachable, "backup", odd],
        &[unreachable, "export", odd],
        &[unreachable, "import", odd],
        &[unreachable, "--token-file", odd, "members"],
        &[unreachable, "--cacert", odd, "members"],
    ] {
        let refused = offline(arguments);
        assert_eq!(printed(&refused, 64), "");
        let report = text(&refused);
        assert!(
            report.contains("the invisible character '\\r' (U+000D)"),
            "{report}"
        );
    }
    assert_eq!(listing(&dir), [""; 0]);

    let mut named = Command::new(ctl_program());
    named.env("ASPENCTL_ENDPOINTS", "http://127.0.0.1\u{200b}:1");
    printed(&run_with_input(named.arg("members"), ""), 64);
    let token = dir.join("token");
    std::fs::write(&token, "the-token-of\u{200b}-clients\r\n").unwrap();
    let refused = offline(&[
        unreachable,
        "--token-file",
        token.to_str().unwrap(),
        "members",
    ]);
    printed(&refused, 64);
    let report = text(&refused);
    assert!(
        report.contains("the invisible character '\\u{200b}' (U+200B)"),
        "{report}"
    );
}

#[test(slow)]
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

/// Regression: legacy releases accepted empty and long keys. An import of their data stopped at the
/// first such key.
#[test(slow)]
fn keys_that_cannot_be_written_are_named_and_all_others_are_imported() {
    let cluster = Cluster::all(&["sqlite"]);
    let lines = ["", "a", &"k".repeat(5000), "b"]
        .map(|key| format!("{}\n", json!({ "key": key, "value": "" })));
    let imported = ctl(&cluster, &[1], &["import", "-"], &lines.concat());
    assert_eq!(printed(&imported, 65), "");
    let report = text(&imported);
    for line in [
        "line 1 cannot be imported: a key must not be empty",
        "line 3 cannot",
        "2 keys",
    ] {
        assert!(report.contains(line), "{report}");
    }
    assert_eq!(
        printed(&ctl(&cluster, &[1], &["list", "--keys-only"], ""), 0),
        "a\nb\n"
    );
}

/// Regression: the script that `rolling-restart` replaces passed the token to curl as a line of
/// configuration. A crafted token could make root write any file.
#[test]
fn a_token_cannot_inject_options_or_commands() {
    let dir = scratch();
    let (token, written) = (dir.join("token"), dir.join("written"));
    let odd = r#"a"-o/tmp/x"$(id)`id`'\;&|<>{url}%n"#;
    let launch = node_on(&dir.join("data")).env("ASPEN_HTTP__TOKEN", "the-token-of-clients");
    let mut node = launch.env("ASPEN_HTTP__ADMIN_TOKEN", odd).start();
    let address = node.ready();
    let with = |text: &str, arguments: &[&str]| {
        std::fs::write(&token, text).unwrap();
        let mut command = Command::new(ctl_program());
        command.arg(format!("--endpoint=http://{address}"));
        command.arg("--token-file").arg(&token).args(arguments);
        run_with_input(&mut command, "")
    };
    printed(&with(&format!("{odd}\n"), &["members"]), 0);
    let path = written.display();
    let lines = format!("{odd}\"\noutput = \"{path}\"\nurl = \"file:///etc/hostname\"\n");
    for several in [&*lines, "the-token-of-clients -o written", "\n"] {
        for arguments in [&["members"][..], &["rolling-restart", "--restart", "true"]] {
            let refused = with(several, arguments);
            assert_eq!(printed(&refused, 64), "");
            let report = text(&refused);
            assert!(report.contains("holds no token"), "{report}");
        }
    }
    assert!(!written.exists());
    node.stop().with(0);
}

/// The command that docs/operate/backup.md gives for the loss of all disks.
fn documented_restore_command() -> &'static str {
    let page = include_str!("../../../docs/operate/backup.md");
    common::manual::block(page, "--node-id 3").trim()
}

#[test(slow)]
fn the_documented_restore_command_creates_a_cluster_that_the_others_join() {
    let mut cluster = ready_cluster();
    put(cluster.address(1), "key", "kept");
    let (old, dir) = (cluster.cluster_id(1), scratch());
    let backup = dir.join("backup.db");
    let backup = backup.to_str().unwrap();
    printed(&ctl(&cluster, &[1], &["backup", backup], ""), 0);
    // The backup names its cluster.
    let verified = printed(&offline(&["verify", backup]), 0);
    assert!(verified.contains(&old), "{verified}");
    for id in 1..=3 {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
    }

    let typed = documented_restore_command()
        .replace("aspenctl", ctl_program())
        .replace("BACKUP", "backup.db")
        .replace("/var/lib/aspen", cluster.data(3).to_str().unwrap())
        .replace("10.0.0.3:7000", &cluster.peer_address(3));
    let mut shell = Command::new("sh");
    let restored = run_with_input(shell.args(["-c", &typed]).current_dir(&*dir), "");
    let report = printed(&restored, 0);
    // The node has a loopback address here, so the output says how to change it.
    assert!(report.contains("members add 3 HOST:PORT"), "{report}");
    let first = cluster.start(3);
    // The record holds the absolute path, although the command gave a relative one.
    assert_eq!(cluster.status(3)["recovery"]["from"], backup);
    cluster.environment = vec![("ASPEN_CLUSTER__JOIN", "true".to_owned())];
    for id in [1, 2] {
        let address = cluster.start(id);
        let (name, peer) = (id.to_string(), cluster.peer_address(id));
        printed(
            &ctl(&cluster, &[3], &["members", "add", &name, &peer], ""),
            0,
        );
        wait_until_ready(address);
        assert_eq!(value(address, "key").as_deref(), Some("kept"));
    }
    let members = send_request(first, "GET", "/admin/members", None).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 3, "{members}");
    until_printed(|| ctl(&cluster, &[3], &["digest"], ""), 0, "");
}
