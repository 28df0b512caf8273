//! What a plan says about a node's data: its size, and the space and time for a copy.

use indicatif::{DecimalBytes, HumanCount};
use serde_json::json;

use super::{FactSheet, Plan};
use crate::error::CtlError;
use crate::host::facts::start::{Space, StartFacts};
use crate::host::refusal::Refusal;
use crate::output;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::MigrationMode;
use aspen_base::fs::names::parent;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::rows::kind::FileKind;

/// About half of what docs/reference/benchmarks.md has, since a promise that is too short does more harm.
const BYTES_PER_SECOND: u64 = 300_000_000;
const KEYS_PER_SECOND: u64 = 400_000;
/// The steps between the stop and the start, and a start with nothing to convert.
const FIXED_SECONDS: u64 = 2;
/// What a node keeps free on a large volume: docs/operate/disk-space.md.
const USUAL_RESERVE_BYTES: u64 = 100 << 20;
/// From this downtime on, the plan offers the live mode.
const LONG_SECONDS: u64 = 10;

/// About how long a node is down while `data` is copied.
pub(in crate::host) fn seconds_for_copy(data: &DataSummary) -> u64 {
    FIXED_SECONDS + data.bytes / BYTES_PER_SECOND + data.keys / KEYS_PER_SECOND
}

pub(in crate::host) fn add_data(sheet: &mut FactSheet, data: &DataSummary) {
    let dir = parent(&data.state);
    let backend = if data.backend == FileKind::Sqlite {
        "sqlite"
    } else {
        "redb"
    };
    let keys = output::keys(HumanCount(data.keys));
    let text = format!(
        "{keys} on {backend}, {} in {}",
        DecimalBytes(data.bytes),
        dir.display()
    );
    let fields = json!({
        "data_dir": dir.display().to_string(), "backend": backend, "keys": data.keys, "bytes": data.bytes,
    });
    sheet.add("data", &text, fields);
}

/// Fails if the space is short.
pub(in crate::host) fn add_space(sheet: &mut FactSheet, space: &Space) -> Result<(), Refusal> {
    let mut text = format!("{} needed", DecimalBytes(space.needed));
    if let Some(free) = space.free {
        text += &format!(", {} free", DecimalBytes(free));
        if free < space.needed + USUAL_RESERVE_BYTES {
            text += "; with so little left, the node may refuse writes";
        }
    }
    let fields = json!({"needed_bytes": space.needed, "free_bytes": space.free});
    sheet.add("space", &text, fields);
    space.require()
}

pub(in crate::host) fn add_downtime(sheet: &mut FactSheet, seconds: u64, remark: &str) {
    let text = format!("about {seconds} s{remark}");
    sheet.add("downtime", &text, json!({"downtime_seconds": seconds}));
}

/// Adds what a start costs, and the warnings of its dry run. Fails if the node would not start.
pub(in crate::host) fn add_start(
    plan: &mut Plan,
    start: &StartFacts,
    data: Option<&DataSummary>,
    mode: MigrationMode,
) -> Result<(), CtlError> {
    let dry_run = &start.dry_run;
    if !dry_run.errors.is_empty() {
        let problems = dry_run.errors.iter().cloned();
        let refusals = problems.map(|(reason, exit)| Refusal::Start { reason, exit });
        return Err(CtlError::Host(refusals.collect()));
    }
    plan.warnings.extend_from_slice(&dry_run.warnings);
    let Some(data) = data else {
        return Ok(());
    };
    let sheet = &mut plan.found;
    add_data(sheet, data);
    let mut seconds = FIXED_SECONDS;
    let mut remark = "";
    if let Some(space) = &start.space_for_migration {
        // A live start only warns of a lack of space, but its migration could not end.
        add_space(sheet, space)?;
        if mode == MigrationMode::Live {
            remark = "; the node then serves while it migrates";
        } else {
            seconds = seconds_for_copy(data);
        }
        if seconds >= LONG_SECONDS {
            remark = "; with --live, the node serves while it migrates";
        }
    }
    add_downtime(sheet, seconds, remark);
    for (at, step) in dry_run.steps.iter().enumerate() {
        let label = if at == 0 { "the node" } else { "" };
        let fields = json!({"start": dry_run.steps});
        sheet.add(label, &format!("will {step}"), fields);
    }
    Ok(())
}

/// Adds what clients need.
pub(in crate::host) fn add_clients(
    sheet: &mut FactSheet,
    settings: &Settings,
    has_legacy_clients: bool,
) {
    let http = &settings.http;
    let needs_token = http.token.is_some() || !http.clients.is_empty();
    let needs = match (http.tls().is_some(), needs_token) {
        (true, true) => "TLS and a token",
        (true, false) => "TLS",
        (false, true) => "a token",
        (false, false) => "neither TLS nor a token",
    };
    let is_open = http.tls().is_none() && !needs_token;
    let consequence = match (has_legacy_clients, is_open) {
        (false, _) => "",
        (true, true) => ", so legacy clients work",
        (true, false) => ", so legacy clients do not work",
    };
    sheet.add(
        "clients",
        &format!("need {needs}{consequence}"),
        json!({"legacy_clients_work": is_open}),
    );
}
