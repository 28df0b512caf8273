//! `aspen-node --check-config`: prints the effective configuration, and checks it against the credentials
//! and the data that it names. A running node checks less, before each reload.
//!
//! The comparison is the plan of a start, so it reads only a few records, and the node may be running.

use std::io::{self, ErrorKind, Write as _};
use std::net::{SocketAddr, TcpListener};

use super::check_manual_start::data_dir_of_service;
use crate::config::settings::Settings;
use crate::config::values::Backend;
use crate::config::{ConfigError, ConfigProblem, LoadedConfig};
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::detect;
use crate::migration::detect::messages::{self, ExplainedError};
use crate::migration::detect::request::{ConfiguredNode, PlanCaller, StartRequest};
use crate::os::exit::Exit;
use crate::raft;
use crate::service::error::NodeError;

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
            "# Compared with the service's data in {}, but without its variables.\n",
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
    let problem = |key: &str, message| ConfigProblem {
        place: newer.origin(key),
        key: Some(key.to_owned()),
        message,
    };
    let own = &running.node;
    let node = &newer.settings.node;
    let dir = node.data_dir.display();
    let mut problems = Vec::new();
    if own.data_dir != node.data_dir && !durable::is_same_dir(&own.data_dir, &node.data_dir) {
        let is_meant = durable::exists(&DataDir::new(&node.data_dir).start_empty());
        if !durable::has_node_data(&node.data_dir) && !is_meant {
            let message = format!(
                "found {dir}, which has no data; stop the node to move its data there from {}",
                own.data_dir.display()
            );
            problems.push(problem("node.data_dir", message));
        }
    } else {
        if node.id != own.id {
            let message = format!(
                "found {}, but the data in {dir} belongs to node {1}; set node.id = {1}",
                node.id, own.id
            );
            problems.push(problem("node.id", message));
        }
        if newer.settings.cluster.storage_backend == Backend::Redb
            && durable::exists(&DataDir::new(&node.data_dir).sqlite())
        {
            let message = format!("found \"redb\", but the data in {dir} is in SQLite");
            problems.push(problem("cluster.storage_backend", message));
        }
    }
    let listen = newer.settings.http.listen;
    if let Some(error) = why_unusable(listen, running) {
        let message = format!("found {listen}, where this node cannot listen: {error}");
        problems.push(problem("http.listen", message));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(ConfigError::Invalid(problems))
}

/// Why a restart of the node with the settings `running` could not move its API to `address`. A lack of
/// rights does not count, because the unit may grant more by then.
fn why_unusable(mut address: SocketAddr, running: &Settings) -> Option<io::Error> {
    if address == running.http.listen {
        return None;
    }
    // The restart frees these ports.
    if [
        running.http.listen.port(),
        running.cluster.peer_listen.port(),
    ]
    .contains(&address.port())
    {
        address.set_port(0);
    }
    let error = TcpListener::bind(address).err()?;
    matches!(
        error.kind(),
        ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable
    )
    .then_some(error)
}

fn start_errors(loaded: &LoadedConfig) -> Vec<ExplainedError> {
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
