//! `aspenctl health`: a probe for containers and other supervisors.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use serde_json::json;

use super::cluster::not_ready;
use crate::connection::client::{Client, HttpRequest};
use crate::error::CtlError;
use crate::output;
use aspen_base::config::{ConfigError, DEFAULT_FILE, LoadedConfig};
use aspen_base::protocol::api::responses::Ready;
use aspen_base::telemetry::Chain;

/// Every failure means "not ready", because Docker gives other exit codes than 1 other meanings.
pub(crate) fn health(variables: &[(OsString, OsString)], json: bool) -> Result<bool, CtlError> {
    let problem = problem_of_local_node(variables)
        .unwrap_or_else(|error| Some(format!("cannot be asked: {}", Chain(&error))));
    if json {
        output::json(&json!({"ready": problem.is_none(), "problem": problem}))?;
    } else {
        let state = problem.as_deref().unwrap_or("is ready");
        output::line(&format!("The node {state}"))?;
    }
    Ok(problem.is_none())
}

/// `$ASPENCTL_ENDPOINTS` does not count: another member's response would hide this node's failure.
fn problem_of_local_node(variables: &[(OsString, OsString)]) -> Result<Option<String>, CtlError> {
    let load = |file| LoadedConfig::for_probe(variables.iter().cloned(), Path::new(file));
    let loaded = match load(DEFAULT_FILE) {
        // As in the other commands, a user who may not read the file gets the default address.
        Err(ConfigError::Read { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            load("/dev/null")?
        }
        loaded => loaded?,
    };
    let client = Client::for_probe(&loaded.settings);
    let endpoint = &client.endpoints()[0];
    match client.request_with_short_timeout::<Ready>(endpoint, HttpRequest::get("/readyz")) {
        Ok(_) => Ok(None),
        Err(CtlError::Refused { status: 503, .. }) => Ok(Some(not_ready(&client, endpoint))),
        Err(error) => Ok(Some(format!("does not answer: {}", error.node_message()))),
    }
}
