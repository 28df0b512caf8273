//! The programs run with the file, the variables and the flags of the legacy release.

use std::process::Command;

use aspen::internal::service::NodeArguments;
use clap::Parser as _;
use common::client::put;
use common::node::{bare_node, reserved_address};
use common::paths::{ctl_program, node_program};
use common::recorded::{self, Installation};
use nix::sys::signal::Signal;

const NOTICE: &str = "These legacy settings are ignored: ";

/// The exit code and all output of `--check-config` with these flags.
fn check(flags: &str) -> (Option<i32>, String) {
    let mut node = Command::new(node_program());
    node.env_clear().env("ASPEN_CONFIG", "/dev/null");
    // A node without data refuses to form a cluster alone if `--peers` names others.
    node.env("ASPEN_CLUSTER__JOIN", "true");
    let node = node.arg("--check-config").args(flags.split(' '));
    let output = node.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.unwrap())
}

#[test]
fn legacy_command_lines_are_accepted_and_their_secrets_are_not_shown() {
    let lines = std::fs::read_to_string(recorded::file("settings/command-lines.txt")).unwrap();
    for line in lines.lines() {
        assert_eq!(check(line).0, Some(0), "{line}");
    }
    let ignored = "--cookie orchard --iroh-secret-key orchard --ticket orchard --peers 1@orchard \
        --peers 2@orchard --ractor-port 0 --redb-sm-path a --redb-log-path b --iroh-relay-url c \
        --enable-dns-discovery --dns-discovery-url d --enable-pkarr --pkarr-relay-url e";
    let (code, report) = check(ignored);
    assert_eq!(code, Some(0), "{report}");
    let notice = report.split_once(NOTICE).unwrap().1;
    for flag in ignored.split(' ').filter(|word| word.starts_with("--")) {
        assert_eq!(notice.matches(flag).count(), 1, "{flag}: {notice}");
    }
    let parsed = NodeArguments::parse_from(format!("aspen-node {ignored}").split(' '));
    assert!(!format!("{report}{parsed:?}").contains("orchard"));
}

#[test]
fn a_misspelt_flag_and_the_mock_are_refused() {
    let (code, error) = check("--cooky=orchard");
    assert_eq!(code, Some(64));
    assert!(error.contains("'--cookie'") && !error.contains("orchard"));
    assert_eq!(check("--control-backend deterministic").0, Some(78));
}

#[test(slow)]
fn a_legacy_file_serves_for_the_migration_a_reload_aspenctl_and_the_next_start() {
    let installation = Installation::unpack("young");
    let file = installation.config(1);
    let text = std::fs::read_to_string(&file).unwrap();
    let text = text.replace("127.0.0.1:22001", &reserved_address().to_string());
    std::fs::write(&file, format!("storage_backend = \"redb\"\n{text}")).unwrap();
    let launch = || bare_node().cwd(&installation.dir).config(&file);

    let mut node = launch().env("ASPEN_STORAGE_BACKEND", "sqlite").start();
    put(node.ready(), "key", "kept");
    node.signal(Signal::SIGHUP);
    assert!(node.wait_for_notification("READY=1"));
    let mut ctl = Command::new(ctl_program());
    let ctl = ctl.env_clear().env("ASPEN_CONFIG", &file);
    let read = ctl.args(["get", "key"]).output().unwrap();
    assert!(read.stdout.starts_with(b"kept"), "{read:?}");
    let log = node.stop().with(0).log;
    assert!(log.contains("nothing needs a restart"), "{log}");
    assert_eq!(log.matches(NOTICE).count(), 1, "{log}");
    assert!(!log.contains("orchard") && !log.contains("0003e9"), "{log}");

    let log = launch().start().ready_then_stop().log;
    assert!(log.contains("sqlite on http"), "{log}");
}

#[test]
fn the_deprecation_of_redb_names_the_variable_that_chooses_it() {
    let installation = Installation::unpack("young");
    let node = installation.node(1).env("ASPEN_STORAGE_BACKEND", "redb");
    let log = node.start().ready_then_stop().log;
    assert!(log.contains("set ASPEN_STORAGE_BACKEND=sqlite"), "{log}");
}
