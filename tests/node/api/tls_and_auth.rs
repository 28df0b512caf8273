//! The HTTP listener of a real node: TLS, tokens, the rule for addresses that others
//! reach, and clients that stall, flood or send rubbish.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use common::client::{eventually, until};
use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{Launch, Node, Response, get, node_on, parse, request};
use common::paths::ctl_program;
use common::tls::secured;
use nix::sys::signal::Signal;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::CertificateDer;

const TOKEN: &str = "the-token-of-clients";
const ADMIN: &str = "the-token-of-admins";

/// Writes a new certificate for localhost and its key into `dir`.
fn write_certificate(dir: &Path) -> CertificateDer<'static> {
    write_certificate_for(dir, vec!["localhost".to_owned()])
}

fn write_certificate_for(dir: &Path, names: Vec<String>) -> CertificateDer<'static> {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(names).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(dir.join("tls.crt"), certificate.pem()).unwrap();
    std::fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
    certificate.into()
}

/// A node with the certificate in `dir`, and with tokens.
fn protected(dir: &Path, listen: &str) -> Launch {
    common::node::bare_node()
        .env("ASPEN_DATA_DIR", dir.join("data"))
        .env("ASPEN_HTTP_ADDR", listen)
        .env("ASPEN_HTTP__TLS_CERTIFICATE", dir.join("tls.crt"))
        .env("ASPEN_HTTP__TLS_KEY", dir.join("tls.key"))
        .env("ASPEN_HTTP__TOKEN", TOKEN)
        .env("ASPEN_HTTP__ADMIN_TOKEN", ADMIN)
}

/// Sends a GET over TLS. Returns `None` if the certificate is not trusted.
fn send_request(
    address: SocketAddr,
    root: &CertificateDer<'static>,
    path: &str,
    token: &str,
) -> Option<Response> {
    let mut stream = secured(address, root);
    let head = format!("GET {path} HTTP/1.1\r\nHost: any.example\r\nConnection: close\r\n");
    write!(stream, "{head}Authorization: Bearer {token}\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    Some(parse(&response))
}

fn ready(mut node: Node) -> (Node, SocketAddr) {
    let address = node.ready();
    (node, address)
}

/// The loopback address of a node that listens on all interfaces.
fn on_loopback(address: SocketAddr) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], address.port()))
}

#[test]
fn a_node_with_tls_and_tokens_listens_on_all_addresses_and_requires_both() {
    let dir = scratch();
    let root = write_certificate(&dir);
    let (node, address) = ready(protected(&dir, "0.0.0.0:0").start());
    let address = on_loopback(address);
    let status =
        |path: &str, token: &str| send_request(address, &root, path, token).unwrap().status;
    for token in ["", "wrong", TOKEN, ADMIN] {
        for path in ["/livez", "/readyz", "/health"] {
            // A briefly slow disk causes a 503.
            assert!([200, 503].contains(&status(path, token)), "{path} {token}");
        }
    }
    for path in ["/api/kv/x", "/metrics", "/nothing", "/admin/shutdown"] {
        let response = send_request(address, &root, path, "wrong").unwrap();
        assert_eq!(
            (response.status, response.error_code()),
            (401, "unauthorized".into())
        );
        assert_eq!(response.header("www-authenticate"), Some("Bearer"));
        assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
    }
    assert_eq!(status("/api/kv/x", TOKEN), 404);
    assert_eq!(status("/api/kv/x", ADMIN), 404);
    assert_eq!(status("/admin/nothing", TOKEN), 403);
    assert_eq!(status("/admin/nothing", ADMIN), 404);
    // A client without TLS gets no HTTP response.
    let mut plain = TcpStream::connect(address).unwrap();
    plain.write_all(b"GET /livez HTTP/1.1\r\n\r\n").unwrap();
    let mut bytes = Vec::new();
    let _ = plain.read_to_end(&mut bytes);
    assert!(!bytes.starts_with(b"HTTP/"));
    let ended = node.stop().with(0);
    assert!(!ended.log.contains(TOKEN) && !ended.log.contains(ADMIN));
}

#[test]
fn a_reload_uses_a_new_certificate_but_keeps_the_old_one_if_the_new_one_is_invalid() {
    let dir = scratch();
    let old = write_certificate(&dir);
    let (mut node, address) = ready(protected(&dir, "127.0.0.1:0").start());
    let trusted =
        |root: &_| send_request(address, root, "/livez", "").map(|response| response.status);
    assert_eq!(trusted(&old), Some(200));
    let mut reload = || {
        node.signal(Signal::SIGHUP);
        assert!(node.wait_for_notification("RELOADING=1") && node.wait_for_notification("READY=1"));
    };
    std::fs::write(dir.join("tls.key"), "rubbish").unwrap();
    reload();
    assert_eq!(trusted(&old), Some(200));
    let new = write_certificate(&dir);
    assert_eq!(trusted(&new), None);
    reload();
    assert_eq!(trusted(&new), Some(200));
    assert_eq!(trusted(&old), None);
    let ended = node.stop().with(0);
    let kept = "The certificate in use stays: ";
    assert!(
        ended.log.contains(kept) && ended.log.contains("tls.key"),
        "{ended:?}"
    );
}

#[test]
fn a_token_is_read_from_the_credentials_directory_and_changes_with_a_reload() {
    let dir = scratch();
    let credentials = dir.join("credentials");
    std::fs::create_dir(&credentials).unwrap();
    std::fs::write(credentials.join("http.token"), format!("{TOKEN}\n")).unwrap();
    let launch = node_on(&dir.join("data")).env("CREDENTIALS_DIRECTORY", &credentials);
    let (mut node, address) = ready(launch.start());
    let with = |token: &str| {
        let bearer = format!("Bearer {token}");
        let headers = [("Host", "localhost"), ("Authorization", &*bearer)];
        request(address, "GET", "/api/kv/x", &headers).status
    };
    assert_eq!((with(TOKEN), with(ADMIN)), (404, 401));
    std::fs::write(credentials.join("http.token"), ADMIN).unwrap();
    node.signal(Signal::SIGHUP);
    assert!(node.wait_for_notification("RELOADING=1") && node.wait_for_notification("READY=1"));
    assert_eq!((with(TOKEN), with(ADMIN)), (401, 404));
    node.stop().with(0);
}

#[test]
fn listening_beyond_loopback_is_refused_without_tls_and_a_token() {
    let dir = scratch();
    write_certificate(&dir);
    let bare = || {
        let launch = common::node::bare_node().env("ASPEN_HTTP_ADDR", "0.0.0.0:0");
        launch.env("ASPEN_DATA_DIR", dir.join("data"))
    };
    let ended = bare().start().end().with(78);
    assert!(
        ended
            .log
            .contains("set http.tls_certificate, http.tls_key and http.token"),
        "{ended:?}"
    );
    let ended = bare()
        .env("ASPEN_HTTP__TOKEN", TOKEN)
        .start()
        .end()
        .with(78);
    assert!(
        ended
            .log
            .contains("set http.tls_certificate and http.tls_key"),
        "{ended:?}"
    );
    assert!(!ended.log.contains(TOKEN));
    assert!(!dir.join("data").exists());
    let (node, address) = ready(bare().env("ASPEN_HTTP__INSECURE", "true").start());
    assert_eq!(get(on_loopback(address), "/livez").status, 200);
    node.stop().with(0);
}

#[test]
fn an_unusable_certificate_is_reported_before_any_file_is_written() {
    let dir = scratch();
    write_certificate(&dir);
    std::fs::write(dir.join("tls.crt"), "rubbish").unwrap();
    let ended = protected(&dir, "127.0.0.1:0").start().end().with(78);
    let path: PathBuf = dir.join("tls.crt");
    assert!(ended.log.contains(&*path.to_string_lossy()), "{ended:?}");
    assert!(ended.log.contains("http.tls_certificate"), "{ended:?}");
    assert!(
        ended
            .notifications
            .last()
            .unwrap()
            .starts_with("STATUS=Failed: ")
    );
    assert!(!dir.join("data").exists());
}

/// Reads until the node closes or resets.
fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes);
    bytes
}

#[test(slow)]
fn slow_huge_and_malformed_clients_are_ended_while_others_are_served() {
    let dir = scratch();
    let (node, address) = ready(node_on(&dir).start());
    let send = |text: &[u8]| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(text).unwrap();
        stream
    };
    // Each client sends half a request head, until the node's timeout of ten seconds closes it.
    let mut slow: Vec<_> = (0..200)
        .map(|_| send(b"GET /livez HTTP/1.1\r\nHos"))
        .collect();
    for (text, status) in [
        (
            format!("GET / HTTP/1.1\r\nx: {}", "y".repeat(1 << 20)),
            "431",
        ),
        (
            format!("GET /livez HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101)),
            "431",
        ),
        ("GET /livez HTTP/1.1\r\nno colon\r\n\r\n".to_owned(), "400"),
        ("\u{16}\u{3}\u{1}\r\n\r\n".to_owned(), "400"),
    ] {
        let mut stream = send(text.as_bytes());
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let response = String::from_utf8(read_until_closed(&mut stream)).unwrap();
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{response}"
        );
        assert_eq!(get(address, "/livez").status, 200);
    }
    for stream in &mut slow {
        assert_eq!(read_until_closed(stream), b"");
    }
    assert_eq!(get(address, "/livez").status, 200);
    node.stop().with(0);
}

#[test]
fn connections_over_the_limit_are_refused_and_logged_but_probes_are_answered() {
    let dir = scratch();
    let launch = node_on(&dir).env("ASPEN_HTTP__MAX_CONNECTIONS", "8");
    let (node, address) = ready(launch.start());
    let mut held: Vec<_> = (0..8)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    // Probes are still answered, or a supervisor would kill the node.
    for probe in ["/livez", "/v1/readyz", "/health", "/metrics"] {
        until(|| get(address, probe), |response| response.status == 200);
    }
    let response = get(address, "/status");
    assert_eq!(
        (response.status, response.error_code()),
        (503, "too_many_connections".into())
    );
    held.clear();
    // The node needs a moment to notice the closed connections.
    until(
        || get(address, "/status"),
        |response| response.status == 200,
    );
    let ended = node.stop().with(0);
    assert!(
        ended
            .log
            .contains("There are 8 connections and no more are taken"),
        "{ended:?}"
    );
}

#[test(slow)]
fn a_stop_waits_for_no_half_sent_request() {
    let dir = scratch();
    let (node, address) = ready(node_on(&dir).start());
    let send = |text: &[u8]| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(text).unwrap();
        stream
    };
    let _silent = TcpStream::connect(address).unwrap();
    let _half = send(b"GET /livez HTTP/1.1\r\nHost: loc");
    let _body = send(b"POST /api/kv/x HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{");
    assert_eq!(get(address, "/livez").status, 200);
    let ended = node.stop().with(0);
    assert!(!ended.log.contains("are cut off"), "{ended:?}");
}

/// What an operator does on a cluster that asks for a certificate and a token.
#[test(slow)]
fn aspenctl_works_with_tls_and_tokens_while_one_node_is_down() {
    let dir = scratch();
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let hosts = [3, 1, 2].map(|id| cluster.peer_address(id).replace(":7000", ""));
    write_certificate_for(&dir, hosts.to_vec());
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    cluster.environment = vec![
        ("ASPEN_HTTP__TLS_CERTIFICATE", file("tls.crt")),
        ("ASPEN_HTTP__TLS_KEY", file("tls.key")),
        ("ASPEN_HTTP__TOKEN", TOKEN.to_owned()),
        ("ASPEN_HTTP__ADMIN_TOKEN", ADMIN.to_owned()),
    ];
    for id in 1..=3 {
        cluster.start(id);
    }
    let ctl = |token: &str, arguments: &[&str]| {
        std::fs::write(dir.join("token"), format!("{token}\n")).unwrap();
        let mut command = std::process::Command::new(ctl_program());
        // The first one is down.
        let endpoints = hosts
            .iter()
            .map(|ip| format!("--endpoint=https://{ip}:8080"));
        command.args(endpoints).args(arguments);
        command.args(["--cacert", &file("tls.crt"), "--token-file", &file("token")]);
        let output = command.output().unwrap();
        let text = [&output.stdout[..], &output.stderr[..]].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    };
    let put = || ctl(TOKEN, &["put", "key", "value"]).0 == Some(0);
    eventually("a write", put);
    cluster.kill(3);
    eventually("a write", put);
    assert_eq!(ctl(TOKEN, &["get", "key"]), (Some(0), "value\n".to_owned()));
    for (token, arguments, code) in [
        (TOKEN, &["snapshot"][..], 77),
        ("a-token-that-is-wrong", &["get", "key"], 77),
        (ADMIN, &["members"], 0),
        (ADMIN, &["backup", &file("backup.db")], 0),
        (ADMIN, &["status"], 1),
    ] {
        let (found, text) = ctl(token, arguments);
        assert_eq!(found, Some(code), "{arguments:?}: {text}");
        assert!(!text.contains(token), "{text}");
    }
}
