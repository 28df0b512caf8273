//! The tests with real processes, files, sockets and machines. They are one program, so that those
//! which wait run beside those which compute.
#![allow(clippy::unwrap_used, clippy::expect_used)]

// Its `#[test]` takes the place of Rust's.
#[macro_use]
extern crate common;

mod cluster;
mod compatibility;
mod corruption;
mod linearizability;
mod migration;
mod node;
mod packages;
mod project;
mod systemd;

fn main() -> std::process::ExitCode {
    common::harness::run(&common::harness::Suites {
        first: &[
            "cluster",
            "corruption",
            "node",
            "linearizability",
            "systemd",
            "packages",
        ],
        slow: &["linearizability", "systemd", "packages"],
        weights: &[
            ("cluster", 2),
            ("linearizability", 3),
            ("systemd", 3),
            ("packages", 3),
        ],
    })
}
