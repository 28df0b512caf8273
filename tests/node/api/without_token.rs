//! What a request without a token may do, and that no change of the settings gives it more.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use common::client::{eventually, wait_until_ready};
use common::disk::is_root;
use common::fixture::scratch;
use common::has;
use common::node::{Launch, Node, bare_node, get, request, reserved_address, send};
use nix::sys::signal::Signal;

use crate::linearizability::namespaces::in_a_network_of_its_own;

const ADMIN: &str = "admin_token = 'the-token-of-admins'\n";
const SHOP: &str = "clients.shop = { token = 'the-token-of-the-shop', write = [''] }\n";
const AS_NOBODY: [&str; 4] = [
    "setpriv",
    "--reuid=65534",
    "--regid=65534",
    "--clear-groups",
];

fn configured(dir: &Path, http: &str) -> Launch {
    let file = dir.join("config.toml");
    std::fs::write(&file, format!("[http]\nmax_connections = 99\n{http}")).unwrap();
    let launch = bare_node().env("ASPEN_DATA_DIR", dir.join("data"));
    launch.env("ASPEN_HTTP_ADDR", "127.0.0.1:0").config(&file)
}

fn serving(launch: Launch) -> (Node, SocketAddr) {
    let mut node = launch.start();
    let address = node.ready();
    wait_until_ready(address);
    (node, address)
}

fn reload(node: &mut Node, dir: &Path, http: &str) {
    configured(dir, http);
    node.signal(Signal::SIGHUP);
    assert!(node.wait_for_notification("RELOADING=1") && node.wait_for_notification("READY=1"));
}

fn status_with(address: SocketAddr, target: &str, token: &str) -> u16 {
    let bearer = format!("Bearer {token}");
    request(
        address,
        "GET",
        target,
        &[("Host", "localhost"), ("Authorization", &bearer)],
    )
    .status
}

/// The status that curl gets when `wrapper` runs it.
fn curl(wrapper: &[&str], url: &str) -> String {
    let mut command = Command::new("env");
    command
        .args(wrapper)
        .args(["curl", "-sg", "--noproxy", "*", "-o", "/dev/null"]);
    let output = command.args(["-w", "%{http_code}", url]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test(slow)]
fn another_user_may_use_the_keys_but_not_administer_the_node() {
    if !has(&["curl"]) {
        return;
    }
    in_a_network_of_its_own("another user", || {
        for (listen, hosts) in [
            ("127.0.0.1:8080", &["127.0.0.1", "[::ffff:127.0.0.1]"][..]),
            ("[::]:8080", &["127.0.0.1", "[::1]"]),
        ] {
            let dir = scratch();
            let mut node = configured(&dir, "insecure = true")
                .env("ASPEN_HTTP_ADDR", listen)
                .start();
            node.ready();
            wait_until_ready(([127, 0, 0, 1], 8080).into());
            for host in hosts {
                let status = |wrapper: &[&str], path| {
                    let wrapper = [
                        wrapper,
                        &["sh", "-c", "exec \"$@\" -H Host:localhost", "sh"],
                    ];
                    curl(&wrapper.concat(), &format!("http://{host}:8080{path}"))
                };
                assert_eq!(status(&[], "/admin/backup"), "200", "{host}");
                assert_eq!(status(&AS_NOBODY, "/admin/backup"), "403", "{host}");
                assert_eq!(status(&AS_NOBODY, "/api/kv"), "200", "{host}");
            }
        }
    });
}

#[test(slow)]
fn root_is_local_on_the_second_address_of_an_interface() {
    if !has(&["curl"]) {
        return;
    }
    in_a_network_of_its_own("a second address", || {
        let script = "ip link add one type veth peer name two; ip link set one up
                      ip address add 10.0.0.1/24 dev one; ip address add 10.0.0.2/24 dev one";
        assert!(
            Command::new("sh")
                .args(["-ec", script])
                .status()
                .unwrap()
                .success()
        );
        let dir = scratch();
        let launch = configured(&dir, "insecure = true").env("ASPEN_HTTP_ADDR", "10.0.0.2:8080");
        let mut node = launch.start();
        wait_until_ready(node.ready());
        let url = "http://10.0.0.2:8080/admin/backup";
        assert_eq!([curl(&[], url), curl(&AS_NOBODY, url)], ["200", "403"]);
    });
}

/// In a user namespace, the kernel shows all users that it does not map as `nobody`.
#[test(slow)]
fn a_node_that_cannot_tell_its_own_user_from_others_trusts_none_of_them() {
    if !is_root("a user namespace") || !has(&["curl", "setpriv", "unshare"]) {
        return;
    }
    let dir = scratch();
    let namespace = ["unshare", "--map-user=65534", "--map-group=65534"];
    let (_node, address) = serving(configured(&dir, "").wrapped_in(&namespace));
    let url = format!("http://{address}/admin/backup");
    assert_eq!(curl(&["setpriv", "--reuid=12345"], &url), "403");
}

#[test(slow)]
fn a_peer_port_without_a_secret_refuses_another_user() {
    if !is_root("another user") || !has(&["curl", "setpriv"]) {
        return;
    }
    let dir = scratch();
    let peers = reserved_address();
    let log = dir.join("node.log");
    let launch = configured(&dir, "").env("ASPEN_LOG__FILE", &log);
    let _node = serving(launch.env("ASPEN_CLUSTER__PEER_LISTEN", peers.to_string()));
    let is_refused = || {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("it is another user's")
    };
    curl(&[], &format!("http://{peers}"));
    assert!(!is_refused());
    curl(&AS_NOBODY, &format!("http://{peers}"));
    eventually("the refusal", is_refused);
}

#[test]
fn a_proxy_does_not_lend_its_user_to_its_clients() {
    let dir = scratch();
    let (_node, address) = serving(configured(&dir, ""));
    assert_eq!(get(address, "/admin/members").status, 200);
    for header in ["X-Forwarded-For", "X-Forwarded-Host", "Forwarded", "Via"] {
        let headers = [("Host", "localhost"), (header, "proxy")];
        let status = |target| request(address, "GET", target, &headers).status;
        assert_eq!((status("/admin/members"), status("/api/kv")), (403, 200));
    }
}

#[test(slow)]
fn other_machines_can_only_get_and_set_keys_until_the_operator_opens_them() {
    in_a_network_of_its_own("another machine", || {
        // A node on all addresses takes every address but loopback for another machine's.
        let mut ip = Command::new("ip");
        assert!(
            ip.args(["address", "add", "10.0.0.1/32", "dev", "lo"])
                .status()
                .unwrap()
                .success()
        );
        let dir = scratch();
        let remote = ([10, 0, 0, 1], 8080).into();
        let launch = configured(&dir, "insecure = true").env("ASPEN_HTTP_ADDR", "0.0.0.0:8080");
        let mut node = launch.start();
        node.ready();
        wait_until_ready(remote);
        let requests = [
            ("PUT", "/api/kv/k", r#"{"value":"v"}"#, 200),
            ("GET", "/api/kv/k", "", 200),
            (
                "POST",
                "/write",
                r#"{"command":{"Set":{"key":"k","value":"w"}}}"#,
                200,
            ),
            ("POST", "/read", r#"{"key":"k"}"#, 200),
            ("GET", "/metrics", "", 200),
            ("PUT", "/api/kv/k", r#"{"value":"v","ttl":60}"#, 401),
            ("GET", "/api/kv", "", 401),
            ("DELETE", "/api/kv/k", "", 401),
        ];
        for (method, target, body, status) in requests {
            assert_eq!(
                send(remote, method, target, body).status,
                status,
                "{method} {target}"
            );
        }
        reload(&mut node, &dir, "insecure = true\nopen_keys = true");
        for (method, target, body, _) in requests {
            assert_eq!(
                send(remote, method, target, body).status,
                200,
                "{method} {target}"
            );
        }
        assert_eq!(get(remote, "/admin/backup").status, 403);
        assert_eq!(send(remote, "POST", "/admin/shutdown", "").status, 403);
    });
}

#[test(slow)]
fn revoking_the_last_client_opens_no_key_at_a_reload_or_at_the_next_start() {
    for insecure in ["", "insecure = true\n"] {
        let dir = scratch();
        let rest = format!("{insecure}{ADMIN}");
        let (mut node, address) = serving(configured(&dir, &format!("{rest}{SHOP}")));
        let status = |address| status_with(address, "/api/kv/k", "the-token-of-the-shop");
        assert_eq!(status(address), 404);
        reload(&mut node, &dir, &rest);
        assert_eq!(status(address), 401, "{insecure}");
        eventually("the marker", || {
            insecure.is_empty() || dir.join("data/keys-closed").exists()
        });
        node.stop().with(0);
        let (mut node, address) = serving(configured(&dir, &rest));
        assert_eq!(status(address), 401, "{insecure}");
        reload(&mut node, &dir, &format!("{rest}open_keys = true"));
        assert_eq!(status(address), 404, "{insecure}");
    }
}

#[test]
fn a_reload_without_tokens_revokes_them_and_opens_nothing_even_if_it_needs_a_restart() {
    for newer in ["", "insecure = true\nopen_keys = true"] {
        let dir = scratch();
        let (mut node, address) = serving(configured(&dir, ADMIN));
        reload(&mut node, &dir, newer);
        for target in ["/api/kv/k", "/admin/members"] {
            assert_eq!(status_with(address, target, "the-token-of-admins"), 401);
        }
        assert!(node.stop().with(0).log.contains("a reload opens nothing"));
    }
}
