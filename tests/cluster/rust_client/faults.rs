//! The client while nodes fail, and while others write.

use std::error::Error as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aspen_client::{Batch, Client, ErrorKind};
use common::client::{put, value};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::load::OnDrop;
use common::node::reserved_address;

use super::{HOUR, SECOND, client_of, ctl, failure};
use crate::cluster::late_writes::{RECORDS, forgetful, write_others};

#[test(slow)]
fn threads_count_exactly_and_a_watch_sees_each_step_while_leaders_hang_and_die() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let client = client_of(&cluster);
    let mut watch = client.watch("counter").unwrap();
    let increment =
        |old: Option<&str>| (old.unwrap_or("0").parse::<u32>().unwrap() + 1).to_string();
    let mut seen = 0;
    let mut count_during = |fault: &mut dyn FnMut()| {
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    (0..10).for_each(|_| drop(client.update("counter", increment).unwrap()))
                });
            }
            for (step, event) in watch.by_ref().take(30).enumerate() {
                seen += 1;
                assert_eq!(event.unwrap().changes[0].value, Some(seen.to_string()));
                if step == 0 {
                    fault();
                }
            }
        });
    };
    let leader = cluster.leader();
    count_during(&mut || cluster.pause(leader));
    cluster.resume(leader);
    let leader = cluster.leader();
    count_during(&mut || drop(cluster.kill(leader)));
    assert_eq!(client.get("counter").unwrap().unwrap(), "60");
}

#[test(slow)]
fn a_snapshot_of_several_pages_never_holds_half_a_batch() {
    let cluster = Cluster::all(&["sqlite"]);
    let (client, stop) = (client_of(&cluster), AtomicBool::new(false));
    for page in 0..2 {
        let batch = (0..1000).fold(Batch::new(), |batch, n| {
            batch.put(format!("m{page}/{n}"), "")
        });
        client.commit(&batch).unwrap();
    }
    client.put("a", "").unwrap();
    assert_eq!(
        client
            .list("")
            .map(Result::unwrap)
            .filter(|entry| entry.value.is_empty())
            .count(),
        2001
    );
    std::thread::scope(|scope| {
        let _stop = OnDrop(|| stop.store(true, Ordering::Relaxed));
        // One key moves between the first page and the last.
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                for (from, to) in [("a", "z"), ("z", "a")] {
                    client
                        .commit(&Batch::new().delete(from).put(to, ""))
                        .unwrap();
                }
            }
        });
        for snapshot in (0..15).flat_map(|_| client.mirror("").unwrap().take(2)) {
            assert_eq!(snapshot.unwrap().values().len(), 2001);
        }
    });
}

#[test(slow)]
fn after_a_restore_a_watch_reports_the_gap_and_a_mirror_reads_again() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let dir = scratch();
    let node = cluster.address(1);
    // With two endpoints, the client checks the cluster's ID, which a restore changes.
    let endpoints = [node, reserved_address()].map(|address| address.to_string());
    let client = Client::builder()
        .endpoints(endpoints)
        .timeout(10 * SECOND)
        .build()
        .unwrap();
    let [backup, data] =
        [dir.join("backup.db"), cluster.data(1)].map(|path| path.display().to_string());
    client.put("kept", "1").unwrap();
    assert_eq!(ctl(node, &["backup", &backup]), Some(0));
    client.put("lost", "2").unwrap();
    let (mut watch, mut mirror) = (client.watch("").unwrap(), client.mirror("").unwrap());
    assert_eq!(mirror.next().unwrap().unwrap().get("lost"), Some("2"));

    cluster.kill(1);
    assert_eq!(
        failure(mirror.next().unwrap()),
        (ErrorKind::Unavailable, false)
    );
    std::fs::remove_dir_all(&data).unwrap();
    let restore = [
        "restore",
        "--from",
        &backup,
        "--node-id=1",
        "--data-dir",
        &data,
    ];
    assert_eq!(ctl(node, &restore), Some(0));
    common::client::wait_until_ready(cluster.start(1));
    assert_eq!(
        failure(watch.next().unwrap()),
        (ErrorKind::HistoryGone, false)
    );
    let restored = mirror.next().unwrap().unwrap();
    assert_eq!(Vec::from_iter(restored.values().keys()), ["kept"]);
}

#[test(slow)]
fn a_mirror_reports_an_outage_before_its_time_limit() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let builder = Client::builder().endpoints([cluster.address(1).to_string()]);
    let client = builder.timeout(HOUR).build().unwrap();
    let mut mirror = client.mirror("").unwrap();
    mirror.next().unwrap().unwrap();
    cluster.kill(1);
    assert_eq!(
        failure(mirror.next().unwrap()),
        (ErrorKind::Unavailable, false)
    );
    cluster.start(1);
    client.put("k", "v").unwrap();
    assert_eq!(mirror.next().unwrap().unwrap().get("k"), Some("v"));
}

#[test(slow)]
fn the_source_of_an_error_is_the_original_io_error() {
    let builder = Client::builder().endpoints([reserved_address().to_string()]);
    let no_file = builder
        .clone()
        .token_file("no-such-file")
        .build()
        .unwrap_err();
    let no_node = builder
        .timeout(2 * SECOND)
        .build()
        .unwrap()
        .get("k")
        .unwrap_err();
    for (error, kind) in [
        (no_file, io::ErrorKind::NotFound),
        (no_node, io::ErrorKind::ConnectionRefused),
    ] {
        let source: &io::Error = error.source().unwrap().downcast_ref().unwrap();
        // On a busy machine, the last attempt may have no time left.
        assert!(
            [kind, io::ErrorKind::TimedOut].contains(&source.kind()),
            "{source:?}"
        );
    }
}

#[test(slow)]
fn a_call_ends_at_its_time_limit_and_only_a_sent_write_may_have_happened() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for (address, is_sent) in [
        (reserved_address(), false),
        (silent.local_addr().unwrap(), true),
    ] {
        let builder = Client::builder().endpoints([address.to_string()]);
        let client = builder.timeout(2 * SECOND).build().unwrap();
        assert_eq!(
            failure(client.put("k", "v")),
            (ErrorKind::Unavailable, is_sent)
        );
        assert_eq!(failure(client.get("k")), (ErrorKind::Unavailable, false));
    }
}

#[test(slow)]
fn after_a_lost_response_only_a_conflict_proves_that_nothing_was_written() {
    for (status, expected) in [
        (401, (ErrorKind::Denied, true)),
        (409, (ErrorKind::Conflict, false)),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new([listener.local_addr().unwrap().to_string()]).unwrap();
        let writer = std::thread::spawn(move || client.put("k", "v"));
        let accept = || {
            loop {
                let (mut socket, _) = listener.accept().unwrap();
                let lines = BufReader::new(&socket).lines().map(Result::unwrap);
                let mut head = lines.take_while(|line| !line.is_empty());
                if let Some(key) = head.find(|line| line.starts_with("idempotency-key")) {
                    return (key, socket);
                }
                // The client asks for an index first.
                write!(socket, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").unwrap();
            }
        };
        let (first_key, _) = accept();
        let (second_key, mut socket) = accept();
        write!(socket, "HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n").unwrap();
        assert_eq!(first_key, second_key);
        assert_eq!(failure(writer.join().unwrap()), expected);
    }
}

/// A relay to `node` that loses the response to the first write, after so many other writes.
fn losing_relay(node: SocketAddr, other_writes: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let has_lost = Arc::new(AtomicBool::new(false));
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(node)?;
        let mut from = client.try_clone()?;
        let mut to = server.try_clone()?;
        std::thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 4096];
        while let length @ 1.. = server.read(&mut buffer)? {
            let is_of_write = String::from_utf8_lossy(&buffer[..length]).contains("\"index\":");
            if is_of_write && !has_lost.swap(true, Ordering::Relaxed) {
                write_others(node, other_writes);
                break;
            }
            client.write_all(&buffer[..length])?;
        }
        client.shutdown(std::net::Shutdown::Both)
    };
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let relay = relay.clone();
            std::thread::spawn(move || relay(client?));
        }
    });
    address
}

#[test(slow)]
fn a_retry_succeeds_unless_the_cluster_may_have_forgotten_the_first_attempt() {
    let cluster = forgetful(&["sqlite"]);
    let node = cluster.address(1);
    let increment =
        |old: Option<&str>| (old.unwrap_or("0").parse::<u32>().unwrap() + 1).to_string();
    let client = |others| Client::new([losing_relay(node, others).to_string()]).unwrap();
    let error = client(RECORDS).update("n", increment).unwrap_err();
    assert_eq!(error.code(), Some("unconfirmed"));
    assert_eq!(failure::<()>(Err(error)), (ErrorKind::Unavailable, true));
    assert_eq!(client(2).update("n", increment).unwrap(), "2");

    for (others, code) in [(RECORDS, 75), (2, 0)] {
        let relay = losing_relay(node, others);
        assert_eq!(ctl(relay, &["put", "k", "v"]), Some(code));
    }
    assert_eq!(value(node, "n").unwrap(), "2");
}

#[test(slow)]
fn mirrors_and_watches_notice_that_a_disk_was_put_back() {
    let mut cluster = Cluster::all(&["sqlite"]);
    let dir = scratch();
    let client = client_of(&cluster);
    let data = cluster.data(1);
    let copy = dir.join("copy");
    let copy_dir = |from, to| {
        let copied = Command::new("cp").arg("-aT").args([from, to]).status();
        assert!(copied.unwrap().success());
    };
    cluster.stop(1);
    copy_dir(&data, &copy);
    let node = cluster.start(1);
    let mut late_watch = client.watch("").unwrap();
    put(node, "lost", "1");
    late_watch.next().unwrap().unwrap();
    let mut mirror = client.mirror("").unwrap();
    let mut watch = client.watch("").unwrap();
    assert_eq!(mirror.next().unwrap().unwrap().get("lost"), Some("1"));

    cluster.stop(1);
    std::fs::remove_dir_all(&data).unwrap();
    copy_dir(&copy, &data);
    cluster.start(1);
    // The watch finds that its index is gone, and stays failed when that index exists again.
    for _ in 0..2 {
        assert_eq!(failure(watch.poll(SECOND)), (ErrorKind::HistoryGone, false));
        put(node, "new", "1");
    }
    let gone = failure(late_watch.poll(SECOND));
    assert_eq!(gone, (ErrorKind::HistoryGone, false));
    let keys = mirror.next().unwrap().unwrap();
    assert_eq!(Vec::from_iter(keys.values().keys()), ["new"]);
}
