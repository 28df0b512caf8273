//! The configuration as packages ship it, as operators check it, and as a
//! migration leaves it.

use std::path::{Path, PathBuf};

use aspen::Backend;
use aspen::internal::config::{
    KEYS, LoadedConfig, Migrated, Overrides, RewriteOutcome, load, record_migration,
};

const TEMPLATE: &str = include_str!("../../../packaging/config.toml");

fn load_file(path: &Path) -> LoadedConfig {
    load(&Overrides::default(), [], path).unwrap()
}

fn write_config(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

/// The template's placeholder for a secret. A real example would be copied to many nodes.
const PLACEHOLDER: &str = " = \"(what `openssl rand -hex 24` prints)\"";

#[track_caller]
fn assert_from_file(loaded: &LoadedConfig, key: &str) {
    let origin = loaded.origin(key);
    assert!(origin.starts_with("file "), "{key}: {origin}");
}

/// The template with its defaults no longer commented out.
fn uncommented() -> String {
    let lines = TEMPLATE.lines().filter(|line| !line.ends_with(PLACEHOLDER));
    let lines = lines.map(|line| match line.strip_prefix('#') {
        Some(rest) if rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[') => rest,
        _ => line,
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_packaged_template_sets_the_backend_and_the_log_file_and_nothing_else() {
    let (_dir, path) = write_config(TEMPLATE);
    let packaged = load_file(&path);
    let without = load_file(Path::new("/nowhere"));
    let mut expected = without.settings;
    expected.log.file = Some("/var/log/aspen/node.log".into());
    assert_eq!(packaged.settings, expected);
    assert_from_file(&packaged, "cluster.storage_backend");
}

#[test]
fn the_commented_out_values_in_the_template_are_the_defaults() {
    let (_dir, path) = write_config(&uncommented());
    let shown = load_file(&path);
    let mut expected = load_file(Path::new("/nowhere")).settings;
    expected.raft.scrub_seconds = Some(expected.raft.compare.as_secs());
    // These show what packages use, and examples.
    expected.http.tls_certificate = Some("/etc/aspen-tls/tls.crt".into());
    expected.http.tls_key = Some("/etc/aspen-tls/tls.key".into());
    expected.cluster.tls_certificate = Some("/etc/aspen-tls/peer.crt".into());
    expected.cluster.tls_key = Some("/etc/aspen-tls/peer.key".into());
    expected.cluster.tls_ca = Some("/etc/aspen-tls/peer-ca.crt".into());
    expected.cluster.tls_crl = Some("/etc/aspen-tls/peer-ca.crl".into());
    expected.node.data_dir = "/var/lib/aspen".into();
    expected.log.file = Some("/var/log/aspen/node.log".into());
    expected.cluster.initial_members = shown.settings.cluster.initial_members.clone();
    assert_eq!(expected.cluster.initial_members.len(), 3);
    assert_eq!(shown.settings, expected);
}

#[test]
fn the_templates_placeholder_for_a_secret_is_refused() {
    let shown = TEMPLATE.lines().filter(|line| line.ends_with(PLACEHOLDER));
    let mut tested = 0;
    for line in shown {
        let line = line.trim_start_matches('#');
        let section = match line.contains("secret =") {
            true => "cluster",
            false => "http",
        };
        let (_dir, path) = write_config(&format!("[{section}]\n{line}\n"));
        let refused = load(&Overrides::default(), [], &path).unwrap_err();
        assert!(
            refused.to_string().contains("not shown"),
            "{line}: {refused}"
        );
        tested += 1;
    }
    assert_eq!(tested, KEYS.iter().filter(|key| key.secret).count());
}

/// `text` without the record of a migration, and the record.
fn split_off_record(text: &str) -> (String, &str) {
    let (before, rest) = text.split_once("# Written by aspen-node after").unwrap();
    let (record, after) = rest.split_once("\n\n").unwrap();
    (format!("{before}{after}"), record)
}

#[test]
fn a_migration_sets_the_backend_in_the_guides_configuration_and_keeps_its_comments() {
    let guide = "# config.toml\n[cluster]\n# Change from 'redb' to 'sqlite'\nstorage_backend = \"redb\"\n\n\
                 # Optional: Configure SQLite-specific settings\n[cluster.sqlite]\n\
                 pool_size = 10  # Number of read connections\n";
    let (_dir, path) = write_config(guide);
    assert_eq!(
        load_file(&path).settings.cluster.storage_backend,
        Backend::Redb
    );
    let migrated = Migrated {
        from: Backend::Redb,
        to: Backend::Sqlite,
        at: "2026-11-22T18:37:34Z".into(),
        fingerprint: "0011".into(),
        keys: 1234,
        last_applied: None,
        backup: "/srv/state-machine.redb.backup-20261122-183734".into(),
        version: "0.1.0".into(),
    };
    assert_eq!(
        record_migration(&path, &migrated).unwrap(),
        RewriteOutcome::Written
    );

    let text = std::fs::read_to_string(&path).unwrap();
    let before = guide.replace("\"redb\"", "\"sqlite\"");
    let (rest, record) = split_off_record(&text);
    assert_eq!(rest, before);
    assert!(
        record.contains("\n[cluster.migrated]\nfrom = \"redb\"\nto = \"sqlite\"\n"),
        "{record}"
    );
    let loaded = load_file(&path);
    assert_eq!(loaded.settings.cluster.storage_backend, Backend::Sqlite);
    assert_from_file(&loaded, "cluster.storage_backend");

    // An operator who rolls back by the guide, with its own `sed` the other way round,
    // still has a valid configuration, and the next migration writes it once more.
    std::fs::write(
        &path,
        text.replace("storage_backend = \"sqlite\"", "storage_backend = \"redb\""),
    )
    .unwrap();
    assert_eq!(
        load_file(&path).settings.cluster.storage_backend,
        Backend::Redb
    );
    assert_eq!(
        record_migration(&path, &migrated).unwrap(),
        RewriteOutcome::Written
    );
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
}

#[test]
fn a_migration_changes_nothing_of_the_packaged_template_but_adds_the_record() {
    let (_dir, path) = write_config(TEMPLATE);
    let migrated = Migrated {
        from: Backend::Redb,
        to: Backend::Sqlite,
        at: "2026-11-22T18:37:34Z".into(),
        fingerprint: "0011".into(),
        keys: 0,
        last_applied: Some(1),
        backup: "b".into(),
        version: "0.1.0".into(),
    };
    let before = load_file(&path).settings;
    assert_eq!(
        record_migration(&path, &migrated).unwrap(),
        RewriteOutcome::Written
    );
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(split_off_record(&text).0, TEMPLATE);
    assert_eq!(load_file(&path).settings, before);
}

#[test]
fn the_report_of_any_configuration_loads_as_the_same_configuration() {
    for text in ["", TEMPLATE, &uncommented()] {
        let (_dir, path) = write_config(text);
        let loaded = load_file(&path);
        let (_other, report) = write_config(&loaded.report());
        assert_eq!(load_file(&report).settings, loaded.settings);
    }
}

#[test]
fn a_very_long_value_is_reported_without_widening_the_other_lines() {
    let dir = common::fixture::scratch();
    let file = dir.join("config.toml");
    let filter = ["aspen=info"; 8_000].join(",");
    std::fs::write(&file, format!("log.filter = \"{filter}\"\n")).unwrap();
    let mut check = std::process::Command::new(common::paths::node_program());
    check
        .args(["--check-config", "--config"])
        .arg(&file)
        .env_clear();
    let run = common::finished(&check.output().unwrap());
    assert_eq!(run.code, 0, "{}", run.err);
    assert!((filter.len()..2 * filter.len()).contains(&run.out.len()));
}
