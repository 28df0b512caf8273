//! `aspenctl` as an operator uses it: on a running cluster, and to recover a lost cluster.

mod backups;
mod closed_output;
mod elections;
mod health;
mod hung_nodes;
mod import_and_prefixes;
mod import_of_backups;
mod invalid_input;
mod member_changes;
mod member_settings;
mod members;
mod retry;
mod standard_streams;
mod tls;
mod whole_cluster;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use self::retry::{assert_handed_over, run_rolling, until_printed};
use common::client::{flush, put, send_request, until, value, wait_until_ready};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::load::{under_load, writers};
use common::node::node_on;
use common::paths::ctl_program;

const MINUTE: Duration = Duration::from_secs(60);

/// Runs `aspenctl` against the nodes `ids`, with `input` on its standard input.
pub(super) fn ctl(cluster: &Cluster, ids: &[u64], arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(ctl_program());
    for id in ids {
        command.arg(format!("--endpoint=http://{}", cluster.address(*id)));
    }
    run_with_input(command.args(arguments), input)
}

fn run_with_input(command: &mut Command, input: &str) -> Output {
    use std::io::Write as _;
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = piped.stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_owned();
    let feeder = std::thread::spawn(move || {
        // The write fails if the command does not read its input. That is no error.
        let _ = stdin.write_all(input.as_bytes());
    });
    let output = child.wait_with_output().unwrap();
    feeder.join().unwrap();
    output
}

fn offline(arguments: &[&str]) -> Output {
    run_with_input(Command::new(ctl_program()).args(arguments), "")
}

#[track_caller]
fn printed(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{}", text(output));
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn keys_are_written_read_listed_and_deleted_and_exit_codes_report_missing_keys() {
    let cluster = Cluster::all(&["sqlite"]);
    let ctl = |arguments: &[&str], input: &str| ctl(&cluster, &[1], arguments, input);
    printed(&ctl(&["put", "a/b c", "-5"], ""), 0);
    printed(&ctl(&["put", "a/ä", "-"], "two\nlines"), 0);
    printed(&ctl(&["put", "b", "x"], ""), 0);
    assert_eq!(printed(&ctl(&["get", "a/b c"], ""), 0), "-5\n");
    assert_eq!(printed(&ctl(&["get", "a/ä"], ""), 0), "two\nlines\n");
    assert_eq!(printed(&ctl(&["get", "none"], ""), 1), "");
    assert_eq!(
        printed(&ctl(&["list", "a/", "--keys-only"], ""), 0),
        "a/b c\na/ä\n"
    );
    assert_eq!(printed(&ctl(&["list", "--count"], ""), 0), "3\n");
    printed(&ctl(&["delete", "b"], ""), 0);
    assert_eq!(printed(&ctl(&["delete", "b"], ""), 1), "");
    let json = printed(&ctl(&["get", "a/b c", "--json"], ""), 0);
    assert_eq!(json, "{\"key\":\"a/b c\",\"value\":\"-5\"}\n");
    assert_eq!(printed(&ctl(&["frobnicate"], ""), 64), "");
    let down = format!("--endpoint=http://{}", common::node::reserved_address());
    assert_eq!(printed(&offline(&[&down, "get", "a"]), 69), "");
    assert_eq!(
        printed(&offline(&["--endpoint=ftp://a", "get", "a"]), 64),
        ""
    );
}

#[test(slow)]
fn status_exits_with_0_while_all_members_are_up_and_names_a_member_that_is_down() {
    let mut cluster = ready_cluster();
    let all = until_printed(|| ctl(&cluster, &[1, 2, 3], &["status"], ""), 0, "");
    assert_eq!(all.lines().count(), 5, "{all}");
    let data = format!("node 1 has 0 keys in {}\n", cluster.data(1).display());
    assert!(all.ends_with(&data), "{all}");
    assert!(all.lines().take(4).all(|line| line.len() <= 80), "{all}");
    until_printed(|| ctl(&cluster, &[1, 2, 3], &["digest"], ""), 0, "");
    let down = cluster.others(cluster.leader())[0];
    let survivors: Vec<_> = (1..=3).filter(|id| *id != down).collect();
    cluster.kill(down);
    let named = format!("! node {down} has not answered the leader for");
    until_printed(|| ctl(&cluster, &survivors, &["status"], ""), 1, &named);
}

#[test(slow)]
fn an_import_completes_although_the_leader_is_killed_and_an_export_returns_the_same_lines() {
    let mut cluster = ready_cluster();
    let line = |n: u32| format!("{{\"key\":\"{n:06}\",\"value\":\"value {n}\"}}\n");
    let lines: String = (0..100_000).map(line).collect();
    let leader = cluster.leader();
    // The leader is the first endpoint, because it is the node that is killed.
    let mut ids = cluster.others(leader);
    ids.insert(0, leader);
    let mut command = Command::new(ctl_program());
    for id in &ids {
        command.arg(format!("--endpoint=http://{}", cluster.address(*id)));
    }
    command.args(["import", "-"]);
    let first = cluster.address(leader);
    let importing = std::thread::spawn({
        let lines = lines.clone();
        move || run_with_input(&mut command, &lines)
    });
    until(
        || send_request(first, "GET", "/api/kv/000000?consistency=stale", None),
        |response| response.status == 200,
    );
    cluster.kill(leader);
    let imported = importing.join().unwrap();
    assert_eq!(printed(&imported, 0), "100000 keys imported\n");
    let exported = ctl(&cluster, &ids[1..], &["export", "-"], "");
    assert_eq!(printed(&exported, 0), lines);
    // Each batch was written under one idempotency key, however often it was sent.
    until(
        || send_request(cluster.address(ids[1]), "GET", "/admin/digest", None),
        |response| response.json()["idempotency_keys"] == 100,
    );
}

#[test]
fn a_backup_is_verified_and_restored_as_a_new_cluster_with_one_member() {
    let mut cluster = ready_cluster();
    let dir = scratch();
    let address = cluster.address(1);
    for n in 0..50 {
        put(address, &format!("key-{n}"), "kept");
    }
    let backup = dir.join("backup.db");
    let backup = backup.to_str().unwrap();
    printed(&ctl(&cluster, &[1, 2], &["backup", backup], ""), 0);
    printed(&ctl(&cluster, &[1, 2], &["backup", backup], ""), 73);
    put(address, "later", "lost with the cluster");
    let wanted = send_request(address, "GET", "/api/kv?prefix=key-", None).json();
    for id in 1..=3 {
        cluster.kill(id);
    }
    assert!(printed(&offline(&["verify", backup]), 0).contains("the file is intact"));

    // A node refuses a backup in place of its state machine: it does not match the Raft log.
    let data = cluster.data(2);
    std::fs::copy(backup, data.join("state-machine.db")).unwrap();
    let refused = cluster.launch(2, &cluster.members()).start().end().with(65);
    assert!(
        refused.log.contains("aspenctl restore --from"),
        "{refused:?}"
    );

    let new = dir.join("new");
    let restore = |from: &str| {
        let (dir, from) = (new.to_str().unwrap(), format!("--from={from}"));
        offline(&["restore", &from, "--data-dir", dir, "--node-id", "7"])
    };
    // A truncated backup is refused before any file gets its final name.
    let half = dir.join("half.db");
    let bytes = std::fs::read(backup).unwrap();
    std::fs::write(&half, &bytes[..bytes.len() / 2]).unwrap();
    printed(&restore(half.to_str().unwrap()), 65);
    assert!(printed(&restore(backup), 0).contains("A single node needs nothing more"));
    printed(&restore(backup), 73);
    let mut node = node_on(&new).arguments(["--node-id", "7"]).start();
    let address = node.ready();
    let found = send_request(address, "GET", "/api/kv?prefix=key-", None).json();
    assert_eq!(found["pairs"], wanted["pairs"]);
    assert_eq!(value(address, "later"), None);
    put(address, "after", "the restore");
    let members = send_request(address, "GET", "/admin/members", None).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 1, "{members}");
    node.stop().with(0);
}

#[test(slow)]
fn a_survivor_forms_a_new_cluster_with_all_its_data_after_confirmation() {
    let mut cluster = ready_cluster();
    let address = cluster.address(2);
    put(address, "key", "kept");
    until(
        || {
            send_request(
                cluster.address(3),
                "GET",
                "/api/kv/key?consistency=stale",
                None,
            )
        },
        |response| response.status == 200,
    );
    flush(cluster.address(3));
    let old = cluster.cluster_id(3);
    let data = cluster.data(3);
    let alone = ["new-cluster", "--data-dir", data.to_str().unwrap()];
    let peer = format!("--peer={}", cluster.peer_address(3));
    assert!(text(&offline(&[&alone[..], &["--yes"]].concat())).contains("in use"));
    for id in 1..=3 {
        cluster.kill(id);
    }
    let asked = offline(&alone);
    printed(&asked, 75);
    assert!(text(&asked).contains("node 3 has 1 key."), "{asked:?}");
    assert!(!text(&asked).contains("empty"), "{asked:?}");
    printed(&offline(&[&alone[..], &["--yes", &peer]].concat()), 0);
    let address = cluster.start(3);
    wait_until_ready(address);
    assert_eq!(value(address, "key").as_deref(), Some("kept"));
    put(address, "alone", "written");
    let status = cluster.status(3);
    assert_ne!(status["cluster_id"], old);
    let recovery = &status["recovery"];
    assert_eq!(recovery["command"], "new-cluster");
    assert_eq!(recovery["from"], format!("cluster {old}"));
    let history = std::fs::read_to_string(data.join("recoveries.jsonl")).unwrap();
    assert!(history.contains(status["cluster_id"].as_str().unwrap()));
    // The other nodes of the old cluster cannot affect the new one.
    cluster.start(1);
    cluster.start(2);
    std::thread::sleep(Duration::from_secs(3));
    put(address, "still", "alone");
    let members = send_request(address, "GET", "/admin/members", None).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 1, "{members}");
}

#[test]
fn a_lost_node_is_replaced_by_removing_it_and_adding_another_one() {
    let mut cluster = ready_cluster();
    put(cluster.address(1), "key", "kept");
    // Losing the leader is the hardest case.
    let lost = cluster.leader();
    cluster.kill(lost);
    let survivors = cluster.ids();
    let removed = ["members", "remove", &lost.to_string()];
    printed(&ctl(&cluster, &survivors, &removed, ""), 0);
    let (dir, peer) = (scratch(), cluster.peer_address(4));
    let new = node_on(&dir.join("new")).arguments(["--node-id", "4"]);
    let new = new.env("ASPEN_CLUSTER__JOIN", "true");
    let mut new = new.env("ASPEN_CLUSTER__PEER_LISTEN", &peer).start();
    let address = new.ready();
    let endpoint = format!("--endpoint=http://{address}");
    // The new node has no cluster id yet. That must not count as a different cluster.
    let waits = text(&ctl(&cluster, &survivors, &["status", &endpoint], ""));
    assert!(!waits.contains("different clusters"), "{waits}");
    printed(
        &ctl(&cluster, &survivors, &["members", "add", "4", &peer], ""),
        0,
    );
    let all = until_printed(
        || ctl(&cluster, &survivors, &["status", &endpoint], ""),
        0,
        "",
    );
    let nodes = all
        .lines()
        .filter(|line| line.starts_with(char::is_numeric));
    assert_eq!(nodes.count(), 3, "{all}");
    assert_eq!(value(address, "key").as_deref(), Some("kept"));
    new.stop().with(0);
}

/// A rolling `aspenctl` command for all nodes of `cluster`. To have a node restarted, it writes the
/// node's URL into `request_file` and waits until that file is removed.
fn rolling_command(
    cluster: &Cluster,
    subcommand: &str,
    request_file: &Path,
    more: &[&str],
) -> Command {
    let mut command = Command::new(ctl_program());
    let restart = format!(
        "echo {{url}} > {request_file}.new && mv {request_file}.new {request_file} && while test -e {request_file}; do sleep 0.05; done",
        request_file = request_file.display()
    );
    for id in cluster.ids() {
        command.arg(format!("--endpoint=http://{}", cluster.address(id)));
    }
    command.args([subcommand, "--restart", &restart]).args(more);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8(both).unwrap()
}

/// Restarts each node that `program` asks for, with `backend` if one is given, until `program`
/// ends. Returns the order of the restarts and the program's output.
fn serve_restarts(
    cluster: &mut Cluster,
    request_file: &Path,
    backend: Option<&'static str>,
    mut program: Child,
) -> (Vec<u64>, Output) {
    let (mut order, since) = (Vec::new(), Instant::now());
    while program.try_wait().unwrap().is_none() {
        assert!(since.elapsed() < 5 * MINUTE, "it never ends: {order:?}");
        if let Ok(url) = std::fs::read_to_string(request_file) {
            let has_url = |id: &u64| url.trim() == format!("http://{}", cluster.address(*id));
            let id = cluster.ids().into_iter().find(has_url).unwrap();
            cluster.stop(id);
            if let Some(backend) = backend {
                cluster.set_backend(id, backend);
            }
            cluster.start(id);
            order.push(id);
            std::fs::remove_file(request_file).unwrap();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    (order, program.wait_with_output().unwrap())
}

/// A running cluster in which every node is safe to restart.
fn ready_cluster() -> Cluster {
    start_ready(Cluster::new(&["sqlite"; 3]))
}

fn start_ready(mut cluster: Cluster) -> Cluster {
    for id in 1..=3 {
        cluster.start(id);
    }
    wait_until_each_may_restart(&cluster);
    cluster
}

fn wait_until_each_may_restart(cluster: &Cluster) {
    for id in cluster.ids() {
        let address = cluster.address(id);
        until(
            || send_request(address, "GET", "/readyz?restart", None),
            |response| response.status == 200,
        );
    }
}

#[test(slow)]
fn followers_are_restarted_first_and_the_leader_last_and_no_write_is_lost() {
    let dir = scratch();
    let request_file = dir.join("asked");
    let mut cluster = ready_cluster();
    let leader = cluster.leader();
    let restart = |cluster: &Cluster, more: &[&str]| {
        let mut command = rolling_command(cluster, "rolling-restart", &request_file, more);
        command.spawn().unwrap()
    };
    let dry = &["--dry-run", "--json"];
    let (_, dry) = run_rolling(&mut cluster, &request_file, None, |cluster| {
        restart(cluster, dry)
    });
    let object: serde_json::Value = serde_json::from_str(&printed(&dry, 0)).unwrap();
    assert_eq!(object["nodes"].as_array().unwrap().len(), 3, "{object}");
    assert_handed_over(&text(&dry), "would hand leadership over");
    assert!(!request_file.exists());
    // Write to the leader, which is restarted last. The writer ends when the leader stops.
    let address = cluster.address(leader);
    let mut writers = writers(1, 100);
    let (order, output) = under_load(&mut writers, address, || {
        run_rolling(&mut cluster, &request_file, None, |cluster| {
            restart(cluster, &[])
        })
    });
    let report = text(&output);
    assert!(output.status.success(), "{report}");
    assert_eq!(order.len(), 3, "{report}");
    assert!(report.contains("All nodes are restarted"), "{report}");
    assert_handed_over(&report, "leadership handed over");
    for writer in &mut writers {
        assert!(writer.acknowledged > 0);
        writer.check(cluster.address(1));
    }
}

#[test(slow)]
fn nothing_is_restarted_while_a_node_is_missing() {
    let dir = scratch();
    let request_file = dir.join("asked");
    let mut cluster = ready_cluster();
    let leader = cluster.leader();
    let down = cluster.others(leader)[0];
    cluster.kill(down);
    let address = cluster.address(leader);
    let named = format!("node {down}");
    let response = until(
        || send_request(address, "GET", "/readyz?restart&verbose", None),
        |response| {
            let reason = response.json()["checks"]["restart"]["message"].clone();
            reason.as_str().unwrap_or_default().contains(&named)
        },
    );
    assert_eq!(response.status, 503, "{response:?}");
    let run = || rolling_command(&cluster, "rolling-restart", &request_file, &[]).output();
    until_printed(|| run().unwrap(), 69, &format!("{named} was last heard of"));
    assert!(!request_file.exists());
}

/// The nodes of a legacy cluster stay on redb until they restart with another configuration.
#[test]
fn rolling_migrate_runs_dry_runs_then_migrates_and_compares_each_node_under_load() {
    let dir = scratch();
    let request_file = dir.join("asked");
    let mut cluster = start_ready(Cluster::legacy("redb"));
    let migrate = |cluster: &Cluster, more: &[&str]| {
        let mut command = rolling_command(cluster, "rolling-migrate", &request_file, more);
        command.spawn().unwrap()
    };
    let dry = &["--dry-run"];
    let (_, dry) = run_rolling(&mut cluster, &request_file, None, |cluster| {
        migrate(cluster, dry)
    });
    let report = printed(&dry, 0);
    assert_eq!(report.matches("dry run over").count(), 3, "{report}");
    assert!(report.contains("All nodes can be migrated"), "{report}");
    assert!(!request_file.exists());

    // A restart without a new configuration migrates nothing, so the command stops.
    let run = |cluster: &Cluster| migrate(cluster, &[]);
    let (order, output) = run_rolling(&mut cluster, &request_file, None, run);
    let report = text(&output);
    assert_eq!(
        (order.len(), output.status.code()),
        (1, Some(75)),
        "{report}"
    );
    assert!(report.contains("still serves from redb"), "{report}");

    // Write to the leader, which is restarted last. The writer ends when the leader stops.
    let address = cluster.address(cluster.leader());
    let mut writers = writers(2, 100);
    let (order, output) = under_load(&mut writers, address, || {
        run_rolling(&mut cluster, &request_file, Some("sqlite"), run)
    });
    let report = printed(&output, 0);
    assert_eq!(order.len(), 3, "{report}");
    assert_eq!(
        report.matches("all nodes hold the same data").count(),
        4,
        "{report}"
    );
    for id in 1..=3 {
        assert_eq!(cluster.status(id)["storage"]["backend"], "sqlite");
        assert_eq!(cluster.status(id)["migration"]["from"], "redb");
    }
    for writer in &mut writers {
        assert!(writer.acknowledged > 0);
        writer.check(cluster.address(1));
    }
    let (_, again) = run_rolling(&mut cluster, &request_file, None, run);
    assert!(printed(&again, 0).contains("All nodes serve from SQLite already"));
}

#[test(slow)]
fn rolling_migrate_restarts_no_node_if_a_dry_run_fails_or_a_node_is_down() {
    let dir = scratch();
    let request_file = dir.join("asked");
    let mut cluster = start_ready(Cluster::legacy("redb"));
    // SQLite would replay this write-ahead log into the copy.
    let stray = cluster.data(2).join("state-machine.db-wal");
    std::fs::write(&stray, "of another database").unwrap();
    let migrate = |cluster: &Cluster| {
        let mut command = rolling_command(cluster, "rolling-migrate", &request_file, &[]);
        command.output().unwrap()
    };
    let output = migrate(&cluster);
    let report = text(&output);
    assert_eq!(output.status.code(), Some(69), "{report}");
    assert!(report.contains("state-machine.db-wal"), "{report}");
    std::fs::remove_file(&stray).unwrap();
    wait_until_each_may_restart(&cluster);
    cluster.stop(3);
    let output = migrate(&cluster);
    assert_eq!(output.status.code(), Some(69), "{}", text(&output));
    assert!(!request_file.exists());
}
