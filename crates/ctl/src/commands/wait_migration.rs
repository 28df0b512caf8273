//! Waits until nodes have migrated to SQLite, in either mode.

use std::time::{Duration, Instant};

use clap::Args;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::maintenance::on_every_endpoint;
use crate::connection::client::{Client, HttpRequest};
use crate::error::CtlError;
use crate::{output, progress};
use aspen_base::protocol::api::responses::LiveMigration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Options of `aspenctl wait-migration`.
#[derive(Args, Debug)]
pub(crate) struct WaitOptions {
    /// Retry a failed live migration, then wait
    #[arg(long)]
    retry: bool,
}

/// What `/health` says of a migration.
#[derive(Deserialize)]
struct MigrationHealth {
    status: String,
    storage: Option<String>,
    migration: Option<LiveMigration>,
    #[serde(flatten)]
    offline: Option<LiveMigration>,
}

/// Waits for every endpoint, for `timeout` seconds in all.
pub(crate) fn wait(
    client: &Client,
    options: &WaitOptions,
    timeout: Option<u64>,
    json: bool,
) -> Result<bool, CtlError> {
    let deadline = timeout.and_then(|it| Instant::now().checked_add(Duration::from_secs(it)));
    let (mut endpoints, mut failures) = (Vec::new(), Vec::new());
    for endpoint in client.endpoints() {
        match options.retry.then(|| retry(client, endpoint)) {
            Some(Err(error)) => failures.push(error),
            _ => endpoints.push(endpoint.clone()),
        }
    }
    on_every_endpoint((endpoints, failures), json, |endpoint| {
        let backend = until_settled(client, endpoint, deadline)?;
        if backend != "sqlite" {
            return Err(CtlError::Precondition(format!(
                "{endpoint} serves from {backend} and does not migrate: set storage_backend = \
                 \"sqlite\", and restart it"
            )));
        }
        if !json {
            output::line(&format!("{endpoint} serves from SQLite"))?;
        }
        Ok(json!({ "backend": backend }))
    })
}

/// Has a node whose live migration has failed try again.
pub(crate) fn retry(client: &Client, endpoint: &str) -> Result<(), CtlError> {
    if health(client, endpoint)?.migration.is_some() {
        client.request_from::<IgnoredAny>(endpoint, HttpRequest::post("/admin/migration", None))?;
    }
    Ok(())
}

/// Waits until the node serves and does not migrate. Returns its backend.
pub(crate) fn until_settled(
    client: &Client,
    endpoint: &str,
    deadline: Option<Instant>,
) -> Result<String, CtlError> {
    let bar = progress::percent();
    loop {
        let health = health(client, endpoint)?;
        let state = match (health.migration.or(health.offline), health.storage) {
            (None, Some(backend)) => return Ok(backend),
            (None, None) => format!("{endpoint}: {}, and not serving", health.status),
            (Some(failed), _) if failed.error.is_some() => {
                return Err(CtlError::Transient(format!("{endpoint}: {failed}")));
            }
            (Some(migration), _) => {
                bar.set_position(migration.percent.into());
                format!("{endpoint}: {migration}")
            }
        };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(CtlError::Transient(format!("gave up waiting for {state}")));
        }
        bar.set_message(state);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// How far the migration at the node's start has come; `None` if none runs.
pub(super) fn migration_progress(client: &Client, endpoint: &str) -> Option<String> {
    Some(health(client, endpoint).ok()?.offline?.to_string())
}

/// The response counts whatever its status is: an offline migration has 503.
fn health(client: &Client, endpoint: &str) -> Result<MigrationHealth, CtlError> {
    let request = HttpRequest::get("/health");
    let body = client.send(endpoint, request)?.body_mut().read_to_vec();
    // The usual way of asking explains a response that is not a node's health.
    serde_json::from_slice(&body.unwrap_or_default())
        .or_else(|_| client.request_from(endpoint, request))
}
