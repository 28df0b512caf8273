//! Proxies in front of a cluster, with the configurations in `packaging/examples`.
//!
//! With their defaults, the proxies sent the upstream's or the site's name as `Host`, which a node
//! on loopback refuses. Clients saw every restart of a node as 502. The proxies also retried writes
//! that a killed node had applied, so a client got a conflict with its own value.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rcgen::ExtendedKeyUsagePurpose::ServerAuth;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;

use common::authority::Authority;
use common::client::{Client, eventually, put, request_with_retry, send_request, until};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::{Scratch, scratch};
use common::load::OnDrop;
use common::node::{request, reserved_address};
use common::paths::ctl_program;
use common::retrying::{clients, while_counting};
use common::tls::secured;
use common::{find, has};

/// How often a client tries a request. Most proxies retry on another node by themselves. Caddy
/// cannot if the request has a body, and on a slow machine the request may hit each node as it
/// stops.
const TRIES: usize = 5;

pub(super) const TOKEN: &str = "the-token-of-clients";

/// A proxy; it ends with the test.
pub(super) struct Proxy {
    child: Child,
    pub(super) address: SocketAddr,
    _dir: Scratch,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Proxy {
    /// Starts the program of `example` with `config` in front of three nodes, and waits until it
    /// listens.
    fn start(example: &Example, config: &str, cluster: &Cluster) -> Self {
        let address = reserved_address();
        let mut config = replaced(config, ":8000", &format!(":{}", address.port()));
        for id in 1..=3 {
            let node = cluster.address(id).to_string();
            config = replaced(&config, &format!("10.0.0.{id}:8080"), &node);
        }
        let dir = scratch();
        std::fs::write(dir.join("proxy.conf"), config).unwrap();
        let mut command = Command::new(find(example.program).unwrap());
        (example.set_up)(&mut command, &dir);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let mut proxy = Self {
            child: child.unwrap(),
            address,
            _dir: dir,
        };
        let since = Instant::now();
        while TcpStream::connect(address).is_err() {
            let ended = proxy.child.try_wait().unwrap();
            assert!(ended.is_none(), "{command:?} ended");
            assert!(since.elapsed() < Duration::from_secs(60), "{command:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
        proxy
    }

    /// The example as it is shipped, for nodes with certificates of `ca`.
    pub(super) fn trusting(example: &Example, ca: &Authority, cluster: &Cluster) -> Self {
        let file = ca.ca_file().display().to_string();
        let config = example.config.replace("/etc/aspen-api/ca.crt", &file);
        Self::start(example, &config, cluster)
    }

    /// The example with the change for nodes without TLS, once it serves. `None` without its program.
    pub(super) fn without_tls(example: &Example, cluster: &Cluster) -> Option<Self> {
        if !has(&[example.program]) {
            return None;
        }
        let proxy = Self::start(example, &(example.without_tls)(example.config), cluster);
        proxy.wait_until_ready();
        Some(proxy)
    }

    fn wait_until_ready(&self) {
        // The client may use any host name for the proxy.
        let host = [("Host", "aspen.example.org")];
        let through = || request(self.address, "GET", "/readyz", &host);
        until(through, |response| response.status == 200);
    }
}

#[track_caller]
fn replaced(config: &str, from: &str, to: &str) -> String {
    assert!(config.contains(from), "{from}");
    config.replace(from, to)
}

/// A configuration in `packaging/examples`.
pub(super) struct Example {
    program: &'static str,
    config: &'static str,
    /// Makes the change that its comment describes for a cluster without TLS.
    without_tls: fn(&str) -> String,
    /// Sets up the command for `proxy.conf` in a directory.
    set_up: fn(&mut Command, &Path),
}

pub(super) const NGINX: Example = Example {
    program: "nginx",
    config: include_str!("../../../packaging/examples/nginx.conf"),
    without_tls: |config| without_lines(config, "proxy_ssl_").replace("https://", "http://"),
    set_up: |command, dir| {
        let path = dir.display();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary.map(|name| format!("{name}_temp_path {path}/{name};"));
        let whole = format!(
            "daemon off; master_process off; pid {path}/pid; error_log {path}/log; events {{}}\n\
             http {{ access_log off; {} include {path}/proxy.conf; }}",
            temporary.concat()
        );
        std::fs::write(dir.join("nginx.conf"), whole).unwrap();
        command.arg("-c").arg(dir.join("nginx.conf"));
    },
};

pub(super) const HAPROXY: Example = Example {
    program: "haproxy",
    config: include_str!("../../../packaging/examples/haproxy.cfg"),
    without_tls: |config| without_lines(config, "default-server ssl"),
    set_up: |command, dir| {
        command.arg("-db").arg("-f").arg(dir.join("proxy.conf"));
    },
};

pub(super) const CADDY: Example = Example {
    program: "caddy",
    config: include_str!("../../../packaging/examples/Caddyfile"),
    without_tls: |config| without_lines(config, "tls_trusted_ca_certs"),
    set_up: |command, dir| {
        let site = std::fs::read_to_string(dir.join("proxy.conf")).unwrap();
        let whole = format!("{{\n admin off\n}}\n{site}");
        std::fs::write(dir.join("Caddyfile"), whole).unwrap();
        command.args(["run", "--adapter", "caddyfile", "--config"]);
        command.arg(dir.join("Caddyfile")).env("HOME", dir);
    },
};

fn without_lines(config: &str, beginning: &str) -> String {
    let lines = config.split_inclusive('\n');
    lines
        .filter(|line| !line.trim_start().starts_with(beginning))
        .collect()
}

/// A test of a cluster and the proxy in front of it.
type Check = fn(&mut Cluster, SocketAddr);

/// Runs `check` with three nodes without TLS behind a proxy.
fn behind_proxy(example: &Example, check: Check) {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    if let Some(proxy) = Proxy::without_tls(example, &cluster) {
        check(&mut cluster, proxy.address);
    }
}

/// Starts a node with a token, and with a certificate for the names that `aspenctl join` puts in.
pub(super) fn start_with_tls(cluster: &mut Cluster, ca: &Authority, id: u64) {
    let host = cluster.peer_address(id).replace(":7000", "");
    let names = ["localhost", "127.0.0.1", "::1", &host].map(str::to_owned);
    let [certificate, key] = ca.sign_for(&host, names.into(), &[ServerAuth], 2100);
    cluster.settings[1] = format!(
        "tls_certificate = '{}'\ntls_key = '{}'\ntoken = '{TOKEN}'\n",
        certificate.display(),
        key.display()
    );
    cluster.start(id);
}

pub(super) fn wait_until_ready_with_tls(node: SocketAddr, ca: &Authority) {
    let root = CertificateDer::from_pem_file(ca.ca_file()).unwrap();
    eventually("a ready node", || {
        let mut stream = secured(node, &root);
        write!(stream, "GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut status = *b"HTTP/1.1 000";
        stream.read_exact(&mut status).unwrap();
        status.ends_with(b"200")
    });
}

fn check_with_tls_and_tokens(example: &Example) {
    if !has(&[example.program]) {
        return;
    }
    let ca = Authority::new();
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    (1..=3).for_each(|id| start_with_tls(&mut cluster, &ca, id));
    (1..=3).for_each(|id| wait_until_ready_with_tls(cluster.address(id), &ca));
    let trusting = |ca: &Authority| Proxy::trusting(example, ca, &cluster);

    let other_ca = Authority::new();
    let refused = Client::new(trusting(&other_ca).address).request("GET", "/livez", None);
    // HAProxy closes the request instead, if a health check fails meanwhile.
    if let Ok(refused) = refused {
        assert!([502, 503].contains(&refused.status), "{refused:?}");
    }

    let proxy = trusting(&ca);
    proxy.wait_until_ready();
    assert_eq!(
        send_request(proxy.address, "GET", "/api/kv/k", None).status,
        401
    );
    let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
    assert_eq!(Events::open(proxy.address, "", &authorization).status, 200);
    let mut clients = clients(4, &[proxy.address; TRIES]);
    for client in &mut clients {
        client.tries = TRIES;
        client.token = Some(TOKEN);
    }
    while_counting(&mut clients, || {
        for id in 1..=3 {
            cluster.stop(id);
            start_with_tls(&mut cluster, &ca, id);
            wait_until_ready_with_tls(cluster.address(id), &ca);
        }
    });
    assert!(clients.iter().all(|client| client.count() > 0));
}

/// Starts a node that has ended, and waits until it serves.
pub(super) fn start_again(cluster: &mut Cluster, id: u64) {
    let node = cluster.start(id);
    let ready = || request(node, "GET", "/readyz", &[("Host", "localhost")]);
    until(ready, |response| response.status == 200);
}

fn no_client_notices_a_rolling_restart(cluster: &mut Cluster, proxy: SocketAddr) {
    let mut clients = clients(4, &[proxy; TRIES]);
    for client in &mut clients {
        client.tries = TRIES;
    }
    while_counting(&mut clients, || {
        for id in 1..=3 {
            cluster.stop(id);
            start_again(cluster, id);
        }
    });
    let leader = cluster.address(cluster.leader());
    for client in &clients {
        assert!(client.count() > 0);
        client.check(leader);
    }
}

fn no_write_conflicts_with_itself(cluster: &mut Cluster, proxy: SocketAddr) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in 0..16 {
            let stop = &stop;
            scope.spawn(move || set_and_remove(proxy, client, stop));
        }
        // Stops the clients even if a node fails to start.
        let _end = OnDrop(|| stop.store(true, Ordering::Relaxed));
        for id in 1..=3 {
            cluster.kill(id);
            start_again(cluster, id);
        }
    });
}

/// Sets keys of its own if they are absent, and removes them. Sends no `Idempotency-Key`.
fn set_and_remove(proxy: SocketAddr, client: usize, stop: &AtomicBool) {
    let mut connection = Client::new(proxy);
    let body = json!({ "value": "mine", "expect": null });
    for n in 0.. {
        let key = format!("/api/kv/{client}/{n}");
        let set = ["PUT", "POST"][n % 2];
        for (method, body) in [(set, Some(&body)), ("DELETE", None)] {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            match connection.request(method, &key, body) {
                Ok(response) if response.status == 200 => {}
                Ok(response) if response.status < 500 => {
                    panic!("{method} {key} was answered {response:?}")
                }
                // The outcome is unknown: pause, then continue with the next key.
                _ => {
                    std::thread::sleep(Duration::from_millis(20));
                    break;
                }
            }
        }
    }
}

fn a_watch_gets_each_change_as_it_happens(cluster: &mut Cluster, proxy: SocketAddr) {
    let after = put(cluster.address(1), "k", "first");
    (1..=3).for_each(|id| drop(common::client::value(cluster.address(id), "k")));
    let mut events = Events::open(proxy, &format!("after={}", after - 1), "");
    assert_eq!(events.next().unwrap()["changes"][0]["value"], "first");
    let poll = std::thread::spawn(move || {
        request_with_retry(
            proxy,
            "GET",
            &format!("/api/watch?after={after}&wait=300"),
            None,
        )
    });
    put(cluster.address(1), "k", "second");
    for response in [events.next().unwrap(), poll.join().unwrap().json()] {
        assert_eq!(response["changes"][0]["value"], "second");
    }
}

#[test(slow)]
fn behind_each_proxy_a_watch_gets_each_change_as_it_happens() {
    for behind in [behind_nginx, behind_haproxy, behind_caddy] {
        behind(a_watch_gets_each_change_as_it_happens);
    }
}

fn watches_go_on_while_a_follower_hangs(cluster: &mut Cluster, proxy: SocketAddr) {
    let leader = cluster.address(cluster.leader());
    put(leader, "k", "0");
    let mut watches = [(); 6].map(|()| {
        let mut command = Command::new(ctl_program());
        command.args(["watch", "--initial", &format!("--endpoint={proxy}")]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        (BufReader::new(child.stdout.take().unwrap()).lines(), child)
    });
    let mut all_print = |value: &str| {
        for (lines, _) in &mut watches {
            let mut lines = lines.map(Result::unwrap);
            assert!(lines.any(|line| line.ends_with(value)), "a watch has ended");
        }
    };
    all_print("0");
    cluster.pause(cluster.followers()[0]);
    for value in ["1", "2"] {
        put(leader, "k", value);
        all_print(value);
    }
    for (_, mut child) in watches {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

#[test(slow)]
fn behind_each_proxy_watches_go_on_while_a_follower_hangs() {
    for behind in [behind_nginx, behind_haproxy, behind_caddy] {
        behind(watches_go_on_while_a_follower_hangs);
    }
}

pub(super) fn behind_nginx(check: Check) {
    behind_proxy(&NGINX, check);
}

fn behind_haproxy(check: Check) {
    behind_proxy(&HAPROXY, check);
}

fn behind_caddy(check: Check) {
    behind_proxy(&CADDY, check);
}

#[test(slow)]
fn nginx_serves_a_default_cluster_and_verifies_its_certificates() {
    check_with_tls_and_tokens(&NGINX);
}

#[test(slow)]
fn haproxy_serves_a_default_cluster_and_verifies_its_certificates() {
    check_with_tls_and_tokens(&HAPROXY);
}

#[test(slow)]
fn caddy_serves_a_default_cluster_and_verifies_its_certificates() {
    check_with_tls_and_tokens(&CADDY);
}

#[test(slow)]
fn behind_nginx_no_client_notices_a_rolling_restart() {
    behind_nginx(no_client_notices_a_rolling_restart);
}

#[test(slow)]
fn behind_nginx_no_write_conflicts_with_itself() {
    behind_nginx(no_write_conflicts_with_itself);
}

#[test(slow)]
fn behind_haproxy_no_client_notices_a_rolling_restart() {
    behind_haproxy(no_client_notices_a_rolling_restart);
}

#[test(slow)]
fn behind_haproxy_no_write_conflicts_with_itself() {
    behind_haproxy(no_write_conflicts_with_itself);
}

#[test(slow)]
fn behind_caddy_no_client_notices_a_rolling_restart() {
    behind_caddy(no_client_notices_a_rolling_restart);
}

#[test(slow)]
fn behind_caddy_no_write_conflicts_with_itself() {
    behind_caddy(no_write_conflicts_with_itself);
}
