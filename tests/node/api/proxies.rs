//! Proxies in front of a cluster, with the configurations in `packaging/examples`.
//!
//! With their defaults, the proxies sent the upstream's or the site's name as `Host`, which a node
//! on loopback refuses. Clients saw every restart of a node as 502. The proxies also retried writes
//! that a killed node had applied, so a client got a conflict with its own value.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use common::client::{Client, ask_with_retry, put, until};
use common::cluster::Cluster;
use common::events::Events;
use common::fixture::scratch;
use common::load::OnDrop;
use common::node::{request, reserved_address};
use common::retrying::{clients, while_counting};
use common::{find, has};

/// How often a client tries a request. Most proxies retry on another node by themselves. Caddy
/// cannot if the request has a body, and on a slow machine the request may hit each node as it
/// stops.
const TRIES: usize = 5;

/// A proxy; it ends with the test.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Proxy {
    /// Starts a program, and waits until it listens.
    fn start(command: &mut Command, address: SocketAddr) -> Self {
        let log = Stdio::null;
        let child = command.stdin(log()).stdout(log()).stderr(log()).spawn();
        let mut proxy = Self(child.unwrap());
        let since = Instant::now();
        while TcpStream::connect(address).is_err() {
            assert!(proxy.0.try_wait().unwrap().is_none(), "{command:?} ended");
            assert!(since.elapsed() < Duration::from_secs(60), "{command:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
        proxy
    }
}

/// A test of a cluster and the proxy in front of it.
type Check = fn(&mut Cluster, SocketAddr);

/// Runs `check` with three nodes behind a proxy. `run` sets up the proxy's command for a
/// configuration in a directory. `listen` is the text in `example` that makes it listen on port 80.
fn behind_proxy(
    program: &str,
    example: &str,
    listen: &str,
    run: impl FnOnce(&mut Command, &Path),
    check: Check,
) {
    if !has(&[program]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let address = reserved_address();
    assert!(example.contains(listen), "{listen}");
    let listening = listen
        .replace(":80", "80")
        .replace("80", &address.to_string());
    let mut config = example.replacen(listen, &listening, 1);
    for id in 1..=3 {
        let node = format!("10.0.0.{id}:8080");
        assert!(config.contains(&node), "{node}");
        config = config.replace(&node, &cluster.address(id).to_string());
    }
    let dir = scratch();
    std::fs::write(dir.join("proxy.conf"), config).unwrap();
    let mut command = Command::new(find(program).unwrap());
    run(&mut command, &dir);
    let _proxy = Proxy::start(&mut command, address);

    // The client may use any host name for the proxy.
    let through = || request(address, "GET", "/readyz", &[("Host", "aspen.example.org")]);
    until(through, |answer| answer.status == 200);
    check(&mut cluster, address);
}

/// Starts a node that has ended, and waits until it serves.
pub(super) fn start_again(cluster: &mut Cluster, id: u64) {
    let node = cluster.start(id);
    let ready = || request(node, "GET", "/readyz", &[("Host", "localhost")]);
    until(ready, |answer| answer.status == 200);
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
            match connection.ask(method, &key, body) {
                Ok(answer) if answer.status == 200 => {}
                Ok(answer) if answer.status < 500 => {
                    panic!("{method} {key} was answered {answer:?}")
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
        ask_with_retry(
            proxy,
            "GET",
            &format!("/api/watch?after={after}&wait=300"),
            None,
        )
    });
    put(cluster.address(1), "k", "second");
    for answer in [events.next().unwrap(), poll.join().unwrap().json()] {
        assert_eq!(answer["changes"][0]["value"], "second");
    }
}

#[test(slow)]
fn behind_each_proxy_a_watch_gets_each_change_as_it_happens() {
    for behind in [behind_nginx, behind_haproxy, behind_caddy] {
        behind(a_watch_gets_each_change_as_it_happens);
    }
}

pub(super) fn behind_nginx(check: Check) {
    behind_proxy(
        "nginx",
        include_str!("../../../packaging/examples/nginx.conf"),
        "listen 80;",
        |command, dir| {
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
        check,
    );
}

fn behind_haproxy(check: Check) {
    behind_proxy(
        "haproxy",
        include_str!("../../../packaging/examples/haproxy.cfg"),
        "bind :80\n",
        |command, dir| {
            command.arg("-db").arg("-f").arg(dir.join("proxy.conf"));
        },
        check,
    );
}

fn behind_caddy(check: Check) {
    behind_proxy(
        "caddy",
        include_str!("../../../packaging/examples/Caddyfile"),
        ":80 {",
        |command, dir| {
            let site = std::fs::read_to_string(dir.join("proxy.conf")).unwrap();
            // With an address, Caddy would want a certificate and answer only to that name.
            let site = site.replacen("127.0.0.1:", ":", 1);
            let whole = format!("{{\n admin off\n}}\n{site}");
            std::fs::write(dir.join("Caddyfile"), whole).unwrap();
            command.args(["run", "--adapter", "caddyfile", "--config"]);
            command.arg(dir.join("Caddyfile")).env("HOME", dir);
        },
        check,
    );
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
