//! Secrets, tokens, credentials and certificate authorities are rotated on a running cluster,
//! manually: by reloads, as `docs/operate/security.md` describes, and by rolling restarts. No request
//! fails, and the old value stops working.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use common::client::{eventually, put, send_request, until, value, wait_until_ready};
use common::cluster::Cluster;
use common::fixture::{Scratch, scratch};
use common::node::request;
use common::retrying::{Retrying, clients, while_counting};
use common::{has, listing};

const OLD: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
const NEW: &str = "f0e7d24938a1b2c3d4e5f60718b6c5a1";
const OLD_TOKEN: &str = "the-token-of-before";
const NEW_TOKEN: &str = "the-token-from-now-on";

fn start_cluster(cluster_settings: &str) -> Cluster {
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    cluster.settings[0] = cluster_settings.to_owned();
    let cluster = cluster.started();
    cluster.leader();
    cluster
}

/// One step of a rotation: gives each node in turn its new lines of `[cluster]`.
fn rotation_step(cluster: &mut Cluster, cluster_settings: impl Fn(u64) -> String) {
    reload(cluster, 0, cluster_settings);
    // Wait until the connections with outdated credentials are closed.
    std::thread::sleep(Duration::from_secs(3));
}

/// Reloads each node in turn with new `lines` in `[cluster]` (section 0) or `[http]` (section 1).
fn reload(cluster: &mut Cluster, section: usize, lines: impl Fn(u64) -> String) {
    for id in 1..=3 {
        let before = cluster.logged(id, "Reloaded: ");
        cluster.settings[section] = lines(id);
        cluster.configure(id, &cluster.members());
        cluster.reload(id);
        eventually("a node that has reloaded", || {
            cluster.logged(id, "Reloaded: ") > before
        });
        assert_eq!(cluster.logged(id, "a restart is needed"), 0);
    }
}

/// Asserts that no write is lost, and that no client had to retry.
fn assert_no_request_failed(cluster: &Cluster, clients: &[Retrying]) {
    for client in clients {
        assert!(client.count() > 0);
        assert_eq!(client.retried, 0, "a request failed");
    }
    for id in 1..=3 {
        let address = cluster.address(id);
        wait_until_ready(address);
        put(address, "after", "value");
        for client in clients {
            client.check(address);
        }
    }
}

#[test]
fn a_secret_is_rotated_and_the_old_one_is_refused_afterwards() {
    let mut cluster = start_cluster(&format!("secret = \"{OLD}\"\n"));
    let mut clients = clients(3, &[1, 2, 3].map(|id| cluster.address(id)));
    while_counting(&mut clients, || {
        for [own, second] in [[OLD, NEW], [NEW, OLD]] {
            rotation_step(&mut cluster, |_| {
                format!("secret = \"{own}\"\nsecond_secret = \"{second}\"\n")
            });
        }
        rotation_step(&mut cluster, |_| format!("secret = \"{NEW}\"\n"));
    });
    assert_no_request_failed(&cluster, &clients);
    cluster.stop(3);
    cluster.settings[0] = format!("secret = \"{OLD}\"\n");
    let address = cluster.start(3);
    eventually("word of the old secret", || {
        cluster.logged(3, "it does not know this node's cluster.secret") > 0
    });
    assert_eq!(send_request(address, "GET", "/readyz", None).status, 503);
}

/// The HTTP status that a node returns for each of `tokens`.
fn status_with(cluster: &Cluster, id: u64, target: &str, tokens: [&str; 2]) -> [u16; 2] {
    tokens.map(|token| {
        let bearer = format!("Bearer {token}");
        let headers = [("Host", "localhost"), ("Authorization", &*bearer)];
        request(cluster.address(id), "GET", target, &headers).status
    })
}

#[test]
fn tokens_are_rotated_by_reloads() {
    let [old, new] = [OLD_TOKEN, NEW_TOKEN];
    let [old_admin, new_admin] = ["the-admins-token-of-before", "the-admins-token-from-now-on"];
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    cluster.settings[1] = format!("token = \"{old}\"\nadmin_token = \"{old_admin}\"\n");
    let mut cluster = cluster.started();
    for id in 1..=3 {
        wait_until_ready(cluster.address(id));
    }
    let mut clients = clients(3, &[1, 2, 3].map(|id| cluster.address(id)));
    let both = format!(
        "{}second_token = \"{new}\"\nsecond_admin_token = \"{new_admin}\"\n",
        cluster.settings[1]
    );
    let only_new = format!("token = \"{new}\"\nadmin_token = \"{new_admin}\"\n");
    let admin = "/admin/digest";
    for (token, lines, expected) in [(old, both, [200, 200]), (new, only_new, [401, 200])] {
        for client in &mut clients {
            client.token = Some(token);
        }
        while_counting(&mut clients, || {
            reload(&mut cluster, 1, |_| lines.clone());
            for id in 1..=3 {
                let statuses = status_with(&cluster, id, "/status", [old, new]);
                assert_eq!(statuses, expected);
                let statuses = status_with(&cluster, id, admin, [old_admin, new_admin]);
                assert_eq!(statuses, expected);
            }
        });
    }
    for client in &clients {
        assert_eq!(client.retried, 0, "a request failed");
        client.check(cluster.address(1));
    }
}

/// A service reads its credentials at startup. Clients that retry on another node see no failure.
#[test(slow)]
fn credentials_are_rotated_by_rolling_restarts() {
    let store = scratch();
    let store_credentials = |credentials: &[(&str, &str)]| {
        for name in listing(&store) {
            std::fs::remove_file(store.join(name)).unwrap();
        }
        for (name, credential) in credentials {
            std::fs::write(store.join(name), credential).unwrap();
        }
    };
    store_credentials(&[("cluster.secret", OLD), ("http.token", OLD_TOKEN)]);
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    let directory = store.to_str().unwrap().to_owned();
    let directory = ("CREDENTIALS_DIRECTORY", directory);
    cluster.environment.push(directory);
    let mut cluster = cluster.started();
    for id in 1..=3 {
        wait_until_ready(cluster.address(id));
    }
    let mut clients = clients(3, &[1, 2, 3].map(|id| cluster.address(id)));
    for (token, credentials) in [
        (
            OLD_TOKEN,
            &[
                ("cluster.secret", OLD),
                ("cluster.second_secret", NEW),
                ("http.token", OLD_TOKEN),
                ("http.second_token", NEW_TOKEN),
            ][..],
        ),
        (
            NEW_TOKEN,
            &[
                ("cluster.secret", NEW),
                ("cluster.second_secret", OLD),
                ("http.token", OLD_TOKEN),
                ("http.second_token", NEW_TOKEN),
            ],
        ),
        (
            NEW_TOKEN,
            &[("cluster.secret", NEW), ("http.token", NEW_TOKEN)],
        ),
    ] {
        for client in &mut clients {
            client.token = Some(token);
        }
        store_credentials(credentials);
        while_counting(&mut clients, || {
            for id in 1..=3 {
                cluster.stop(id);
                cluster.start(id);
                for id in 1..=3 {
                    wait_until_ready(cluster.address(id));
                }
            }
        });
    }
    for id in 1..=3 {
        let statuses = status_with(&cluster, id, "/status", [OLD_TOKEN, NEW_TOKEN]);
        assert_eq!(statuses, [401, 200]);
        for client in &clients {
            assert!(client.count() > 0);
            client.check(cluster.address(id));
        }
    }
}

/// The shell block of docs/operate/security.md that contains `what`.
fn commands(what: &str) -> &'static str {
    common::manual::block(include_str!("../../../docs/operate/security.md"), what)
}

fn run(dir: &Path, script: &str) {
    let mut shell = Command::new("sh");
    let ran = shell.args(["-ec", script]).current_dir(dir).output();
    let ran = ran.unwrap();
    assert!(ran.status.success(), "{script}: {ran:?}");
}

/// An authority and certificates for three nodes, by the documented commands.
fn authority() -> Scratch {
    let dir = scratch();
    run(&dir, commands("-keyout ca.key"));
    dir
}

fn tls_settings(dir: &Path, id: u64, ca: &Path, more: &str) -> String {
    let dir = dir.display();
    let ca = ca.display();
    format!(
        "tls_certificate = \"{dir}/node-{id}.crt\"\ntls_key = \"{dir}/node-{id}.key\"\ntls_ca = \"{ca}\"\n{more}"
    )
}

#[test(slow)]
fn an_authority_is_rotated_and_a_certificate_can_be_revoked() {
    if !has(&["openssl"]) {
        return;
    }
    let (old, new) = (authority(), authority());
    let [only_old, both, only_new] = [old.join("ca.crt"), old.join("both"), new.join("ca.crt")];
    run(&old, &format!("cat ca.crt {} >both", only_new.display()));
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]);
    for id in 1..=3 {
        cluster.settings[0] = tls_settings(&old, id, &only_old, "");
        cluster.start(id);
    }
    cluster.leader();
    let mut clients = clients(3, &[1, 2, 3].map(|id| cluster.address(id)));
    while_counting(&mut clients, || {
        rotation_step(&mut cluster, |id| tls_settings(&old, id, &both, ""));
        rotation_step(&mut cluster, |id| tls_settings(&new, id, &both, ""));
        rotation_step(&mut cluster, |id| tls_settings(&new, id, &only_new, ""));
    });
    assert_no_request_failed(&cluster, &clients);

    // Revoke node 3's certificate: its connections are closed, and new ones are refused.
    run(&new, commands("-gencrl"));
    let list = format!("tls_crl = \"{}\"\n", new.join("ca.crl").display());
    rotation_step(&mut cluster, |id| tls_settings(&new, id, &only_new, &list));
    let revoked = cluster.address(3);
    until(
        || send_request(revoked, "GET", "/readyz", None),
        |response| response.status == 503,
    );
    put(cluster.address(1), "without-it", "value");
    assert_eq!(
        value(cluster.address(2), "without-it").as_deref(),
        Some("value")
    );
    let stale = "/api/kv/without-it?consistency=stale";
    assert_eq!(send_request(revoked, "GET", stale, None).status, 404);
}
