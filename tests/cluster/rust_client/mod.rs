//! The crate `aspen-client`, through its public interface.

mod endpoints;
mod faults;
mod host;
mod lock_fairness;
mod lock_queues;
mod locks;
mod stale;

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use aspen_client::{Batch, Client, Error, ErrorKind};
use common::authority::Authority;
use common::client::eventually;
use common::cluster::Cluster;
use common::fixture::scratch;
use common::paths::{ctl_program, repository};
use common::previous_release::previous_release;
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

/// A TTL that no test outlasts.
const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);

/// The leader comes first, so that its failure makes the client fail over.
fn client_of(cluster: &Cluster) -> Client {
    let leader = cluster.leader();
    let ids = [leader].into_iter().chain(cluster.others(leader));
    Client::new(ids.map(|id| cluster.address(id).to_string())).unwrap()
}

/// The kind of the error, and whether the write may have happened.
#[track_caller]
fn failure<T: std::fmt::Debug>(result: Result<T, Error>) -> (ErrorKind, bool) {
    let error = result.unwrap_err();
    (error.kind(), error.may_have_happened())
}

fn ctl(node: SocketAddr, arguments: &[&str]) -> Option<i32> {
    let mut command = Command::new(ctl_program());
    command.env("ASPENCTL_ENDPOINTS", node.to_string());
    command.args(arguments).output().unwrap().status.code()
}

fn check_every_call(client: &Client) {
    for key in ["a b?c=%41&d#+", "/../ä//", "."] {
        let mut watch = client.watch_key(key).unwrap();
        assert_eq!(client.get(key).unwrap(), None);
        let index = client.put(key, "line\n").unwrap();
        assert_eq!(client.get(key).unwrap().unwrap(), "line\n");
        assert_eq!(watch.next().unwrap().unwrap().index, index);
        assert_eq!(client.count(key).unwrap(), 1);
        assert!(client.delete(key).unwrap() && !client.delete(key).unwrap());
    }
    let mut mirror = client.mirror("k/").unwrap();
    assert!(mirror.next().unwrap().unwrap().values().is_empty());
    assert_eq!(mirror.poll(Duration::ZERO).unwrap(), None);

    let batch = Batch::new().put("k/a", "1").expect_absent("k/a");
    let batch = batch.put_with_ttl("k/b", "2", HOUR - SECOND / 2);
    let index = client.commit(&batch).unwrap();
    assert_eq!(
        client.commit(&batch).unwrap_err().conflicting_key(),
        Some("k/a")
    );
    assert_eq!(mirror.next().unwrap().unwrap().values().len(), 2);

    let repeated = client.update("k/b", |old| old.unwrap().repeat(2));
    assert_eq!(repeated.unwrap(), "22");
    let ttls = Vec::from_iter(client.list("k/").map(|entry| entry.unwrap().ttl));
    assert_eq!(ttls, [None, Some(HOUR)]);

    let mut watch = client.watch("k/").unwrap().after(index - 1);
    assert_eq!(watch.next().unwrap().unwrap().changes.len(), 2);
    let mut resumed = client.watch("k/").unwrap().after(watch.index());
    assert_eq!(
        resumed.next().unwrap().unwrap(),
        watch.next().unwrap().unwrap()
    );
    assert_eq!(
        failure(watch.after(index + 1000).poll(HOUR)),
        (ErrorKind::HistoryGone, false)
    );

    let lock = client.lock("lock", HOUR).unwrap();
    assert!(client.try_lock("lock", HOUR).unwrap().is_none());
    lock.commit(&Batch::new().delete("k/a")).unwrap();
    lock.release().unwrap();
    assert_eq!(client.snapshot("").unwrap().values().len(), 1);
}

#[test]
fn every_call_works_with_this_release() {
    check_every_call(&client_of(&Cluster::all(&["sqlite"])));
}

#[test(slow)]
fn every_call_works_with_the_previous_release() {
    let Some(program) = previous_release() else {
        return;
    };
    let mut cluster = Cluster::new(&["redb"]);
    cluster.program = program;
    check_every_call(&client_of(&cluster.started()));
}

#[test(slow)]
fn invalid_input_is_refused_and_not_mistaken_for_an_outage() {
    let cluster = Cluster::all(&["sqlite"]);
    let (client, long) = (client_of(&cluster), "k".repeat(100_000));
    for result in [
        client.get("").map(drop),
        client.get(&long).map(drop),
        client.watch_key("").map(drop),
        client.put("", "v").map(drop),
        client.put(&long, "v").map(drop),
        client.put("k", &"v".repeat(17 << 20)).map(drop),
        client.put_with_ttl("k", "v", Duration::MAX).map(drop),
        client.lock("k", Duration::ZERO).map(drop),
        client.lock("k", Duration::MAX).map(drop),
        client
            .commit(&Batch::new().put("k", "v").delete("k"))
            .map(drop),
    ] {
        assert_eq!(failure(result), (ErrorKind::InvalidInput, false));
    }
    assert_eq!(client.count("").unwrap(), 0);
}

#[test(slow)]
fn a_client_verifies_certificates_and_outlasts_the_rotation_of_its_token() {
    let (ca, other_ca, dir) = (Authority::new(), Authority::new(), scratch());
    let mut cluster = Cluster::new(&["sqlite"]);
    let host = cluster.peer_address(1).replace(":7000", "");
    let names = vec![host.clone(), "127.0.0.1".to_owned()];
    let [certificate, key] = ca.sign_for(&host, names, &[ServerAuth], 2100);
    let settings = |token: &str| {
        std::fs::write(dir.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
        format!(
            "tls_certificate = {certificate:?}\ntls_key = {key:?}\n\
             clients.app = {{ write = ['app/'], token = {token:?} }}\n"
        )
    };
    cluster.settings[1] = settings("old-0123456789abcdef");
    let endpoint = cluster.start(1).to_string();
    let builder = || {
        Client::builder()
            .endpoints([&endpoint])
            .ca_file(ca.ca_file())
    };
    let client = builder().token_file(dir.join("token")).build().unwrap();
    let fixed = builder().token("old-0123456789abcdef").build().unwrap();
    let distrusting = builder().ca_file(other_ca.ca_file()).build().unwrap();
    fixed.put("app/k", "1").unwrap();
    assert_eq!(failure(client.put("k", "1")), (ErrorKind::Denied, false));
    assert_eq!(
        failure(distrusting.put("app/k", "1")),
        (ErrorKind::Configuration, false)
    );

    cluster.settings[1] = settings("new-0123456789abcdef");
    cluster.configure(1, &cluster.members());
    cluster.reload(1);
    eventually("a revoked token", || fixed.get("app/k").is_err());
    client.put("app/k", "2").unwrap();

    let output = Command::new(ctl_program())
        .args(["get", "app/k"])
        .env("ASPENCTL_ENDPOINTS", &endpoint)
        .env("ASPENCTL_CACERT", ca.ca_file())
        .env("ASPENCTL_TOKEN_FILE", dir.join("token"))
        .output();
    assert_eq!(output.unwrap().stdout, b"2\n");
}

#[test]
fn the_readme_shows_the_examples_as_they_are_compiled() {
    let readme = include_str!("../../../clients/rust/README.md");
    for file in std::fs::read_dir(repository().join("clients/rust/examples")).unwrap() {
        let example = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let (header, code) = example.split_once("\n\n").unwrap();
        assert!(readme.contains(code), "{header}");
    }
}
