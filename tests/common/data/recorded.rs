//! What the legacy program itself left; `fixtures/recorded/README.md` tells each story.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::fixture::{Scratch, unpack};
use crate::node::{Launch, bare_node};
use crate::paths::repository;

/// The path of a recorded file, such as `settings/minimal.toml`.
pub fn file(name: &str) -> PathBuf {
    repository().join("tests/fixtures/recorded").join(name)
}

/// The working directory of one or more legacy nodes.
pub struct Installation {
    pub dir: Scratch,
}

impl Installation {
    pub fn unpack(name: &str) -> Self {
        let dir = unpack(&file(&format!("installations/{name}.tar.zst")), name);
        Self { dir }
    }

    pub fn data(&self, id: u64) -> PathBuf {
        self.dir.join(format!("data/node-{id}"))
    }

    pub fn config(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.toml"))
    }

    /// The rows that must be served after the upgrade.
    pub fn expected(&self) -> BTreeMap<String, String> {
        serde_json::from_slice(&std::fs::read(self.dir.join("expected.json")).unwrap()).unwrap()
    }

    /// The node with its own file, on SQLite, and on a port of the kernel's choice.
    pub fn node(&self, id: u64) -> Launch {
        let node = bare_node().cwd(&self.dir).config(&self.config(id));
        node.env("ASPEN_STORAGE_BACKEND", "sqlite")
            .arguments(["--http-addr", "127.0.0.1:0"])
    }
}
