//! Runs the operator's commands and requests, and returns their reports.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use hyper::Method;
use serde_json::Value;
use tokio::process::Command;

use crate::client::aspen;
use crate::common::Result;
use crate::common::cgroup::Group;
use crate::server::Server;

/// For a member that catches up, `aspenctl` would wait only 30 s.
const TIMEOUT: &str = "--timeout=3600";

/// `aspenctl` and `aspen-migrate`, and the control group in which they run.
pub(super) struct Commands {
    ctl: PathBuf,
    migrate: PathBuf,
    group: Group,
}

impl Commands {
    /// Takes the programs from the directory of `node`.
    pub(super) fn beside(node: &Path, group: Group) -> Result<Self> {
        let [ctl, migrate] = ["aspenctl", "aspen-migrate"].map(|name| node.with_file_name(name));
        for program in [&ctl, &migrate] {
            if !program.is_file() {
                return Err(format!("{} must be beside the node", program.display()).into());
            }
        }
        Ok(Self {
            ctl,
            migrate,
            group,
        })
    }

    /// A command of `aspenctl` that works on files.
    pub(super) async fn ctl(&self, arguments: &[&str]) -> Result<Value> {
        self.run(&self.ctl, arguments).await
    }

    /// A command of `aspenctl` that asks `node`.
    pub(super) async fn ctl_at(&self, node: &Server, arguments: &[&str]) -> Result<Value> {
        let endpoint = format!("--endpoint={}", node.api.url());
        let mut words = vec![endpoint.as_str(), TIMEOUT];
        words.extend(arguments);
        node.while_running(self.ctl(&words)).await
    }

    pub(super) async fn migrate(&self, arguments: &[&str]) -> Result<Value> {
        self.run(&self.migrate, arguments).await
    }

    async fn run(&self, program: &Path, arguments: &[&str]) -> Result<Value> {
        let mut words = self.group.prefix();
        words.push(program.into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(arguments).arg("--json");
        // The caller's settings must not affect the command.
        command.env_clear().stdin(Stdio::null());
        let output = command.kill_on_drop(true).output().await?;
        if !output.status.success() {
            return Err(format!(
                "{} {} ended with {}:\n{}{}",
                program.display(),
                arguments.join(" "),
                output.status,
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr),
            )
            .into());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Sends a request whose response is a short JSON object.
pub(super) async fn ask(node: &Server, method: Method, path: &str) -> Result<Value> {
    let request = async {
        let mut client = aspen::Client::connect(node.api).await?;
        client.drain(method, path).await
    };
    let (_, body) = request.await.map_err(|error| node.with_output(error))?;
    Ok(serde_json::from_slice(&body)?)
}
