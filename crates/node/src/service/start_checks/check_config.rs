//! `aspen-node --check-config`: prints the effective configuration, and checks it against the credentials,
//! the data and the addresses that it names. A running node checks less, before each reload.
//!
//! The comparison is the plan of a start, so it reads only a few records, and the node may be running.

use std::io::{ErrorKind, Write as _};
use std::path::Path;

use super::check_manual_start::data_dir_of_service;
use super::listeners::{Listener, ports_of_node_in};
use crate::raft;
use crate::service::error::NodeError;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Backend;
use aspen_base::config::{ConfigError, ConfigProblem, LoadedConfig};
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;
use aspen_migration::migration::detect;
use aspen_migration::migration::detect::facts::host_evidence::former_data_dir;
use aspen_migration::migration::detect::messages::{self, ExplainedError};
use aspen_migration::migration::detect::request::{ConfiguredNode, PlanCaller, StartRequest};

/// `warnings` are those about the API's certificate, which the caller has loaded.
pub(in crate::service) fn run(
    mut loaded: LoadedConfig,
    mut warnings: Vec<String>,
) -> Result<(), NodeError> {
    let settings = &loaded.settings;
    if let Some(protection) = settings.cluster.protection() {
        warnings.extend(raft::check_protection(settings.node.id, &protection)?);
    }
    let mut report = loaded.report();
    if let Some((_, dir)) = data_dir_of_service(&loaded) {
        report += &format!(
            "# Compared with the service's data in {}, but without its variables, except for the node's ID.\n",
            dir.display()
        );
        loaded.settings.node.data_dir = dir;
    }
    let mut errors = Vec::new();
    let dir = &loaded.settings.node.data_dir;
    // A shell does not know the directory that systemd gives a service.
    let may_be_elsewhere = loaded.has_default_data_dir() && !durable::has_node_data(dir);
    for error in start_errors(&loaded) {
        match error.exit {
            Exit::Data if may_be_elsewhere => {}
            Exit::Data | Exit::Config => errors.push(error.into()),
            // The service's user may have other rights than this one.
            _ => warnings.push(format!(
                "the data in {} is not fully checked, because this user lacks access to it",
                dir.display()
            )),
        }
    }
    let former_dir = former_data_dir(&loaded);
    // A member may start empty, so the plan can lack this error.
    if errors.is_empty()
        && !may_be_elsewhere
        && let Some(former_dir) = &former_dir
        && let Some(problem) = data_left_behind(former_dir, &loaded)
    {
        errors.push(ConfigError::Invalid(vec![problem]).into());
    }
    // The node may still run in the directory from which its data was copied.
    let dirs = former_dir.iter().chain([dir]);
    let own_ports: Option<Vec<_>> = dirs.map(|dir| ports_of_node_in(dir)).collect();
    let own_ports = own_ports.map(|ports| ports.concat());
    for listener in Listener::required_by(&loaded.settings) {
        match listener.why_unusable_after_restart(own_ports.as_deref().unwrap_or_default()) {
            Some(error) if error.kind() == ErrorKind::AddrInUse && own_ports.is_none() => {
                warnings.push(format!(
                    "{} ({}) is in use, and this check cannot tell whether by this node",
                    listener.address(),
                    listener.key()
                ));
            }
            error => errors.extend(error.map(|it| listener.start_error(it))),
        }
    }
    if let Some(error) = NodeError::combine(errors) {
        return Err(error);
    }
    warnings.dedup();
    for warning in warnings {
        report += &format!("# Warning: {warning}\n");
    }
    // It is not an error if the reader has closed the pipe.
    let _ = std::io::stdout().write_all(report.as_bytes());
    Ok(())
}

/// Fails if the node that runs with the settings `running` could not start again with `newer`.
///
/// This makes no plan, which may open the node's own database: to close it would release the node's locks.
pub(in crate::service) fn require_fit_for_restart(
    running: &Settings,
    newer: &LoadedConfig,
) -> Result<(), ConfigError> {
    let own = &running.node;
    let node = &newer.settings.node;
    let dir = node.data_dir.display();
    let mut problems = Vec::new();
    if own.data_dir != node.data_dir && !durable::is_same_dir(&own.data_dir, &node.data_dir) {
        problems.extend(data_left_behind(&own.data_dir, newer));
    } else {
        if node.id != own.id {
            let message = format!(
                "found {}, but the data in {dir} belongs to node {1}; set node.id = {1}",
                node.id, own.id
            );
            problems.push(problem(newer, "node.id", message));
        }
        if newer.settings.cluster.storage_backend == Backend::Redb
            && durable::exists(&DataDir::new(&node.data_dir).sqlite())
        {
            let message = format!("found \"redb\", but the data in {dir} is in SQLite");
            problems.push(problem(newer, "cluster.storage_backend", message));
        }
    }
    let in_use = Listener::required_by(running);
    let freed = [
        running.http.listen.port(),
        running.cluster.peer_listen.port(),
    ];
    for listener in Listener::required_by(&newer.settings) {
        if !in_use.contains(&listener)
            && let Some(error) = listener.why_unusable_after_restart(&freed)
        {
            let address = listener.address();
            let message = format!("found {address}, where this node cannot listen: {error}");
            problems.push(problem(newer, listener.key(), message));
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(ConfigError::Invalid(problems))
}

/// The problem of a `config` that takes the node from its data in `former_dir` to an empty directory.
fn data_left_behind(former_dir: &Path, config: &LoadedConfig) -> Option<ConfigProblem> {
    let dir = &config.settings.node.data_dir;
    if durable::has_node_data(dir) || durable::exists(&DataDir::new(dir).start_empty()) {
        return None;
    }
    let message = format!(
        "found {}, which has no data; stop the node to move its data there from {}",
        dir.display(),
        former_dir.display()
    );
    Some(problem(config, "node.data_dir", message))
}

fn problem(config: &LoadedConfig, key: &str, message: String) -> ConfigProblem {
    ConfigProblem {
        place: config.origin(key),
        key: Some(key.to_owned()),
        message,
    }
}

pub(super) fn start_errors(loaded: &LoadedConfig) -> Vec<ExplainedError> {
    let settings = &loaded.settings;
    let dir = DataDir::new(&settings.node.data_dir);
    let plan = detect::plan_start(&StartRequest {
        dir: &dir,
        backend: settings.cluster.storage_backend,
        mode: settings.migration.mode,
        caller: PlanCaller::DryRunWhileRunning,
        node: Some(loaded),
    });
    let node = ConfiguredNode::of(loaded);
    let errors = plan.errors.into_iter();
    errors
        .map(|error| messages::explain(error, &dir, &node))
        .collect()
}
