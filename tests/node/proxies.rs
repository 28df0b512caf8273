//! Proxies before a cluster, configured as `packaging/examples` says.
//!
//! With their defaults they sent the name of the upstream, or of the site, and a node on loopback
//! refused it; and a client heard of every restart of a node (502). Then they repeated writes that a
//! killed node had done, and the client was told of a conflict with its own value.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::client::{Client, answered, until};
use crate::common::cluster::Cluster;
use crate::common::fixture::scratch;
use crate::common::load::OnDrop;
use crate::common::node::{free_address, request};
use crate::common::retrying::{at_work, clients};
use crate::common::{find, has};

/// How often a client sends a request. Most proxies send it to another node by themselves. Caddy cannot,
/// if it has a body; and on a slow machine, each node that stops may have got it.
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

/// What is promised of a cluster and the proxy before it.
type Promise = fn(&mut Cluster, SocketAddr);

/// Checks a promise with three nodes behind a proxy. `run` says how the proxy is started with a
/// configuration in a directory; `listen` is how the example says that it listens on port 80.
fn behind(
    program: &str,
    example: &str,
    listen: &str,
    run: impl FnOnce(&mut Command, &Path),
    promise: Promise,
) {
    if !has(&[program]) {
        return;
    }
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let address = free_address();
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

    // Whatever name the client knows the proxy by.
    let through = || request(address, "GET", "/readyz", &[("Host", "aspen.example.org")]);
    until(through, |answer| answer.status == 200);
    promise(&mut cluster, address);
}

/// Starts a node that has ended, and waits until it serves.
fn start_again(cluster: &mut Cluster, id: u64) {
    let node = cluster.start(id);
    let ready = || request(node, "GET", "/readyz", &[("Host", "localhost")]);
    until(ready, |answer| answer.status == 200);
}

fn no_client_notices_a_rolling_restart(cluster: &mut Cluster, proxy: SocketAddr) {
    let mut clients = clients(4, &[proxy; TRIES]);
    for client in &mut clients {
        client.tries = TRIES;
    }
    at_work(&mut clients, || {
        for id in 1..=3 {
            cluster.stop(id);
            start_again(cluster, id);
        }
    });
    let leader = cluster.address(cluster.leader());
    // Once it has answered this, it holds all that was acknowledged.
    answered(leader, "GET", "/api/kv?limit=1", None);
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
        // Ends them also when a node does not start.
        let _end = OnDrop(|| stop.store(true, Ordering::Relaxed));
        for id in 1..=3 {
            cluster.kill(id);
            start_again(cluster, id);
        }
    });
}

/// Sets keys that nobody else writes, if they are not there, and removes them. It gives its requests
/// no `Idempotency-Key`.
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
                // It may have been done or not: on with another key, and not at once.
                _ => {
                    std::thread::sleep(Duration::from_millis(20));
                    break;
                }
            }
        }
    }
}

fn behind_nginx(promise: Promise) {
    behind(
        "nginx",
        include_str!("../../packaging/examples/nginx.conf"),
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
        promise,
    );
}

fn behind_haproxy(promise: Promise) {
    behind(
        "haproxy",
        include_str!("../../packaging/examples/haproxy.cfg"),
        "bind :80\n",
        |command, dir| {
            command.arg("-db").arg("-f").arg(dir.join("proxy.conf"));
        },
        promise,
    );
}

fn behind_caddy(promise: Promise) {
    behind(
        "caddy",
        include_str!("../../packaging/examples/Caddyfile"),
        ":80 {",
        |command, dir| {
            let site = std::fs::read_to_string(dir.join("proxy.conf")).unwrap();
            // For an address it would want a certificate, and only answer to that name.
            let site = site.replacen("127.0.0.1:", ":", 1);
            let whole = format!("{{\n admin off\n}}\n{site}");
            std::fs::write(dir.join("Caddyfile"), whole).unwrap();
            command.args(["run", "--adapter", "caddyfile", "--config"]);
            command.arg(dir.join("Caddyfile")).env("HOME", dir);
        },
        promise,
    );
}

#[test]
fn behind_nginx_no_client_notices_a_rolling_restart() {
    behind_nginx(no_client_notices_a_rolling_restart);
}

#[test]
fn behind_nginx_no_write_conflicts_with_itself() {
    behind_nginx(no_write_conflicts_with_itself);
}

#[test]
fn behind_haproxy_no_client_notices_a_rolling_restart() {
    behind_haproxy(no_client_notices_a_rolling_restart);
}

#[test]
fn behind_haproxy_no_write_conflicts_with_itself() {
    behind_haproxy(no_write_conflicts_with_itself);
}

#[test]
fn behind_caddy_no_client_notices_a_rolling_restart() {
    behind_caddy(no_client_notices_a_rolling_restart);
}

#[test]
fn behind_caddy_no_write_conflicts_with_itself() {
    behind_caddy(no_write_conflicts_with_itself);
}
