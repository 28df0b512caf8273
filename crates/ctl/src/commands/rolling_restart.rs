//! Restarting all nodes one after another while the cluster serves, also to migrate them.
//!
//! Followers restart first. The leader restarts last, after it has handed leadership over. Only this
//! machine comes after it, because its restart may end this command. Before
//! each restart, `aspenctl` checks that the other voters are reachable, have caught up and are a
//! majority. After the restart, it checks that the node serves and has caught up. It stops at the
//! first check that fails, and may be run again.
//!
//! A rolling migration checks more: before it begins, that every node's dry run succeeds and that
//! all nodes hold the same data; after each restart, that the node serves from SQLite and that all
//! nodes still hold the same data.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use serde::de::IgnoredAny;
use serde_json::json;

use super::cluster::is_ready;
use super::compare_members::compare;
use super::wait_migration::until_settled;
use crate::connection::client::{Client, HttpRequest};
use crate::connection::discover_members::{MemberReports, status_of};
use crate::error::CtlError;
use crate::output;
use aspen_base::net::local_peer::is_local;
use aspen_base::protocol::api::requests::Lead;
use aspen_base::protocol::api::responses::{Failure, Members, MigrationCheck, Ready, Status};

/// The interval between polls of a node.
const PAUSE: Duration = Duration::from_secs(1);

/// Options of `aspenctl rolling-restart` and `rolling-migrate`.
#[derive(Args, Debug)]
pub(crate) struct RollingOptions {
    /// Command that restarts one node, required unless --dry-run is given; {host} and {url} are
    /// replaced by the node's host and URL
    #[arg(long, value_name = "COMMAND", required_unless_present = "dry_run", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    restart: Option<String>,
    /// Run all checks and restart nothing
    #[arg(long)]
    dry_run: bool,
    /// Seconds to wait for each step: until a node may restart, hands leadership over, or is back
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = aspen_base::input::quantity::seconds)]
    timeout: u64,
}

/// Options of `aspenctl rolling-restart`.
#[derive(Args, Debug)]
pub(crate) struct RestartOptions {
    #[command(flatten)]
    rolling: RollingOptions,
    /// Restart only the nodes at the endpoints, not all members
    #[arg(long)]
    only_endpoints: bool,
}

struct Rolling<'a> {
    client: &'a Client,
    options: &'a RollingOptions,
    /// The nodes to restart.
    endpoints: Vec<String>,
    /// Whether this is a rolling migration, in which each node must come back with SQLite.
    migrates: bool,
    /// Whether standard output is reserved for one JSON object at the end.
    json: bool,
}

pub(crate) fn restart(
    client: &Client,
    options: &RestartOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let mut rolling = Rolling::new(client, &options.rolling, false, json);
    if options.only_endpoints {
        client.probe_endpoints()?;
    } else {
        rolling.add_all_members()?;
    }
    let nodes = rolling.check_all_nodes()?;
    // Listing the members needs the admin token. So a missing token is noticed now, and not only at
    // the hand-over of leadership, after the followers have restarted.
    let left_out = rolling.members_without_endpoint(&nodes)?;
    let done = rolling.restart_one_by_one(rolling.endpoints.clone())?;
    let (some, others) = (output::nodes(&done), output::nodes(&left_out));
    let result = match (options.rolling.dry_run, left_out.is_empty()) {
        (true, true) => "All nodes can be restarted; nothing was done".to_owned(),
        (true, false) => format!("Can be restarted: {some}. Left out: {others}; nothing was done"),
        (false, true) => "All nodes are restarted".to_owned(),
        (false, false) => format!("Restarted: {some}. Not restarted: {others}"),
    };
    rolling.finish(&done, &result)
}

pub(crate) fn migrate(
    client: &Client,
    options: &RollingOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let mut rolling = Rolling::new(client, options, true, json);
    rolling.add_all_members()?;
    let nodes = rolling.check_all_nodes()?;
    rolling.require_all_members(&nodes)?;
    let remaining = rolling.dry_run_all()?;
    let precondition = |error: CtlError| CtlError::Precondition(error.to_string());
    rolling.require_same_data().map_err(precondition)?;
    if remaining.is_empty() {
        return rolling.finish(&[], "All nodes serve from SQLite already; nothing was done");
    }
    let done = rolling.restart_one_by_one(remaining)?;
    if options.dry_run {
        rolling.finish(&done, "All nodes can be migrated; nothing was done")
    } else {
        rolling.finish(&done, "All nodes serve from SQLite and hold the same data")
    }
}

impl<'a> Rolling<'a> {
    fn new(client: &'a Client, options: &'a RollingOptions, migrates: bool, json: bool) -> Self {
        Self {
            client,
            options,
            endpoints: client.endpoints().to_vec(),
            migrates,
            json,
        }
    }

    /// Adds the members that the user has not named. Fails unless all of them answer.
    fn add_all_members(&mut self) -> Result<(), CtlError> {
        let survey = MemberReports::of(self.client);
        let survey = survey.map_err(|error| CtlError::Precondition(error.node_message()))?;
        let mut members = survey.all_members(self.client)?;
        members.retain(|endpoint| !self.endpoints.contains(endpoint));
        self.endpoints.extend(members);
        Ok(())
    }

    /// Prints progress. Ignores errors: the restarts must continue even if the reader has gone.
    fn print(&self, text: &str) {
        if self.json {
            return output::stderr_line(text);
        }
        let _ = output::line(text);
    }

    /// Prints the result of a successful run. `done` has the ids of the nodes that were restarted,
    /// or that would be without `--dry-run`.
    fn finish(&self, done: &[u64], text: &str) -> Result<bool, CtlError> {
        self.print(text);
        if self.json {
            output::json(&json!({ "nodes": done, "dry_run": self.options.dry_run }))?;
        }
        Ok(true)
    }

    /// Gets the status of every node, and checks that all may restart.
    fn check_all_nodes(&self) -> Result<Vec<Status>, CtlError> {
        let mut statuses: Vec<Status> = Vec::new();
        for endpoint in &self.endpoints {
            let status = status_of(self.client, endpoint);
            let status = status.map_err(|error| CtlError::Precondition(error.node_message()))?;
            let id = status.node_id;
            // Every node must be healthy: while another node restarts, the majority may need this
            // one. With a single endpoint, no other node restarts.
            let problems = [
                &status.disk_full,
                &status.disk_stalled,
                &status.storage_locked,
                &status.failed,
            ];
            let problem = problems.into_iter().flatten().next();
            if let Some(reason) = problem.filter(|_| self.endpoints.len() > 1) {
                return Err(CtlError::Precondition(format!(
                    "node {id} at {endpoint}: {reason}"
                )));
            }
            if statuses.iter().any(|other| other.node_id == id) {
                return Err(CtlError::Precondition(format!(
                    "{endpoint} is node {id}, and so is another endpoint; give each node once"
                )));
            }
            self.may_restart(endpoint).map_err(|reason| {
                CtlError::Precondition(format!(
                    "node {id} at {endpoint} must not restart now: {reason}"
                ))
            })?;
            let (role, membership) = (&status.role, &status.membership);
            self.print(&format!("Node {id} at {endpoint}: {role}, {membership}"));
            statuses.push(status);
        }
        Ok(statuses)
    }

    /// The members that are not among `nodes`.
    fn members_without_endpoint(&self, nodes: &[Status]) -> Result<Vec<u64>, CtlError> {
        let known: Members = self.client.request(HttpRequest::get("/admin/members"))?;
        let is_asked = |id: &u64| nodes.iter().any(|node| node.node_id == *id);
        let ids = known.members.iter().map(|member| member.id);
        Ok(ids.filter(|id| !is_asked(id)).collect())
    }

    /// Fails unless every member is among `nodes`: a member that is not asked may hold different
    /// data.
    fn require_all_members(&self, nodes: &[Status]) -> Result<(), CtlError> {
        match self.members_without_endpoint(nodes)?.first() {
            None => Ok(()),
            Some(id) => Err(CtlError::Precondition(format!(
                "node {id} is a member, but no endpoint leads to it; add one with --endpoint"
            ))),
        }
    }

    /// Has every node make a dry run. Returns the endpoints of the nodes that must be migrated, or
    /// the problems of all nodes together.
    fn dry_run_all(&self) -> Result<Vec<String>, CtlError> {
        let (mut remaining, mut problems) = (Vec::new(), Vec::new());
        for endpoint in &self.endpoints {
            // An earlier run may have begun a live migration.
            let settled = until_settled(
                self.client,
                endpoint,
                self.options.dry_run.then(Instant::now),
            );
            settled.map_err(|error| CtlError::Precondition(error.node_message()))?;
            let asked = self
                .client
                .request_with_long_timeout(endpoint, HttpRequest::get("/admin/migration"));
            let check: MigrationCheck =
                asked.map_err(|error: CtlError| CtlError::Precondition(error.node_message()))?;
            for warning in &check.warnings {
                output::stderr_line(&format!("Warning for {endpoint}: {warning}"));
            }
            let (backend, keys) = (&check.backend, check.keys);
            if backend == "sqlite" {
                self.print(&format!("{endpoint} serves from SQLite already"));
                continue;
            }
            if backend != "redb" {
                problems.push(format!("{endpoint} serves from {backend}, not from redb"));
            }
            let node_problems = check.problems.iter();
            problems.extend(node_problems.map(|problem| format!("{endpoint}: {problem}")));
            self.print(&format!("{endpoint}: dry run over {keys} keys"));
            remaining.push(endpoint.clone());
        }
        if problems.is_empty() {
            Ok(remaining)
        } else {
            Err(CtlError::Precondition(problems.join("; ")))
        }
    }

    /// Fails unless all nodes hold the same data at one entry of the Raft log.
    fn require_same_data(&self) -> Result<(), CtlError> {
        let compared = compare(self.client, &self.endpoints)?;
        let at = compared.at;
        if !compared.same() {
            return Err(CtlError::Data(format!(
                "the nodes hold different data at entry {at}; `aspenctl digest` shows which, and \
                 \"When members differ\" in operate/troubleshooting.md says what to do"
            )));
        }
        self.print(&format!("  all nodes hold the same data at entry {at}"));
        Ok(())
    }

    /// Restarts the nodes in `remaining`. After a failure, the error names those that are done.
    fn restart_one_by_one(&self, mut remaining: Vec<String>) -> Result<Vec<u64>, CtlError> {
        let mut done: Vec<u64> = Vec::new();
        while !remaining.is_empty() {
            let next = self.take_next(&mut remaining);
            let restarted = next.and_then(|endpoint| self.restart_one(&endpoint, &mut done));
            if let Err(error) = restarted {
                let done: Vec<_> = done.iter().map(u64::to_string).collect();
                let done = if done.is_empty() {
                    "none".to_owned()
                } else {
                    done.join(", ")
                };
                let reason = format!("{}; done so far: {done}", error.node_message());
                return Err(CtlError::Transient(reason));
            }
        }
        Ok(done)
    }

    /// Takes the next node out of `remaining`, in the order that the module's comment gives.
    fn take_next(&self, remaining: &mut Vec<String>) -> Result<String, CtlError> {
        let mut ranks = Vec::new();
        for (at, endpoint) in remaining.iter().enumerate() {
            let status = status_of(self.client, endpoint)?;
            let is_here = is_local((member_host(endpoint, &status), 0));
            ranks.push((is_here, status.role == "leader", at));
        }
        Ok(remaining.remove(ranks.into_iter().min().map_or(0, |(.., at)| at)))
    }

    /// Restarts a node. Adds its id to `done` once it is back and, in a migration, serves from
    /// SQLite. With `--dry-run`, only prints what it would do, and adds the id.
    fn restart_one(&self, endpoint: &str, done: &mut Vec<u64>) -> Result<(), CtlError> {
        let status = status_of(self.client, endpoint)?;
        let id = status.node_id;
        self.print(&format!("Node {id} at {endpoint} ({})", status.role));
        let what = format!("node {id} may restart");
        self.wait_until(&what, || self.may_restart(endpoint))?;
        let mut leads = status.role == "leader";
        if !leads && status_of(self.client, endpoint)?.role == "leader" {
            self.print("  it was elected meanwhile (leader)");
            leads = true;
        }
        let command = self.options.restart.as_deref().unwrap_or_default();
        let command = command
            .replace("{host}", member_host(endpoint, &status))
            .replace("{url}", endpoint);
        if self.options.dry_run {
            if leads {
                self.print("  would hand leadership over");
            }
            if !command.is_empty() {
                self.print(&format!("  would run: {command}"));
            }
            done.push(id);
            return Ok(());
        }
        if leads {
            self.transfer_leadership(endpoint)?;
        }
        self.print(&format!("  {command}"));
        let restart_time = Instant::now();
        // The command's output goes to standard error: it is not a result of `aspenctl`.
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", &command]).stdout(std::io::stderr());
        let exit_status = shell.status();
        let exit_status = exit_status.map_err(CtlError::file("run", Path::new("sh")))?;
        if !exit_status.success() {
            return Err(CtlError::Transient(format!(
                "the command for node {id} failed: {exit_status}"
            )));
        }
        self.wait_until("it serves and has caught up", || {
            self.check_is_back(endpoint, restart_time)
        })?;
        self.print("  back");
        if self.migrates {
            self.require_migrated(id, endpoint)?;
        }
        done.push(id);
        if self.migrates {
            self.require_same_data()
        } else {
            Ok(())
        }
    }

    /// Has the node hand leadership over, and waits until it may restart. If it is elected again
    /// meanwhile, it hands over again.
    fn transfer_leadership(&self, endpoint: &str) -> Result<(), CtlError> {
        let body = json!(Lead { id: None }).to_string();
        let request = HttpRequest::post("/admin/leader", Some(&body));
        self.wait_until("another node leads and this one may restart", || {
            self.may_restart(endpoint)?;
            match status_of(self.client, endpoint) {
                Ok(status) if status.role != "leader" => Ok(()),
                // The handover request may have to be repeated.
                Ok(_) => Err(
                    match self.client.request_from::<IgnoredAny>(endpoint, request) {
                        Ok(_) => "it still leads".to_owned(),
                        Err(error) => error.node_message(),
                    },
                ),
                Err(error) => Err(error.to_string()),
            }
        })?;
        self.print("  leadership handed over");
        Ok(())
    }

    /// A live migration may take as long as it needs, as an offline one may in the restart command.
    fn require_migrated(&self, id: u64, endpoint: &str) -> Result<(), CtlError> {
        let backend = until_settled(self.client, endpoint, None)?;
        match backend.as_str() {
            "sqlite" => Ok(()),
            _ => Err(CtlError::Transient(format!(
                "node {id} has restarted and still serves from {backend}: set storage_backend = \
                 \"sqlite\" in its configuration before it restarts, by hand or in --restart"
            ))),
        }
    }

    /// Waits until `condition` succeeds. After the timeout, fails with the last error of
    /// `condition`.
    fn wait_until(
        &self,
        what: &str,
        condition: impl Fn() -> Result<(), String>,
    ) -> Result<(), CtlError> {
        let began = Instant::now();
        let mut printed = false;
        while let Err(reason) = condition() {
            if began.elapsed() > Duration::from_secs(self.options.timeout) {
                let reason = format!("gave up waiting until {what}: {reason}");
                return Err(CtlError::Transient(reason));
            }
            if !std::mem::replace(&mut printed, true) {
                self.print(&format!("  waiting until {what}"));
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Checks that the cluster can work without the node. The error says why it cannot.
    fn may_restart(&self, endpoint: &str) -> Result<(), String> {
        let request = HttpRequest::get("/readyz?verbose&restart");
        let response = self.client.send(endpoint, request);
        let mut response = response.map_err(|error| error.to_string())?;
        if response.status().is_success() {
            return Ok(());
        }
        let body = response.body_mut().read_to_vec().unwrap_or_default();
        let ready = serde_json::from_slice::<Ready>(&body).ok();
        let not_ready = ready.and_then(|ready| ready.checks?.restart?.message);
        let failure = serde_json::from_slice::<Failure>(&body).ok();
        let failure = failure.map(|failure| failure.error.message.into_owned());
        let unexplained = || format!("it answered {}", response.status());
        Err(not_ready.or(failure).unwrap_or_else(unexplained))
    }

    /// Checks that the node is ready, in a process that began after `restart_time`.
    fn check_is_back(&self, endpoint: &str, restart_time: Instant) -> Result<(), String> {
        let status = status_of(self.client, endpoint).map_err(|error| error.to_string())?;
        if status.uptime_seconds > restart_time.elapsed().as_secs_f64() {
            return Err("it has not restarted: the same process answers".to_owned());
        }
        if is_ready(self.client, endpoint) {
            Ok(())
        } else {
            Err(status.barred.unwrap_or("it is not ready".to_owned()))
        }
    }
}

/// The host of a node. In place of a loopback address, that is the name under which its cluster knows it.
fn member_host<'a>(endpoint: &'a str, status: &'a Status) -> &'a str {
    let is_loopback = |host: &str| {
        let ip = host.parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    let own = status.members.iter().filter(|it| it.id == status.node_id);
    let addresses = own.flat_map(|it| it.http.iter().chain([&it.address]));
    let mut hosts = std::iter::once(endpoint)
        .chain(addresses.map(String::as_str))
        .map(host);
    hosts
        .find(|it| !is_loopback(it) && !it.is_empty())
        .unwrap_or(host(endpoint))
}

/// The host in a URL, without the brackets of IPv6.
fn host(endpoint: &str) -> &str {
    let (_, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let authority = rest.split('/').next().unwrap_or_default();
    match authority
        .strip_prefix('[')
        .and_then(|v6| v6.split_once(']'))
    {
        Some((address, _)) => address,
        None => authority
            .rsplit_once(':')
            .map_or(authority, |(host, _)| host),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ConnectionOptions;

    /// Regression: the deadline overflowed, and `aspenctl` panicked.
    #[test]
    fn the_largest_timeout_is_accepted() {
        let connection = ConnectionOptions {
            endpoints: vec!["http://127.0.0.1:1".to_owned()],
            token_file: None,
            cacert: None,
            timeout: None,
        };
        let client = Client::new(&connection, Vec::new).unwrap();
        let options = RollingOptions {
            restart: None,
            dry_run: true,
            timeout: u64::MAX,
        };
        let rolling = Rolling::new(&client, &options, false, false);
        let readiness = std::cell::Cell::new(Err("not yet".to_owned()));
        rolling
            .wait_until("it is true", || readiness.replace(Ok(())))
            .unwrap();
    }

    #[test]
    fn the_host_has_the_form_that_ssh_accepts() {
        assert_eq!(host("http://10.0.0.1:8080"), "10.0.0.1");
        assert_eq!(host("https://[fd00::1]:8080/x"), "fd00::1");
        assert_eq!(host("http://node-1"), "node-1");
    }
}
