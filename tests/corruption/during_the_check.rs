//! While the rows are checked because a page has failed, only the reads that need that page wait.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use common::client::{eventually, value, wait_until_ready};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit};
use common::hold::Hold;
use common::node::{get, parse};

use super::{integrity, state_machine};

const CHECK: &str = "check rows state-machine.db";

/// Node 1 has a corrupt page, and will not finish the check of its rows.
fn with_held_check(backends: &[&'static str]) -> (Cluster, Hold) {
    let mut cluster = Cluster::all(backends);
    fill(cluster.address(1));
    assert!(value(cluster.address(1), "z299").is_some());
    cluster.stop(1);
    flip_bit(&state_machine(&cluster, 1));
    let hold = Hold::at(CHECK);
    cluster.environment = hold.environment()[..1].to_vec();
    wait_until_ready(cluster.start(1));
    (cluster, hold)
}

#[test(slow)]
fn a_single_node_serves_its_other_keys() {
    let (cluster, hold) = with_held_check(&["sqlite"]);
    let address = cluster.address(1);
    let mut waiting = Vec::new();
    for _ in 0..12 {
        for path in ["/api/kv/", "/api/kv?prefix="] {
            let mut stream = TcpStream::connect(address).unwrap();
            write!(
                stream,
                "GET {path}{KEY} HTTP/1.0\r\nHost: localhost\r\n\r\n"
            )
            .unwrap();
            waiting.push(stream);
            hold.run_to(CHECK);
            assert_eq!(get(address, &format!("{path}z299")).status, 200);
        }
    }
    hold.release();
    for mut stream in waiting {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_eq!(parse(&response).error_code(), "data_corrupt");
    }
}

#[test(slow)]
fn a_member_forwards_at_once_and_still_repairs_itself() {
    let (cluster, hold) = with_held_check(&["sqlite"; 3]);
    let address = cluster.address(1);
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
    assert!(
        get(address, &format!("/api/kv?prefix={KEY}"))
            .body
            .contains(RIGHT)
    );
    hold.run_to(CHECK);
    hold.release();
    eventually("a repair", || integrity(address)["history"]["repairs"] == 1);
}
