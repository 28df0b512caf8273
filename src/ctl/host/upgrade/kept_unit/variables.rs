//! The variables with which this release finds the legacy node's ID, data and address. The releases differ
//! in their defaults, and in how they rank a variable against the file.

use std::collections::BTreeMap;

use super::NO_FILE;
use crate::config::ConfigError;
use crate::config::launch::Launch;
use crate::config::translate::Translation;
use crate::config::values::Backend;
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::upgrade::to_sqlite::choose_sqlite;
use crate::ctl::host::upgrade_record::UpgradeRecord;
use crate::fs::durable;

pub(super) const INSECURE: &str = "ASPEN_HTTP__INSECURE";

/// The names of those that neither release can read.
pub(super) fn unknown(launch: &Launch) -> Vec<String> {
    let mut variables = launch.variables.clone();
    variables.retain(|name, value| {
        let alone = Launch {
            variables: [(name.clone(), value.clone())].into(),
            ..Launch::default()
        };
        Translation::of(&alone).is_ok_and(|read| !read.skipped.is_empty())
    });
    variables.into_keys().collect()
}

/// A wrapper may set the short name again, and the long one overrides it.
pub(super) fn for_sqlite() -> BTreeMap<String, String> {
    let names = ["ASPEN_STORAGE_BACKEND", "ASPEN_CLUSTER__STORAGE_BACKEND"];
    names
        .map(|name| (name.to_owned(), "sqlite".to_owned()))
        .into()
}

/// As few as possible, because each would silently override a later change of the operator's settings.
pub(super) fn choose(
    launch: &Launch,
    record: &UpgradeRecord,
) -> Result<BTreeMap<String, String>, Refusal> {
    let optional = [
        ("ASPEN_NODE__ID", record.node_id.to_string()),
        (
            "ASPEN_NODE__DATA_DIR",
            record.data_dir.display().to_string(),
        ),
        ("ASPEN_HTTP__LISTEN", record.listen.to_string()),
        (INSECURE, "true".to_owned()),
    ];
    let mut chosen = BTreeMap::from(
        optional
            .clone()
            .map(|(name, value)| (name.to_owned(), value)),
    );
    chosen.extend(for_sqlite());
    if record.legacy.config_file.is_none() {
        // The default file is the packaged service's.
        chosen.insert("ASPEN_CONFIG".to_owned(), NO_FILE.to_owned());
    }
    require_same_node(launch, &chosen, record)?;
    for (name, _) in optional {
        let mut fewer = chosen.clone();
        fewer.remove(name);
        if require_same_node(launch, &fewer, record).is_ok() {
            chosen = fewer;
        }
    }
    Ok(chosen)
}

fn require_same_node(
    launch: &Launch,
    more: &BTreeMap<String, String>,
    record: &UpgradeRecord,
) -> Result<(), Refusal> {
    let unit = &record.legacy.unit;
    let mut launch = launch.clone();
    choose_sqlite(&mut launch);
    launch.variables.extend(more.clone());
    let (loaded, conflicts) = launch
        .load(None)
        .map_err(|error| Refusal::settings(unit, &error))?;
    if !conflicts.is_empty() {
        return Err(Refusal::settings(unit, &ConfigError::Invalid(conflicts)));
    }
    let settings = &loaded.settings;
    if settings.node.id != record.node_id
        || !durable::is_same_dir(&settings.node.data_dir, &record.data_dir)
        || settings.http.listen != record.listen
        || settings.cluster.storage_backend != Backend::Sqlite
    {
        let reason = "its flags name another ID, directory, address or backend than the node has. Correct them";
        return Err(Refusal::cannot_keep(unit, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ctl::host::samples;

    #[test]
    fn a_setting_is_fixed_only_where_the_releases_would_differ() {
        for (line, name, value, expected) in [
            ("", "HOME", "/", ""),
            ("", "STATE_DIRECTORY", "/", "ASPEN_NODE__DATA_DIR"),
            ("", "ASPEN_NODE_ID", "2", "ASPEN_NODE__ID"),
            ("", "ASPEN_HTTP_ADDR", "0.0.0.0:1", INSECURE),
            (
                "http_addr = '127.0.0.1:1'",
                "ASPEN_HTTP_ADDR",
                "127.0.0.1:2",
                "ASPEN_HTTP__LISTEN",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("kv.toml"), format!("node_id = 1\n{line}")).unwrap();
            let launch = Launch {
                arguments: vec!["--config=kv.toml".into()],
                variables: [(name.into(), value.into())].into(),
                directory: dir.path().to_owned(),
            };
            let legacy = Translation::of(&launch).unwrap();
            std::fs::create_dir_all(&legacy.data_dir).unwrap();
            let mut record = samples::record("kv-upgraded");
            record.data_dir = legacy.data_dir;
            record.listen = legacy.listen;
            record.legacy.config_file = legacy.file;
            let names = choose(&launch, &record).unwrap().into_keys();
            assert_eq!(
                String::from_iter(names.filter(|name| !name.ends_with("BACKEND"))),
                expected
            );
        }
    }
}
