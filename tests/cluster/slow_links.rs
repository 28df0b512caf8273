//! Members behind a real link with little bandwidth. The simulation checks the times.

use std::process::Command;

use common::client::{eventually, put, send_request};
use common::cluster::Cluster;

use super::aspenctl::ctl;
use crate::linearizability::namespaces::in_a_network_of_its_own;

fn run(program: &str, arguments: &str) {
    let status = Command::new(program).args(arguments.split(' ')).status();
    assert!(status.unwrap().success(), "{program} {arguments}");
}

fn on_three_nodes(body: impl FnOnce(&mut Cluster) + Send) {
    in_a_network_of_its_own("slow links", || {
        run("ip", "link set lo mtu 1500");
        run("tc", "qdisc add dev lo root handle 1: htb");
        let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
        cluster.settings[0] = "secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n".to_owned();
        let mut cluster = cluster.started();
        put(cluster.address(1), "first", "value");
        body(&mut cluster);
    });
}

/// Limits what the other nodes send to the peer port of node `id`.
fn limit(cluster: &Cluster, id: u64, rate: &str) {
    let ip = cluster.address(id).ip();
    run(
        "tc",
        &format!("class add dev lo parent 1: classid 1:{id} htb rate 1gbit quantum 1500"),
    );
    run(
        "tc",
        &format!("qdisc add dev lo parent 1:{id} tbf rate {rate} burst 32kb latency 100ms"),
    );
    run(
        "tc",
        &format!(
            "filter add dev lo parent 1: protocol ip u32 match ip dst {ip} match ip dport 7000 0xffff flowid 1:{id}"
        ),
    );
}

fn wait_until_all_have(cluster: &Cluster, index: u64) {
    for id in cluster.ids() {
        eventually("a member catches up", || {
            cluster.status(id)["last_applied"].as_u64() >= Some(index)
        });
    }
}

#[test(slow)]
fn a_follower_at_10_mbit_gets_the_largest_value() {
    on_three_nodes(|cluster| {
        limit(cluster, cluster.followers()[0], "10mbit");
        let index = put(
            cluster.address(cluster.leader()),
            "large",
            &"v".repeat(8_000_000),
        );
        wait_until_all_have(cluster, index);
    });
}

#[test(slow)]
fn a_follower_at_2_mbit_catches_up_on_many_values() {
    on_three_nodes(|cluster| {
        let follower = cluster.followers()[0];
        limit(cluster, follower, "2mbit");
        cluster.stop(follower);
        let leader = cluster.address(cluster.leader());
        let indexes = (0..120).map(|key| put(leader, &key.to_string(), &"v".repeat(20_000)));
        let last = indexes.max().unwrap();
        cluster.start(follower);
        wait_until_all_have(cluster, last);
    });
}

#[test(slow)]
fn a_large_write_is_sent_once_and_confirmed_if_both_followers_are_at_2_mbit() {
    on_three_nodes(|cluster| {
        for follower in cluster.followers() {
            limit(cluster, follower, "2mbit");
        }
        let followers = cluster.followers();
        let endpoints = [cluster.leader(), followers[0], followers[1]];
        let writes = || endpoints.map(|id| writes_asked_of(cluster, id));
        let mut expected = writes();
        expected[0] += 1;
        let put = ctl(
            cluster,
            &endpoints,
            &["put", "large", "-"],
            &"v".repeat(3_000_000),
        );
        assert!(put.status.success(), "{put:?}");
        assert_eq!(writes(), expected);
    });
}

fn writes_asked_of(cluster: &Cluster, id: u64) -> u64 {
    let metrics = send_request(cluster.address(id), "GET", "/metrics", None).body;
    let line = metrics
        .lines()
        .find(|line| line.starts_with("aspen_write_duration_seconds_count"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}
