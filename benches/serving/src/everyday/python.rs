//! The process that runs `libraries.py`. It serves all turns, because its imports take longer than one.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};

use super::laps::TURN;
use super::operations::VALUE_BYTES;
use crate::common::Result;
use crate::data::PREFIX;
use crate::root;
use crate::server::{Peer, Server};

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Library {
    Blocking,
    Asyncio,
    /// It has only asyncio, so it is the reference for both.
    Aetcd,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Function {
    Get,
    Put,
    Batch,
    Update,
    Lock,
    LockInTurn,
    Watch,
    List,
    Mirror,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct PythonCall {
    pub(super) library: Library,
    pub(super) function: Function,
    /// The number of threads or tasks.
    pub(super) at_once: u32,
}

/// Starts with the first turn, so that the other rows need no Python.
pub(super) struct Python {
    script: PathBuf,
    process: Option<Child>,
}

impl Python {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            script: dir.join("libraries.py"),
            process: None,
        }
    }

    fn start(&self) -> Result<Child> {
        std::fs::write(&self.script, include_str!("libraries.py"))?;
        // PYTHONPATH can name another version of the library.
        let library = std::env::var_os("PYTHONPATH")
            .map_or_else(|| root().join("clients/python"), PathBuf::from);
        let mut command = Command::new("python3");
        command
            .arg("-B")
            .arg(&self.script)
            .env("PYTHONPATH", library);
        command
            .env_remove("ASPENCTL_CACERT")
            .env_remove("ASPENCTL_TOKEN_FILE");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(command.kill_on_drop(true).spawn()?)
    }

    pub(super) async fn time(
        &mut self,
        server: &Server,
        call: PythonCall,
        amount: u64,
    ) -> Result<f64> {
        let turn = json!({
            "library": if server.peer == Peer::Etcd { Library::Aetcd } else { call.library },
            "function": call.function,
            "port": server.api.port,
            "at_once": call.at_once,
            "amount": amount,
            "seconds": TURN.as_secs_f64(),
            "prefix": PREFIX,
            "value_bytes": VALUE_BYTES,
        });
        let process = match self.process.take() {
            Some(process) => process,
            None => self.start()?,
        };
        let process = self.process.insert(process);
        let input = process.stdin.as_mut().ok_or("no pipe")?;
        input.write_all(format!("{turn}\n").as_bytes()).await?;
        let output = BufReader::new(process.stdout.as_mut().ok_or("no pipe")?);
        let seconds = output.lines().next_line().await?;
        Ok(seconds
            .ok_or("Python has failed; it needs httptools and aetcd")?
            .parse()?)
    }
}
