//! What plans and summaries say about a node's data: its size, and the space and time for a copy.

use std::path::Path;
use std::time::SystemTime;

use indicatif::{DecimalBytes, HumanCount};
use serde_json::json;

use crate::config::LoadedConfig;
use crate::config::sections::Sections;
use crate::config::settings::MigrationMode;
use crate::ctl::machine::facts::read_text;
use crate::ctl::machine::plan::{FactSheet, Plan};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::data::SET_ASIDE;
use crate::format::Kind;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::migration::history::{Record, Verified};
use crate::migration::summary::DataSummary;
use crate::service::StartForecast;

/// About half of what docs/benchmarks.md has, since a promise that is too short does more harm.
const BYTES_PER_SECOND: u64 = 300_000_000;
const KEYS_PER_SECOND: u64 = 400_000;
/// The steps between the stop and the start, and a start with nothing to convert.
const FIXED_SECONDS: u64 = 2;
/// From this downtime on, the plan offers the live mode.
const LONG_SECONDS: u64 = 10;

/// About how long a node is down while `data` is copied.
pub(super) fn seconds_for_copy(data: &DataSummary) -> u64 {
    FIXED_SECONDS + data.bytes / BYTES_PER_SECOND + data.keys / KEYS_PER_SECOND
}

pub(super) fn add_data(sheet: &mut FactSheet, data: &DataSummary) {
    let dir = durable::parent(&data.state);
    let engine = if data.engine == Kind::Sqlite {
        "sqlite"
    } else {
        "redb"
    };
    let keys = HumanCount(data.keys);
    let text = format!(
        "{keys} keys on {engine}, {} in {}",
        DecimalBytes(data.bytes),
        dir.display()
    );
    let fields = json!({
        "data_dir": dir.display().to_string(), "backend": engine, "keys": data.keys, "bytes": data.bytes,
    });
    sheet.add("data", &text, fields);
}

/// Adds that `dir` needs so many free bytes. Returns an obstacle if it lacks them.
pub(super) fn add_space(sheet: &mut FactSheet, dir: &Path, needed: u64) -> Option<Refusal> {
    let free = durable::free_space(dir).ok().flatten();
    let mut text = format!("{} needed", DecimalBytes(needed));
    if let Some(free) = free {
        text += &format!(", {} free", DecimalBytes(free));
    }
    sheet.add(
        "space",
        &text,
        json!({"needed_bytes": needed, "free_bytes": free}),
    );
    let found = free.filter(|free| *free < needed)?;
    let dir = dir.to_owned();
    Some(Refusal::Space { dir, needed, found })
}

pub(super) fn add_downtime(sheet: &mut FactSheet, seconds: u64, remark: &str) {
    let text = format!("about {seconds} s{remark}");
    sheet.add("downtime", &text, json!({"downtime_seconds": seconds}));
}

/// Adds what a start with these settings costs, and the warnings of its dry run. Returns its obstacles.
pub(super) fn add_start(
    plan: &mut Plan,
    loaded: &LoadedConfig,
    data: Option<&DataSummary>,
    replaces_running_node: bool,
) -> Vec<Refusal> {
    let forecast = StartForecast::of(loaded, replaces_running_node);
    plan.warnings.extend(forecast.warnings);
    let refusals = forecast.obstacles.into_iter();
    let mut obstacles: Vec<_> = refusals
        .map(|(why, exit)| Refusal::Start { why, exit })
        .collect();
    let Some(data) = data.filter(|_| obstacles.is_empty()) else {
        return obstacles;
    };
    let sheet = &mut plan.found;
    add_data(sheet, data);
    if data.engine == Kind::Sqlite {
        add_downtime(sheet, FIXED_SECONDS, "");
    } else {
        // A live start only warns of a lack of space, but its migration could not end.
        obstacles.extend(add_space(
            sheet,
            &loaded.settings.node.data_dir,
            data.bytes_for_copy(),
        ));
        let seconds = seconds_for_copy(data);
        if loaded.settings.migration.mode == MigrationMode::Live {
            add_downtime(
                sheet,
                FIXED_SECONDS,
                "; the node then serves while it migrates",
            );
        } else if seconds >= LONG_SECONDS {
            add_downtime(
                sheet,
                seconds,
                "; with --live, the node serves while it migrates",
            );
        } else {
            add_downtime(sheet, seconds, "");
        }
    }
    for (at, step) in forecast.steps.iter().enumerate() {
        let label = if at == 0 { "the node" } else { "" };
        sheet.add(
            label,
            &format!("will {step}"),
            json!({"start": forecast.steps}),
        );
    }
    obstacles
}

/// Adds the result of a migration in `dir`: keys, verification and backups.
pub(super) fn add_migration(sheet: &mut FactSheet, dir: &DataDir) {
    let history = read_text(&dir.history()).unwrap_or_default();
    let record = history
        .lines()
        .rev()
        .find_map(|line| serde_json::from_str::<Record>(line).ok());
    if let Some(record) = record {
        let how = match record.verified {
            Verified::Full => "all verified",
            Verified::Sample => "a sample verified",
            Verified::None => "not verified",
        };
        let text = format!("{} copied from redb, {how}", HumanCount(record.keys));
        sheet.add(
            "keys",
            &text,
            json!({"keys": record.keys, "verification": record.verified}),
        );
    } else if let Ok(Some(data)) = DataSummary::read(dir) {
        let text = format!(
            "{}; they were in SQLite already, so there is no copy of them",
            HumanCount(data.keys)
        );
        sheet.add(
            "keys",
            &text,
            json!({"keys": data.keys, "verification": null}),
        );
    }
    let mut backups = durable::list(dir.path()).unwrap_or_default();
    backups.retain(|name| name.to_string_lossy().contains(names::BACKUP_INFIX));
    backups.sort();
    let backups: Vec<_> = backups
        .iter()
        .map(|name| dir.path().join(name).display().to_string())
        .collect();
    for (at, backup) in backups.iter().enumerate() {
        let label = if at == 0 { "backups" } else { "" };
        sheet.add(label, backup, json!({"backups": backups}));
    }
}

/// Adds what clients need, and whether legacy clients have it.
pub(super) fn add_clients(sheet: &mut FactSheet, settings: &Sections) {
    let http = &settings.http;
    let needs_token = http.token.is_some() || !http.clients.is_empty();
    let text = match (http.tls().is_some(), needs_token) {
        (true, true) => "need TLS and a token, so legacy clients do not work",
        (true, false) => "need TLS, so legacy clients do not work",
        (false, true) => "need a token, so legacy clients do not work",
        (false, false) => "need neither TLS nor a token, so legacy clients work",
    };
    let fields = json!({"legacy_clients_work": http.tls().is_none() && !needs_token});
    sheet.add("clients", text, fields);
}

/// Adds the data that `dir` has now, and where its former data is.
pub(super) fn add_result(sheet: &mut FactSheet, dir: &DataDir) {
    if let Ok(Some(data)) = DataSummary::read(dir) {
        add_data(sheet, &data);
    }
    let mut names = durable::list(dir.path()).unwrap_or_default();
    names.retain(|name| name.to_string_lossy().starts_with(SET_ASIDE));
    let paths = names.iter().map(|name| dir.path().join(name));
    if let Some(newest) = paths.max_by_key(|path| modified(path)) {
        let path = newest.display().to_string();
        sheet.add("set aside", &path, json!({"set_aside": path}));
    }
}

pub(super) fn modified(path: &Path) -> Option<SystemTime> {
    durable::metadata(path).and_then(|it| it.modified()).ok()
}
