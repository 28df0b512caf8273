//! What a command says about the data when it is done. This reads the data directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use indicatif::HumanCount;
use serde_json::json;

use super::FactSheet;
use super::figures::add_data;
use crate::host::read_text;
use crate::host::steps::aside::SET_ASIDE;
use aspen_base::fs::durable;
use aspen_base::fs::names::{self, DataDir};
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::migration::history::{Record, Verified};

/// Adds the result of a migration in `dir`: keys, verification and backups.
pub(in crate::host) fn add_migration(sheet: &mut FactSheet, dir: &DataDir) {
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
        let text = format!("{}; they were in SQLite already", HumanCount(data.keys));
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

/// Adds the data that `dir` has now, and where its former data is.
pub(in crate::host) fn add_result(sheet: &mut FactSheet, dir: &DataDir) {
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

pub(in crate::host) fn modified(path: &Path) -> Option<SystemTime> {
    durable::metadata(path).and_then(|it| it.modified()).ok()
}

/// Says "Done" only if no former member serves another cluster. `peers` are those that do, and the command
/// `join` brings them into this one.
pub(in crate::host) fn done_unless_left_behind(
    outcome: &str,
    peers: &BTreeSet<String>,
    what_they_do: &str,
    join: &str,
) -> FactSheet {
    if peers.is_empty() {
        return FactSheet::new(format!("Done. {outcome}"));
    }
    let mut sheet = FactSheet::new(format!(
        "{outcome}\nThe former members at {} {what_they_do}, and writes to them do not reach this \
         one. Stop them, or set their data aside by running this on each: {join}",
        Vec::from_iter(peers.iter().map(String::as_str)).join(", ")
    ));
    sheet.add_fields(json!({"left_behind": peers}));
    sheet
}
