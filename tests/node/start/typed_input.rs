//! The programs take paths, addresses and files as people type and save them.

use std::path::Path;
use std::process::Command;

use common::client::{put, value};
use common::finished;
use common::fixture::scratch;
use common::listing;
use common::node::{Launch, bare_node, node_on, request};
use common::paths::{ctl_program, node_program};

const TOKEN: &str = "the-token-of-clients";

fn node_in(dir: &Path, data_dir: &str) -> Launch {
    let launch = bare_node().cwd(dir).env("HOME", dir.join("home"));
    launch
        .env("ASPEN_DATA_DIR", data_dir)
        .env("ASPEN_HTTP_ADDR", "localhost:0")
}

/// Runs a line of the shell in `dir`, in which `aspenctl` and `aspen-node` are the tested programs.
fn shell(dir: &Path, line: &str) -> common::Run {
    let line = line.replace("aspenctl", ctl_program());
    let line = line.replace("aspen-node", node_program());
    let mut shell = Command::new("sh");
    shell.env_clear().env("PATH", "/usr/bin:/bin");
    shell.env("HOME", dir).current_dir(dir);
    finished(&shell.args(["-c", &line]).output().unwrap())
}

/// Regression: each of these made a directory of that name, and a healthy, empty node.
#[test(slow)]
fn a_typed_data_directory_is_the_one_that_was_meant_or_is_refused() {
    let dir = scratch();
    let meant = dir.join("home/aspen");
    let mut node = node_on(&meant).start();
    put(node.ready(), "key", "kept");
    node.stop().with(0);
    for typed in ["~/aspen".to_owned(), format!("{meant:?}\r")] {
        let mut node = node_in(&dir, &typed).start();
        assert_eq!(value(node.ready(), "key").as_deref(), Some("kept"));
        node.stop().with(0);
    }
    for typed in ["$HOME/aspen", "home/aspen # data"] {
        node_in(&dir, typed).start().end().with(78);
    }
    assert_eq!(listing(&dir), ["home"]);
    let verified = shell(&dir, "aspenctl verify '~/home/aspen/state-machine.db'");
    assert_eq!(verified.code, 0, "{verified:?}");
}

#[test(slow)]
fn a_directory_that_holds_data_under_a_mistaken_name_is_used_with_a_warning() {
    for literal in ["~/aspen", "$HOME/aspen", "\"/srv/aspen\"", "aspen # data"] {
        let dir = scratch();
        let mut node = node_on(&dir.join("first")).start();
        put(node.ready(), "key", "kept");
        node.stop().with(0);
        std::fs::create_dir_all(dir.join(literal).parent().unwrap()).unwrap();
        std::fs::rename(dir.join("first"), dir.join(literal)).unwrap();
        let mut node = node_in(&dir, literal).start();
        assert_eq!(value(node.ready(), "key").as_deref(), Some("kept"));
        let log = node.stop().with(0).log;
        assert!(log.contains("exists under this very name"), "{log}");
    }
}

#[test]
fn the_log_file_may_be_a_standard_stream() {
    let dir = scratch();
    let launch = node_on(&dir.join("data")).env("ASPEN_LOG__FILE", "/dev/stderr");
    let log = launch.start().ready_then_stop().with(0).log;
    assert_eq!(log.matches("Ready after").count(), 1, "{log}");
    assert!(!log.contains("log file"), "{log}");
    std::fs::write(dir.join("file"), "").unwrap();
    let line = "echo 'log.file = \"/dev/stdout\"' | aspen-node --config - --data-dir file";
    let failed = shell(&dir, line);
    assert!(failed.out.contains("starts as node 1"), "{failed:?}");
}

#[test]
fn a_client_is_let_in_however_the_token_and_the_endpoints_are_written() {
    let dir = scratch();
    std::fs::write(dir.join("token"), format!("\u{feff}\"{TOKEN}\" \r\n")).unwrap();
    let launch = node_on(&dir.join("data")).env("ASPEN_HTTP__TOKEN_FILE", dir.join("token"));
    let mut node = launch.start();
    let address = node.ready();
    let port = address.port();
    let down = common::node::reserved_address();
    for line in [
        format!("aspenctl --endpoint {address} --token-file token"),
        format!("aspenctl --endpoint {down},:{port} --token-file='~/token' --timeout 1min"),
        format!("aspenctl --endpoint 'HTTP://{address}/' --token-file - <token"),
        format!("ASPENCTL_ENDPOINTS='\"{address}\"\r' aspenctl --token-file token"),
    ] {
        let run = shell(&dir, &format!("{line} put key value"));
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }
    assert_eq!(shell(&dir, "aspenctl --endpoint '' get key").code, 64);
    // A client may have the quotes from the same environment file.
    for (token, status) in [(TOKEN, 200), ("a-token-of-no-client", 401)] {
        let header = format!("Bearer \"{token}\"");
        let headers = [("Authorization", header.as_str())];
        let response = request(address, "GET", "/api/kv/key", &headers);
        assert_eq!(response.status, status);
    }
    node.stop().with(0);
}

#[test]
fn certificates_are_read_as_they_are_saved_and_a_corrupt_one_is_named() {
    let dir = scratch();
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let as_windows = |pem: String| format!("\u{feff}{}", pem.replace('\n', "\r\n"));
    let save = |name: &str, bytes: &[u8]| std::fs::write(dir.join(name), bytes).unwrap();
    let pem = made.cert.pem();
    save("tls.crt", as_windows(pem.clone()).as_bytes());
    let key = as_windows(made.signing_key.serialize_pem());
    save("tls.key", key.as_bytes());
    save("tls.der", made.cert.der());
    let mut lines: Vec<_> = pem.lines().collect();
    lines.remove(2);
    save("damaged.crt", lines.join("\n").as_bytes());
    let mut node = node_on(&dir.join("data"))
        .env("ASPEN_HTTP__TLS_CERTIFICATE", dir.join("tls.crt"))
        .env("ASPEN_HTTP__TLS_KEY", dir.join("tls.key"))
        .start();
    let fetch = format!("aspenctl --endpoint {} put key value", node.ready());
    for line in [
        format!("{fetch} --cacert tls.crt"),
        format!("{fetch} --cacert tls.der"),
        format!("cat damaged.crt tls.crt | {fetch} --cacert /dev/stdin"),
    ] {
        let run = shell(&dir, &line);
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }
    let refused = shell(&dir, &format!("{fetch} --cacert damaged.crt"));
    let named = "damaged.crt: its certificate is corrupt";
    assert!(refused.err.contains(named), "{refused:?}");
    node.stop().with(0);
}
