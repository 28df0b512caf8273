//! What the legacy program itself left; `fixtures/recorded/README.md` tells each story.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::fixture::{Scratch, unpack};
use crate::node::{Launch, bare_node};
use crate::paths::{ctl_program, repository};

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

    /// Name and SHA-256 of the node's files, without the lock file: a start may create it.
    pub fn hashes(&self, id: u64) -> [BTreeMap<String, String>; 2] {
        let mut data = crate::contents(&self.data(id));
        data.remove("aspen.lock");
        [data, crate::contents(&self.dir)]
    }

    /// Runs `script` in the working directory, with Aspen's programs on the path.
    pub fn shell(&self, script: &str) {
        let programs = Path::new(ctl_program()).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell.env(
            "PATH",
            format!("{programs}:{}", std::env::var("PATH").unwrap()),
        );
        let ran = shell.args(["-ec", script]).current_dir(&*self.dir).output();
        assert!(ran.as_ref().unwrap().status.success(), "{script}: {ran:?}");
    }

    /// The node with its own file, on SQLite, and on a port of the kernel's choice.
    pub fn node(&self, id: u64) -> Launch {
        let node = bare_node().cwd(&self.dir).config(&self.config(id));
        node.env("ASPEN_STORAGE_BACKEND", "sqlite")
            .arguments(["--http-addr", "127.0.0.1:0"])
    }
}
