//! `aspenctl health` is about the local node alone.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::Command;

use common::client::eventually;
use common::cluster::Cluster;
use common::fixture::quick_scratch;
use common::node::{bare_node, reserved_address};
use common::{Run, ctl_command, finished};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

/// The exit code for the node at `local`, while the variable for other commands names `other`.
fn health(local: SocketAddr, other: SocketAddr) -> i32 {
    let mut command = ctl_command(&["health"]);
    // The command reads the node's settings, and the variables of a test run are none.
    command.env_clear();
    command.env("ASPEN_HTTP_ADDR", local.to_string());
    command.env("ASPENCTL_ENDPOINTS", other.to_string());
    finished(&command.output().unwrap()).code
}

#[test(slow)]
fn the_exit_code_says_whether_the_local_node_is_ready() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    let [first, third] = [1, 3].map(|id| cluster.address(id));
    cluster.stop(3);
    eventually("a node is ready beside a stopped member", || {
        health(first, third) == 0
    });
    assert_eq!(health(reserved_address(), first), 1);
    cluster.stop(2);
    eventually("a node without a quorum is not ready", || {
        health(first, third) == 1
    });
}

#[test]
fn a_wrong_configuration_means_not_ready() {
    let mut command = ctl_command(&["health", "--json"]);
    let ran = finished(
        &command
            .env("ASPEN_HTTP_ADDR", "no address")
            .output()
            .unwrap(),
    );
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.out.contains(r#""ready":false"#), "{ran:?}");
}

fn health_with(variable: &str, value: impl AsRef<std::ffi::OsStr>) -> Run {
    let mut command = ctl_command(&["health"]);
    finished(&command.env_clear().env(variable, value).output().unwrap())
}

#[test]
fn a_node_is_ready_whatever_waits_in_its_files_for_a_reload() {
    let (dir, address) = (quick_scratch(), reserved_address());
    let write = |name: &str, text: &str| std::fs::write(dir.join(name), text).unwrap();
    let renew = || {
        let new = rcgen::generate_simple_self_signed(["aspen".to_owned()]).unwrap();
        write("tls.crt", &new.cert.pem());
        write("tls.key", &new.signing_key.serialize_pem());
    };
    let path = dir.display();
    let config = format!(
        "node.data_dir = '{path}/data'\n[http]\nlisten = '{address}'\ntoken_file = '{path}/token'\n\
         tls_certificate = '{path}/tls.crt'\ntls_key = '{path}/tls.key'\n"
    );
    renew();
    write("token", "the-token-of-clients");
    write("config.toml", &config);
    let mut node = bare_node().config(&dir.join("config.toml")).start();
    node.ready();
    let health = || health_with("ASPEN_CONFIG", dir.join("config.toml"));
    eventually("a ready node", || health().code == 0);
    renew();
    assert_eq!(health().out, "The node is ready\n");
    for (name, text) in [
        ("tls.crt", ""),
        ("token", ""),
        ("config.toml", &format!("{config}max_connections = 'many'")),
    ] {
        write(name, text);
        assert_eq!(health().out, "The node is ready\n", "{name}");
    }
}

#[test]
fn a_listener_on_all_addresses_is_found_without_the_loopback_address_of_ipv6() {
    if !common::disk::is_root("a network namespace") || !common::has(&["ip"]) {
        return;
    }
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    for arguments in ["link set lo up", "-6 address flush dev lo"] {
        let status = Command::new("ip").args(arguments.split(' ')).status();
        assert!(status.unwrap().success());
    }
    let dir = quick_scratch();
    let mut node = bare_node()
        .env("ASPEN_DATA_DIR", &*dir)
        .env("ASPEN_HTTP_ADDR", "[::]:8080")
        .env("ASPEN_HTTP__INSECURE", "true")
        .start();
    node.ready();
    eventually("a ready node", || {
        health_with("ASPEN_HTTP_ADDR", "[::]:8080").code == 0
    });
}

#[test]
fn a_node_that_is_not_ready_is_described_in_words() {
    let migrating = json!({
        "status": "migrating", "phase": "copy", "percent": 40, "seconds_left": 70,
        "checks": {"storage": {"status": "migrating", "phase": "copy", "done": 3, "total": 9}},
    });
    let starting = json!({"checks": {"storage": {"status": "starting"}}});
    let corrupt = json!({"checks": {
        "storage": {"status": "degraded"}, "raft": {"status": "healthy"},
        "data": {"status": "degraded", "message": "page 7 is corrupt"},
    }});
    for (body, reason) in [
        (migrating, "migrating 40 %: copy, about 70 s left"),
        (starting, "it is starting"),
        (corrupt, "page 7 is corrupt"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let body = body.to_string();
            for mut stream in listener.incoming().map(Result::unwrap) {
                let mut lines = BufReader::new(&stream).lines();
                lines.find(|line| line.as_ref().unwrap().is_empty());
                let head = "HTTP/1.1 503 Service Unavailable\r\nConnection: close";
                write!(
                    stream,
                    "{head}\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
                .unwrap();
            }
        });
        let run = health_with("ASPEN_HTTP_ADDR", address.to_string());
        assert_eq!(run.out, format!("The node is not ready: {reason}\n"));
        assert_eq!(run.code, 1);
    }
}
