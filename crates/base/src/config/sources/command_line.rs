//! Reads settings from the options of the command line.

use std::ffi::OsString;
use std::path::PathBuf;

use super::fragments::{ConfigSource, Origin};

/// The options of the command line, each value as it was typed.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Configuration file [default: $ASPEN_CONFIG, else /etc/aspen/config.toml where it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// This node's Raft id
    #[arg(long, value_name = "ID")]
    pub node_id: Option<OsString>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<OsString>,
    /// Address of the HTTP API
    #[arg(long, value_name = "IP:PORT")]
    pub http_addr: Option<OsString>,
    /// State machine: sqlite, redb (deprecated) or memory
    #[arg(long, value_name = "BACKEND")]
    pub storage_backend: Option<OsString>,
}

impl ConfigSource {
    /// Reads the options of the command line.
    pub(crate) fn command_line(overrides: &Overrides) -> Self {
        let mut source = Self::default();
        let options = [
            ("--node-id", ["node", "id"], &overrides.node_id),
            ("--data-dir", ["node", "data_dir"], &overrides.data_dir),
            ("--http-addr", ["http", "listen"], &overrides.http_addr),
            (
                "--storage-backend",
                ["cluster", "storage_backend"],
                &overrides.storage_backend,
            ),
        ];
        for (option, path, value) in options {
            if let Some(value) = value {
                source.add_text(&path, value, Origin::CommandLine(option));
            }
        }
        source
    }
}
