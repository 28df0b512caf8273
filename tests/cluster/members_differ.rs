//! The cluster detects a member whose data was changed from outside, and reports it until the
//! member is replaced.

use std::process::Command;

use common::client::{eventually, put, send_request, until};
use common::cluster::Cluster;
use common::has;
use common::paths::ctl_program;

/// Waits until `/health` on each of `ids` has `status`, and its data check contains `expected`.
fn wait_for_health(cluster: &Cluster, ids: &[u64], status: u16, expected: &str) {
    for id in ids {
        let address = cluster.address(*id);
        until(
            || send_request(address, "GET", "/health", None),
            |response| {
                let message = response.json()["checks"]["data"]["message"].clone();
                response.status == status && message.as_str().unwrap_or_default().contains(expected)
            },
        );
    }
}

fn metrics(cluster: &Cluster, id: u64) -> String {
    send_request(cluster.address(id), "GET", "/metrics", None).body
}

#[test(slow)]
fn a_changed_value_on_one_node_is_detected_and_removing_that_node_restores_health() {
    if !has(&["sqlite3"]) {
        return;
    }
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let every_second = ("ASPEN_RAFT__COMPARE_SECONDS", "1".to_owned());
    cluster.environment.push(every_second);
    for id in 1..=3 {
        cluster.start(id);
    }
    let leader = cluster.leader();
    for n in 0..100 {
        put(cluster.address(leader), &format!("key-{n}"), "value");
    }
    // Comparisons of equal data leave the nodes healthy.
    let tampered = cluster.others(leader)[0];
    until(
        || send_request(cluster.address(tampered), "GET", "/metrics", None),
        |response| {
            let name = "aspen_comparison_duration_seconds_count ";
            let count = response
                .body
                .lines()
                .find_map(|line| line.strip_prefix(name));
            count.is_some_and(|count| count.parse::<u64>().unwrap() > 1)
        },
    );
    wait_for_health(&cluster, &[1, 2, 3], 200, "");
    assert!(metrics(&cluster, tampered).contains("\naspen_members_differ 0\n"));

    cluster.stop(tampered);
    let database = cluster.data(tampered).join("state-machine.db");
    // With its checksum, the node would find the change by itself.
    let change = "UPDATE state_machine_kv SET value = 'other' WHERE key = 'key-7'; \
                  DELETE FROM state_machine_meta WHERE key = 'aspen_checksum'";
    let changed = Command::new("sqlite3").arg(&database).arg(change).status();
    assert!(changed.unwrap().success());
    cluster.start(tampered);
    let named = format!("node {tampered} and nodes ");
    wait_for_health(&cluster, &[1, 2, 3], 503, &named);
    for id in 1..=3 {
        assert!(metrics(&cluster, id).contains("\naspen_members_differ 1\n"));
        let difference = cluster.status(id)["members_differ"].clone();
        assert!(
            difference.as_str().unwrap().contains(&named),
            "{difference}"
        );
    }

    let mut digest = Command::new(ctl_program());
    let nodes = (1..=3).map(|id| format!("--endpoint=http://{}", cluster.address(id)));
    digest.args(nodes).arg("digest");
    // The command exits with 69 while a node is not ready.
    eventually("a digest that tells the difference", || {
        digest.output().unwrap().status.code() == Some(1)
    });

    // The remedy is to remove the member.
    let left = cluster.others(tampered);
    let target = format!("/admin/members/{tampered}");
    until(
        || send_request(cluster.address(left[0]), "DELETE", &target, None),
        |response| response.status == 200,
    );
    wait_for_health(&cluster, &left, 200, "");
}

/// Regression: through a load balancer one node was asked twice and another never, and the digests
/// matched.
#[test]
fn a_node_that_answers_for_two_members_is_not_compared_with_itself() {
    use std::io::{Read as _, Write as _};
    let cluster = Cluster::all(&["sqlite"; 2]);
    common::client::put(cluster.address(cluster.leader()), "key", "value");
    let [first, second] = [1, 2].map(|id| cluster.address(id));
    let balancer = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", balancer.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in balancer.incoming().flatten() {
            let mut head = [0; 4096];
            let length = client.read(&mut head).unwrap();
            let head = String::from_utf8_lossy(&head[..length]);
            let is_digest = head.contains("/admin/digest");
            // A node computes one digest at a time.
            std::thread::sleep(std::time::Duration::from_millis(200));
            let mut node =
                std::net::TcpStream::connect(if is_digest { second } else { first }).unwrap();
            let head = head.replacen("\r\n", "\r\nConnection: close\r\n", 1);
            node.write_all(head.as_bytes()).unwrap();
            let _ = std::io::copy(&mut node, &mut client);
        }
    });
    let mut digest = std::process::Command::new(ctl_program());
    digest.args([
        "--endpoint",
        &endpoint,
        "--endpoint",
        &format!("http://{second}"),
        "digest",
    ]);
    let run = common::finished(&digest.output().unwrap());
    assert_ne!(run.code, 0, "{}", run.out);
    assert!(run.err.contains("not a load balancer"), "{}", run.err);
}
