//! Whom the library and `aspenctl` believe, when their endpoints disagree.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use aspen_client::{Batch, Client, ErrorKind};
use common::client::{eventually, put, value, wait_until_ready};
use common::cluster::Cluster;
use common::node::{get, request};
use common::previous_release::previous_release;
use common::{Run, ctl, ctl_at};

use super::{SECOND, client_of, failure};
use crate::cluster::late_writes::{RECORDS, forgetful, write_others};

const SECRET: &str = "ASPEN_CLUSTER__SECRET";

fn client_on(nodes: &[SocketAddr]) -> Client {
    Client::new(nodes.iter().map(SocketAddr::to_string)).unwrap()
}

fn ctl_on(nodes: &[SocketAddr], arguments: &[&str]) -> Run {
    let endpoints = Vec::from_iter(nodes.iter().map(SocketAddr::to_string)).join(",");
    ctl(&[&["--endpoint", &endpoints], arguments].concat())
}

/// Starts node `id` with a secret that its peers lack.
fn start_cut_off(cluster: &mut Cluster, id: u64) {
    let secret = (SECRET, "a-secret-that-no-other-member-knows".to_owned());
    cluster.environment.push(secret);
    cluster.start(id);
    cluster.environment.pop();
}

#[test(slow)]
fn a_first_endpoint_that_is_cut_off_or_removed_makes_no_write_fail() {
    let mut cluster = forgetful(&["sqlite"; 3]);
    let nodes = [1, 2, 3].map(|id| cluster.address(id));
    put(nodes[0], "key", "first");
    cluster
        .ids()
        .iter()
        .for_each(|id| _ = cluster.cluster_id(*id));
    for is_removed in [false, true] {
        let known = client_on(&nodes);
        known.put("key", "before").unwrap();
        cluster.stop(1);
        if is_removed {
            assert_eq!(ctl_at(nodes[1], &["members", "remove", "1"]).code, 0);
            cluster.start(1);
        } else {
            start_cut_off(&mut cluster, 1);
        }
        write_others(nodes[1], 2 * RECORDS);
        // A client trusts an index for so long. No real cluster forgets a write in that time.
        std::thread::sleep(2 * SECOND);
        for client in [known, client_on(&nodes)] {
            client.stale().get("key").unwrap();
            client.put("key", "by the library").unwrap();
        }
        let written = ctl_on(&nodes, &["put", "key", "by the command"]);
        assert_eq!(written.code, 0, "{written:?}");
    }
}

#[test(slow)]
fn a_balancer_of_connections_that_begins_with_a_cut_off_member_makes_no_write_fail() {
    let mut cluster = forgetful(&["sqlite"; 3]);
    put(cluster.address(1), "key", "first");
    cluster
        .ids()
        .iter()
        .for_each(|id| _ = cluster.cluster_id(*id));
    cluster.stop(1);
    start_cut_off(&mut cluster, 1);
    write_others(cluster.address(2), 2 * RECORDS);
    let nodes = [1, 2].map(|id| cluster.address(id));
    let balancer = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for (client, node) in listener.incoming().zip(nodes.into_iter().cycle()) {
                let ends = [client.unwrap(), TcpStream::connect(node).unwrap()];
                for from in [0, 1] {
                    let [mut from, mut to] =
                        [from, 1 - from].map(|it| ends[it].try_clone().unwrap());
                    std::thread::spawn(move || {
                        io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Write))
                    });
                }
            }
        });
        address
    };
    client_on(&[balancer()])
        .put("key", "by the library")
        .unwrap();
    let written = ctl_at(balancer(), &["put", "key", "by the command"]);
    assert_eq!(written.code, 0, "{written:?}");
}

#[test(slow)]
fn a_cluster_of_the_previous_release_is_told_apart_too() {
    let Some(program) = previous_release() else {
        return;
    };
    let mut old = Cluster::new(&["sqlite"]);
    old.program = program;
    let clusters = [old.started(), Cluster::all(&["sqlite"])];
    clusters.iter().for_each(|it| _ = it.cluster_id(1));
    let nodes = clusters.each_ref().map(|it| it.address(1));
    assert_eq!(ctl_on(&nodes, &["put", "key", "value"]).code, 69);
}

#[test(slow)]
fn a_token_for_keys_alone_tells_clusters_apart() {
    let [one, other] = [(); 2].map(|()| {
        let mut cluster = Cluster::new(&["sqlite"]);
        cluster.settings[1] = "clients.app = { write = [''], token = '0123456789abcdef' }\n".into();
        wait_until_ready(cluster.start(1));
        cluster
    });
    let client = |nodes: &[&Cluster]| {
        let endpoints = nodes.iter().map(|it| it.address(1).to_string());
        let builder = Client::builder().endpoints(endpoints);
        builder.token("0123456789abcdef").build().unwrap()
    };
    let refused = failure(client(&[&one, &other]).put("key", "value"));
    assert_eq!(refused, (ErrorKind::Configuration, false));
    client(&[&one, &one]).put("key", "value").unwrap();
}

#[test]
fn a_node_does_nothing_for_a_request_that_names_another_cluster() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    put(node, "key", "kept");
    let own = cluster.cluster_id(1);
    let delete = |id| {
        let headers = [("Host", "localhost"), ("Aspen-Cluster", id)];
        request(node, "DELETE", "/api/kv/key", &headers)
    };
    let refused = delete("another");
    assert_eq!(
        (refused.status, &*refused.error_code()),
        (421, "other_cluster")
    );
    assert_eq!(refused.header("aspen-cluster"), Some(&*own));
    assert_eq!(get(node, "/livez").header("aspen-behind"), None);
    assert_eq!(delete(&own).status, 200);
}

#[test(slow)]
fn a_client_does_not_fail_over_to_a_stranger() {
    let [mut own, mut stranger] = [(); 2].map(|()| Cluster::all(&["sqlite"]));
    let endpoints = [stranger.address(1), own.address(1)].map(|it| it.to_string());
    stranger.stop(1);
    let builder = Client::builder().endpoints(endpoints).timeout(5 * SECOND);
    let client = builder.build().unwrap();
    client.put("key", "own").unwrap();
    wait_until_ready(stranger.start(1));
    own.stop(1);
    client.put("key", "lost").unwrap_err();
    assert_eq!(value(stranger.address(1), "key"), None);
    wait_until_ready(own.start(1));
    assert_eq!(client.get("key").unwrap().unwrap(), "own");
}

/// A proxy that gives each request without a body to the next node, and first sends `interim`.
fn round_robin(nodes: Vec<SocketAddr>, interim: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay = move |mut client: TcpStream, node| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\r\n");
        let mut server = TcpStream::connect(node)?;
        write!(server, "{head}\r\nConnection: close\r\n\r\n")?;
        client.write_all(interim.as_bytes())?;
        io::copy(&mut server, &mut client)
    };
    std::thread::spawn(move || {
        for (client, node) in listener.incoming().zip(nodes.into_iter().cycle()) {
            std::thread::spawn(move || relay(client?, node));
        }
    });
    address
}

#[test(slow)]
fn a_stale_listing_works_through_a_proxy_whose_nodes_are_far_apart() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let client = client_of(&cluster);
    let fill = |value| {
        for page in 0..3 {
            let keys = (0..1000).map(|n| format!("{page}/{n}"));
            let batch = keys.fold(Batch::new(), |batch, key| batch.put(key, value));
            client.commit(&batch).unwrap();
        }
    };
    fill("old");
    value(cluster.address(1), "key");
    cluster.stop(1);
    fill("new");
    value(cluster.address(2), "key");
    start_cut_off(&mut cluster, 1);
    let proxy = round_robin(vec![cluster.address(1), cluster.address(2)], "");
    for _ in 0..3 {
        let listed = ctl_at(proxy, &["list", "--stale"]);
        assert_eq!(listed.code, 0, "{}", listed.err);
        let counts = ["old", "new"].map(|value| listed.out.matches(value).count());
        assert!([[3000, 0], [0, 3000]].contains(&counts), "{counts:?}");
        let snapshot = client_on(&[proxy]).stale().snapshot("").unwrap();
        let first = snapshot.get("0/0").unwrap();
        assert!(snapshot.values().values().all(|value| value == first));
    }
}

#[test]
fn an_interim_response_is_not_taken_for_the_result() {
    let cluster = Cluster::all(&["sqlite"]);
    let node = cluster.address(1);
    let interim = "HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </>\r\n\r\n";
    let client = client_on(&[round_robin(vec![node], interim)]);
    for key in ["a", "b"] {
        put(node, key, key);
        assert_eq!(client.get(key).unwrap().unwrap(), key);
    }
}

#[test]
fn a_renewal_is_no_change_for_a_mirror() {
    let cluster = Cluster::all(&["sqlite"]);
    let client = client_of(&cluster);
    client.put("key", "same").unwrap();
    let mut mirror = client.mirror("").unwrap();
    mirror.next().unwrap().unwrap();
    let renewed = client.put_with_ttl("key", "same", 600 * SECOND).unwrap();
    eventually("the mirror to reach the renewal", || {
        assert_eq!(mirror.poll(Duration::ZERO).unwrap(), None);
        mirror.current().index() >= renewed
    });
    client.put("key", "other").unwrap();
    assert_eq!(mirror.next().unwrap().unwrap().get("key"), Some("other"));
}

#[test(slow)]
fn a_watch_without_a_change_outlasts_a_restart_but_not_a_disk_that_is_put_back() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let (node, client) = (cluster.address(1), client_of(&cluster));
    let [data, copy] = [cluster.data(1), cluster.dir.join("copy")];
    let mut early = client.watch("quiet").unwrap();
    cluster.kill(1);
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([&data, &copy])
            .status()
            .unwrap()
            .success()
    );
    put(cluster.start(1), "quiet", "lost");
    let mut late = client.watch("quiet").unwrap();
    assert!(early.next().unwrap().is_ok());

    cluster.kill(1);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    cluster.start(1);
    // The index of the watch exists again.
    (0..9).for_each(|_| _ = put(node, "other", ""));
    assert_eq!(failure(late.poll(SECOND)), (ErrorKind::HistoryGone, false));
}
