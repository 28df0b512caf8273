//! Runs `aspenctl` on the members' machines, through a command such as `ssh {host}`.
//!
//! The arguments are words that no shell changes, and secrets travel on standard input. With `--report`,
//! a member prints its result behind a mark, together with its version. All else on its standard output is
//! ignored: a login script may print anything. Every command begins with a dry run on all members, so a
//! member that gives no fitting report is found before anything stops.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Write as _};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::host_of;
use crate::connection::client::request_in_parallel;
use crate::error::CtlError;
use crate::host::refusal::Refusal;
use crate::output::{self, PROGRESS_MARK, REPORT_MARK};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::values::Secret;
use aspen_base::fs::shell_quote;
use aspen_base::os::exit::Exit;
use aspen_base::os::threads;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How many lines of a command that gave no report are shown.
const LAST_LINES: usize = 5;

/// Parses the value of `--via`.
pub(in crate::host) fn parse_template(text: &str) -> Result<String, String> {
    if !text.contains("{host}") {
        return Err("expected a command with {host} in it, such as 'ssh {host}'".to_owned());
    }
    Ok(text.to_owned())
}

/// The first thing that a command with `--report` does.
pub(crate) fn begin_as_member() -> Result<(), CtlError> {
    output::begin_report();
    // A terminal would echo the secrets, and never pass on the end of the input.
    if io::stdin().is_terminal() {
        let reason = "the command of --via must not allocate a terminal; use ssh -T, and not -t";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    Ok(())
}

/// What a member's command has found or done. `F` has the facts on which the next step depends.
#[derive(Clone, Debug, Deserialize)]
pub(in crate::host) struct MemberReport<F> {
    pub(crate) message: String,
    pub(crate) lines: Vec<String>,
    pub(crate) steps: Vec<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) found: F,
    /// All of it, for `--json`.
    #[serde(skip)]
    pub(crate) whole: Value,
}

#[derive(Deserialize)]
struct FailureReport {
    error: String,
    exit_code: u8,
    /// Set if the command did not begin.
    #[serde(default)]
    problems: Vec<String>,
}

/// By the id of the member's line.
pub(in crate::host) type MemberReports<F> = BTreeMap<u64, MemberReport<F>>;

/// Why a member's command has failed.
#[derive(Debug, PartialEq, Eq)]
struct MemberFailure {
    reason: String,
    exit: u8,
}

/// The machines of some members.
#[derive(Clone, Debug)]
pub(in crate::host) struct RemoteHosts {
    pub(crate) template: String,
    pub(crate) hosts: BTreeMap<u64, String>,
    /// What each command gets on standard input.
    pub(crate) input: Secret,
}

impl RemoteHosts {
    /// Those of all lines of `file`, which each command gets.
    pub(crate) fn of_file(template: &str, file: &ClusterFile) -> Self {
        let hosts = file
            .members
            .iter()
            .map(|(id, line)| (*id, host_of(&line.peer).to_owned()));
        Self {
            template: template.to_owned(),
            hosts: hosts.collect(),
            input: Secret::new(&file.to_text()),
        }
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.hosts.keys().copied().collect()
    }

    /// Their hosts, for a sentence.
    pub(crate) fn hosts_of(&self, ids: &[u64]) -> String {
        Vec::from_iter(ids.iter().map(|id| self.hosts[id].as_str())).join(", ")
    }

    /// Makes a dry run on every machine. Fails with the problems of all.
    pub(crate) fn dry_run<F: DeserializeOwned + Send>(
        &self,
        arguments: &str,
    ) -> Result<MemberReports<F>, CtlError> {
        let (reports, failures) = self.run_all(&self.ids(), &format!("{arguments} --dry-run"))?;
        if failures.is_empty() {
            return Ok(reports);
        }
        let refusals = failures
            .into_iter()
            .map(|MemberFailure { reason, exit }| Refusal::OfMember { reason, exit });
        Err(CtlError::Host(refusals.collect()))
    }

    /// Like [`Self::dry_run`], but leaves out the members that fail.
    pub(crate) fn try_dry_run<F: DeserializeOwned + Send>(
        &self,
        arguments: &str,
    ) -> Result<MemberReports<F>, CtlError> {
        Ok(self
            .run_all(&self.ids(), &format!("{arguments} --dry-run"))?
            .0)
    }

    /// Runs the command on these machines at the same time, and waits for all.
    pub(crate) fn run(&self, ids: &[u64], arguments: &str) -> Result<(), CtlError> {
        let (_, failures) = self.run_all::<Value>(ids, &format!("{arguments} --yes"))?;
        // The members that have only waited for another say least about the cause.
        let cause = failures
            .iter()
            .min_by_key(|failure| failure.exit == Exit::TemporaryFailure.code());
        let Some(cause) = cause else {
            return Ok(());
        };
        Err(CtlError::Partial {
            message: Vec::from_iter(failures.iter().map(|failure| failure.reason.as_str()))
                .join("\n"),
            exit: cause.exit,
        })
    }

    fn run_all<F: DeserializeOwned + Send>(
        &self,
        ids: &[u64],
        arguments: &str,
    ) -> Result<(MemberReports<F>, Vec<MemberFailure>), CtlError> {
        let results = request_in_parallel(ids, |&id| {
            self.run_one(id, arguments)
                .map_err(CtlError::file("run", Path::new("sh")))
        });
        let mut reports = MemberReports::new();
        let mut failures = Vec::new();
        for (id, result) in ids.iter().zip(results) {
            match result?.into_report() {
                Ok(report) => drop(reports.insert(*id, report)),
                Err(MemberFailure { reason, exit }) => {
                    let reason = format!("node {id} on {}: {reason}", self.hosts[id]);
                    failures.push(MemberFailure { reason, exit });
                }
            }
        }
        Ok((reports, failures))
    }

    /// Shows the steps of the command as they happen.
    fn run_one(&self, id: u64, arguments: &str) -> io::Result<EndedCommand> {
        let host = &self.hosts[&id];
        let via = self.template.replace("{host}", &shell_quote::word(host));
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("{via} aspenctl {arguments} --id {id} --report"),
        ]);
        threads::unblock_signals();
        let mut child = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            // A command that has failed, or that needs no input, does not read it.
            let _ = input.write_all(self.input.reveal().as_bytes());
        }
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let mut errors = Vec::new();
        let mut report = None;
        std::thread::scope(|scope| {
            threads::start_in(scope, "via", || {
                for line in lines_of(stderr) {
                    if let Some(line) = line.strip_prefix(PROGRESS_MARK) {
                        output::stderr_line(&format!("{host}: {line}"));
                    } else {
                        errors.push(line);
                    }
                }
            })?;
            let reports = lines_of(stdout)
                .filter_map(|line| Some(line.strip_prefix(REPORT_MARK)?.to_owned()));
            report = reports.last();
            io::Result::Ok(())
        })?;
        Ok(EndedCommand {
            status: child.wait()?,
            report,
            errors,
        })
    }
}

/// How much of each output of a remote command is read. A report has a few kilobytes.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;

fn lines_of(stream: Option<impl Read>) -> impl Iterator<Item = String> {
    let lines = stream
        .into_iter()
        .flat_map(|stream| BufReader::new(stream.take(MAX_OUTPUT_BYTES)).split(b'\n'));
    lines
        .map_while(Result::ok)
        .map(|line| String::from_utf8_lossy(&line).trim_end().to_owned())
}

struct EndedCommand {
    status: ExitStatus,
    /// What follows the mark.
    report: Option<String>,
    /// Its standard error, without the progress.
    errors: Vec<String>,
}

impl EndedCommand {
    fn into_report<F: DeserializeOwned>(self) -> Result<MemberReport<F>, MemberFailure> {
        let Some((version, json)) = self
            .report
            .as_deref()
            .and_then(|report| report.split_once(' '))
        else {
            return Err(self.without_report());
        };
        // The steps of a command may change with each minor release.
        if !version.split('.').take(2).eq(VERSION.split('.').take(2)) {
            return Err(other_version(&format!("of release {version}")));
        }
        let unreadable = |error: serde_json::Error| MemberFailure {
            reason: format!("its report cannot be read: {error}"),
            exit: Exit::TemporaryFailure.code(),
        };
        let whole: Value = serde_json::from_str(json).map_err(unreadable)?;
        if let Ok(failure) = FailureReport::deserialize(&whole) {
            let reason = if failure.problems.is_empty() {
                failure.error
            } else {
                failure.problems.join("\n")
            };
            return Err(MemberFailure {
                reason,
                exit: failure.exit_code,
            });
        }
        let report = MemberReport::deserialize(&whole).map_err(unreadable)?;
        Ok(MemberReport { whole, ..report })
    }

    fn without_report(&self) -> MemberFailure {
        // Earlier releases refuse the command line.
        if self.status.code() == Some(Exit::Usage.code().into()) {
            return other_version("of an earlier release");
        }
        let last_lines = self.errors[self.errors.len().saturating_sub(LAST_LINES)..].join(" ");
        if self.status.success() {
            return MemberFailure {
                reason: format!(
                    "the command of --via ended without a report from aspenctl. It must run its arguments on that host, as 'ssh {{host}}' does. {last_lines}"
                ),
                exit: Exit::Usage.code(),
            };
        }
        MemberFailure {
            reason: format!("the command failed ({}): {last_lines}", self.status),
            exit: Exit::TemporaryFailure.code(),
        }
    }
}

fn other_version(which: &str) -> MemberFailure {
    MemberFailure {
        reason: format!(
            "its aspenctl is {which}, and this one is {VERSION}. Install the same release on all machines"
        ),
        exit: Exit::Config.code(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const REPORT: &str = r#"{"message":"m","lines":[],"steps":["s"],"warnings":[],"found":7}"#;

    /// `script` stands in for ssh.
    fn dry_run(script: &str) -> Result<MemberReports<u64>, CtlError> {
        let remotes = RemoteHosts {
            template: format!("sh -c {} {{host}}", shell_quote::word(script)),
            hosts: BTreeMap::from([(1, "db1".to_owned())]),
            input: Secret::new("hush\n"),
        };
        remotes.dry_run("join -")
    }

    fn reporting(version: &str, json: &str) -> String {
        format!("echo; echo '{REPORT_MARK}{version} {json}'")
    }

    #[test]
    fn a_report_survives_any_output_of_a_login() {
        let noise = r#"printf '{"status":1}\n\377'; printf '\377\n' >&2; seq 100000; seq 100000 >&2; printf end"#;
        let reports =
            dry_run(&format!("{noise}; {}; {noise}", reporting(VERSION, REPORT))).unwrap();
        assert_eq!(reports[&1].found, 7);
    }

    #[test]
    fn the_thread_that_starts_a_command_passes_no_blocked_signal_on() {
        use nix::sys::signal::{SigSet, Signal};
        let remotes = crate::host::samples::remotes();
        let masks = request_in_parallel(&[1], |&id| {
            remotes.run_one(id, "").unwrap();
            Ok(SigSet::thread_get_mask().unwrap())
        });
        assert!(!masks[0].as_ref().unwrap().contains(Signal::SIGINT));
    }

    #[test]
    fn a_report_that_is_missing_or_of_another_release_is_an_error() {
        for (script, part, exit) in [
            ("cat".to_owned(), "without a report", 64),
            ("echo no route >&2; exit 255".to_owned(), "no route", 75),
            ("exit 64".to_owned(), "of an earlier release", 78),
            (reporting("0.99.0", REPORT), "of release 0.99.0", 78),
            (reporting(VERSION, "{}"), "cannot be read", 75),
            (
                reporting(VERSION, r#"{"error":"full","exit_code":74}"#),
                "db1: full",
                74,
            ),
        ] {
            let error = dry_run(&script).unwrap_err();
            let message = error.to_string();
            assert!(
                message.contains(part) && !message.contains("hush"),
                "{message}"
            );
            assert_eq!(error.exit(), exit, "{message}");
        }
    }
}
