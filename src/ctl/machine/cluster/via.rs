//! Runs `aspenctl` on the members' machines, through a command such as `ssh {host}`.
//!
//! The arguments are words that no shell changes. A cluster file travels on standard input.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::access::{ClusterAccess, patiently};
use super::host_of;
use crate::config::cluster_file::ClusterFile;
use crate::ctl::commands::compare_members::compare;
use crate::ctl::connection::client::ask_in_parallel;
use crate::ctl::connection::discover_members::Survey;
use crate::ctl::error::CtlError;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::output;
use crate::fs::shell_quote;
use crate::os::exit::Exit;

/// Parses the value of `--via`.
pub(in crate::ctl::machine) fn parse_template(text: &str) -> Result<String, String> {
    if !text.contains("{host}") {
        return Err("expected a command with {host} in it, such as 'ssh {host}'".to_owned());
    }
    Ok(text.to_owned())
}

/// What each member's `aspenctl --json` has printed, by the id of its line.
pub(in crate::ctl::machine) type MemberReports = BTreeMap<u64, Value>;

/// The machines of the members in a cluster file.
#[derive(Clone, Debug)]
pub(in crate::ctl::machine) struct RemoteMachines {
    pub(crate) template: String,
    pub(crate) file: ClusterFile,
}

impl RemoteMachines {
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.file.members.keys().copied().collect()
    }

    pub(crate) fn host(&self, id: u64) -> &str {
        host_of(&self.file.members[&id].peer)
    }

    /// Their hosts, for a sentence.
    pub(crate) fn hosts(&self, ids: &[u64]) -> String {
        ids.iter()
            .map(|id| self.host(*id))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Makes a dry run on every machine. Fails with the obstacles of all.
    pub(crate) fn dry_run(&self, arguments: &str) -> Result<MemberReports, CtlError> {
        let mut reports = MemberReports::new();
        let mut obstacles = Vec::new();
        for id in self.ids() {
            match self.run_one(id, &format!("{arguments} --dry-run")) {
                Ok(report) => drop(reports.insert(id, report)),
                Err(error) => obstacles.push(Refusal::OfMember {
                    why: error.to_string().replace("\nNothing was changed.", ""),
                    exit: error.exit(),
                }),
            }
        }
        if !obstacles.is_empty() {
            return Err(CtlError::Machine(obstacles));
        }
        Ok(reports)
    }

    /// Runs the command on these machines at the same time, and waits for all.
    pub(crate) fn run(&self, ids: &[u64], arguments: &str) -> Result<MemberReports, CtlError> {
        let names: Vec<_> = ids.iter().map(u64::to_string).collect();
        let arguments = format!("{arguments} --yes");
        let results = ask_in_parallel(&names, |id| {
            self.run_one(id.parse().unwrap_or_default(), &arguments)
        });
        let mut reports = MemberReports::new();
        let mut failures = Vec::new();
        for (id, result) in ids.iter().zip(results) {
            match result {
                Ok(report) => drop(reports.insert(*id, report)),
                Err(error) => failures.push(error),
            }
        }
        let Some(first) = failures.first() else {
            return Ok(reports);
        };
        let messages: Vec<_> = failures.iter().map(ToString::to_string).collect();
        Err(CtlError::Partial {
            message: messages.join("\n"),
            exit: first.exit(),
        })
    }

    fn run_one(&self, id: u64, arguments: &str) -> Result<Value, CtlError> {
        let mut child = self.start(id, &format!("{arguments} --json"), Stdio::piped())?;
        if let Some(mut input) = child.stdin.take() {
            // A command that has failed, or that needs no file, does not read it.
            let _ = input.write_all(self.file.to_text().as_bytes());
        }
        self.finish(id, child)
    }

    /// Gives the output of one member's command to another's.
    pub(crate) fn pipe(
        &self,
        (from, sending): (u64, &str),
        (to, receiving): (u64, &str),
    ) -> Result<(), CtlError> {
        let mut sender = self.start(from, &format!("{sending} --yes"), Stdio::null())?;
        let data = sender.stdout.take().map_or_else(Stdio::null, Stdio::from);
        let receiver = self.start(to, &format!("{receiving} --yes --json"), data)?;
        let received = self.finish(to, receiver);
        let sent = self.finish(from, sender);
        received.and(sent).map(drop)
    }

    fn start(&self, id: u64, arguments: &str, input: Stdio) -> Result<Child, CtlError> {
        let via = self
            .template
            .replace("{host}", &shell_quote::word(self.host(id)));
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{via} aspenctl {arguments} --id {id}")]);
        shell
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        shell
            .spawn()
            .map_err(CtlError::file("run", Path::new("sh")))
    }

    /// Shows the steps of the command as they happen, and returns its report.
    fn finish(&self, id: u64, mut child: Child) -> Result<Value, CtlError> {
        let host = self.host(id);
        let mut other_lines = Vec::new();
        for line in child
            .stderr
            .take()
            .into_iter()
            .flat_map(|it| BufReader::new(it).lines().map_while(Result::ok))
        {
            if line.starts_with('[') || line.starts_with("Waiting") {
                output::stderr_line(&format!("{host}: {line}"));
            } else {
                other_lines.push(line);
            }
        }
        let ended = child
            .wait_with_output()
            .map_err(CtlError::file("run", Path::new("sh")))?;
        // A login script may print before the report.
        let printed = String::from_utf8_lossy(&ended.stdout);
        let report: Value = printed
            .lines()
            .rev()
            .find_map(|line| serde_json::from_str(line).ok())
            .unwrap_or_default();
        if ended.status.success() {
            return Ok(report);
        }
        let (why, exit) = match (report["error"].as_str(), report["exit_code"].as_u64()) {
            (Some(why), Some(exit)) => (why.to_owned(), u8::try_from(exit).unwrap_or(1)),
            _ => (
                format!(
                    "the command failed ({}): {}",
                    ended.status,
                    other_lines.join(" ")
                ),
                Exit::TemporaryFailure.code(),
            ),
        };
        Err(CtlError::Partial {
            message: format!("node {id} on {host}: {why}"),
            exit,
        })
    }
}

/// Waits until all members answer, and fails unless they hold the same data.
pub(in crate::ctl::machine) fn compare_data(access: &ClusterAccess) -> Result<(), CtlError> {
    let compared = patiently(|| {
        access.members_now()?;
        let client = access.client()?;
        let endpoints = Survey::of(&client)?.all_members(&client);
        compare(
            &client,
            &endpoints.map_err(|error| CtlError::Transient(error.to_string()))?,
        )
    })?;
    if !compared.same() {
        return Err(CtlError::Data(
            "the members hold different data; aspenctl digest says more".to_owned(),
        ));
    }
    Ok(())
}
