//! The settings of the legacy release.

use super::*;
use crate::config::keys::legacy_keys::LEGACY_KEYS;

fn recorded(name: &str) -> String {
    std::fs::read_to_string(common::recorded::file(&format!("settings/{name}"))).unwrap()
}

fn with_variables(mut given: Given, name: &str) -> Given {
    for (name, value) in recorded(name).lines().filter_map(|it| it.split_once('=')) {
        given = given.env(name, value);
    }
    given
}

fn legacy_file(lines: &str) -> Given {
    Given::file(format!("node_id = 1\n{lines}\n"))
}

#[track_caller]
fn assert_refused(given: &Given, words: &str) {
    let problems = given.problems();
    let is_so = matches!(&problems[..], [only] if only.contains(words));
    assert!(is_so, "{words}: {problems:?}");
}

/// Loads as a start does on a data directory of node 7.
fn for_start(given: &Given) -> Result<(LoadedConfig, Vec<ConfigProblem>), ConfigError> {
    let loader = Loader {
        overrides: &given.overrides,
        legacy_flags: &LegacyFlags::default(),
        default_file: &given.path(),
        credential_stores: &[],
        reader: ReadBy::Node,
        stored_id: &|_| Some(7),
    };
    loader.load(given.environment.clone())
}

#[test]
fn every_key_of_a_legacy_file_is_taken_or_ignored() {
    let loaded = Given::file(recorded("every-key.toml")).load().unwrap();
    let translated = Given::file(
        "node = { id = 2, data_dir = 'data/node-2' }\nhttp.listen = '127.0.0.1:22002'\n\
         cluster.storage_backend = 'redb'\nraft = { heartbeat_ms = 499, election_timeout_ms = 1500 }",
    );
    assert_eq!(loaded.settings, translated.settings());
    assert_eq!(loaded.data_dir_in_file(), Some("data/node-2".into()));
    let legacy = loaded.legacy();
    assert_eq!((legacy.actor_port, legacy.files.len()), (Some(22102), 4));
    for file in &legacy.files {
        assert!(file.path.ends_with(file.standard_name), "{file:?}");
    }
    let peers = legacy.discovery.as_ref().unwrap();
    assert!(peers.starts_with("peers in file ") && peers.ends_with(" line 18"));
    let shown = format!("{loaded:?}{}", loaded.report());
    for word in ["cookie, ", "supervision_config.", "by TCP", "to 499 ms"] {
        assert!(shown.contains(word), "{word}: {shown}");
    }
    for secret in ["orchard", "11111111", "22222222", "aspenexample"] {
        assert!(!shown.contains(secret), "{secret}");
    }
}

#[test]
fn legacy_variables_need_no_legacy_file() {
    let given = with_variables(Given::file("log.format = 'json'"), "node.env");
    let loaded = with_variables(given, "moved-files.env").load().unwrap();
    assert_eq!(loaded.settings.raft.election_timeout.as_millis(), 1500);
    let moved = legacy::NamedFile {
        standard_name: "state-machine.redb",
        path: "big/rows.redb".into(),
        named_by: "environment ASPEN_REDB_SM_PATH".into(),
    };
    assert!(loaded.legacy().files.contains(&moved));
    for (name, backend) in [
        ("Persistent", Backend::Redb),
        ("DISK", Backend::Redb),
        ("sql", Backend::Sqlite),
        ("in-memory", Backend::Memory),
    ] {
        let given = Given::nothing().env("ASPEN_STORAGE_BACKEND", name);
        assert_eq!(given.settings().cluster.storage_backend, backend);
    }
}

#[test]
fn empty_lists_of_peers_and_port_0_count_as_not_given() {
    let given = legacy_file("peers = []\nractor_port = 0\niroh.gossip_ticket = ''");
    let legacy = given.load().unwrap().legacy;
    assert_eq!((legacy.discovery, legacy.actor_port), (None, None));
}

#[test]
fn todays_names_override_legacy_names_in_the_same_source() {
    let given = legacy_file("http.listen = '127.0.0.1:2'\nhttp_addr = '127.0.0.1:1'");
    assert_eq!(given.settings().http.listen.port(), 2);
    assert_eq!(given.load().unwrap().contradictions().len(), 1);
}

#[test]
fn only_legacy_settings_lower_the_heartbeat() {
    for (lines, heartbeat) in [
        ("heartbeat_interval_ms = 200", 200),
        ("heartbeat_interval_ms = 500", 333),
        ("election_timeout_min_ms = 300", 99),
    ] {
        let raft = legacy_file(lines).settings().raft;
        assert_eq!(raft.heartbeat.as_millis(), heartbeat);
    }
    let twice = with_variables(legacy_file("heartbeat_interval_ms = 500"), "node.env");
    assert_eq!(twice.load().unwrap().contradictions(), []);
    let own = legacy_file("election_timeout_min_ms = 1500\nraft.heartbeat_ms = 500");
    assert_refused(&own, "less than a third");
}

#[test]
fn a_legacy_variable_must_agree_with_a_legacy_file_on_id_and_directory() {
    let file = || legacy_file("data_dir = 'one'");
    assert_refused(&file().env("ASPEN_NODE_ID", "2"), "FILE line 1 says 1");
    assert_refused(&legacy_file("node.id = 2"), "FILE line 1 says 1");
    let mut other = file().env("ASPEN_DATA_DIR", "two");
    assert_refused(&other, "FILE line 2 says \"one\"");
    other.overrides.data_dir = Some("three".into());
    assert_eq!(other.settings().node.data_dir, Path::new("three"));
    file().env("ASPEN_DATA_DIR", "./one/").settings();
    assert_eq!(file().env("ASPEN_NODE__ID", "2").settings().node.id, 2);
}

#[test]
fn mistakes_are_refused_with_a_hint_and_without_secrets() {
    for (lines, hint) in [
        ("cookei = 'orchard'", "did you mean cookie?"),
        ("cooky = 'orchard'", "ractor_port, cookie, "),
        ("http_adr = ''", "did you mean http_addr?"),
        ("[irho]", "did you mean iroh?"),
        ("iroh.secret_kye = 'orchard'", "did you mean secret_key?"),
        ("iroh.x = 'orchard'", "expected one of secret_key, "),
        ("iroh = 'orchard'", "expected a table"),
        ("[data_dir]", "expected a value"),
        ("secret_key = 'orchard'", "expected it in [iroh]"),
        ("[iroh]\nstorage_backend = 'sqlite'", "above the first"),
        ("[supervision_config]\nlog.file = 'x'", "above the first"),
        ("cluster.storage_backnd = ''", "cluster.storage_backend?"),
        ("cookie = 'orchard", "not valid TOML"),
        ("cookie = 'orchard'\ncookie = 'orchard'", "duplicate key"),
        ("control_backend = 'deterministic'", "mock"),
        ("heartbeat_interval_ms = 'soon'", "expected an integer"),
        ("redb_sm_path = 1", "expected a path"),
    ] {
        let given = legacy_file(lines);
        assert_refused(&given, hint);
        assert!(!given.problems()[0].contains("orchard"), "{lines}");
    }
    assert_refused(&Given::file("nodeid = 1"), "did you mean node_id?");
    assert_refused(&Given::file("http_addr = ''"), "did you mean http.listen?");
    assert_refused(&Given::file("[iroh]"), "node_id at the top");
    assert_refused(&Given::nothing().env("ASPEN_COOKEI", "x"), "ASPEN_COOKIE?");
    let paths = Given::file(recorded("paths-under-cluster.toml")).problems();
    assert_eq!(paths.concat().matches("never counted").count(), 3);
}

#[test]
fn the_lines_that_the_refusal_of_an_open_port_prints_end_the_refusal() {
    for last_table in ["", "[iroh]", "[http]\nmax_connections = 9"] {
        let lines = format!("http_addr = '0.0.0.0:8080'\n{last_table}");
        let (_, conflicts) = for_start(&legacy_file(&lines)).unwrap();
        let (_, added) = conflicts[0].message.split_once('\n').unwrap();
        legacy_file(&format!("{lines}\n{added}")).settings();
    }
    assert!(for_start(&legacy_file("http_addr = '0.0.0.0:8080'\nx = 1")).is_err());
}

#[test]
fn the_stored_id_counts_only_if_no_source_gives_one() {
    let (loaded, _) = for_start(&Given::nothing()).unwrap();
    assert_eq!((loaded.settings.node.id, loaded.adopted_id), (7, Some(7)));
    assert_eq!(loaded.origin("node.id"), "the data directory");
    assert_eq!(loaded.settings.node.data_dir, Path::new("./data/node-1"));
    assert_eq!(for_start(&legacy_file("")).unwrap().0.settings.node.id, 1);
}

#[test]
fn a_rewritten_legacy_file_keeps_its_lines_and_loads_on_sqlite() {
    let both = recorded("minimal.toml") + "[cluster]\nstorage_backend = \"sqlite\"\n";
    let files = ["minimal.toml", "every-key.toml", "after-the-guide.toml"].map(recorded);
    for text in files.into_iter().chain([both, "node_id = 1".into()]) {
        let given = Given::file(&text);
        let mut expected = given.settings();
        expected.cluster.storage_backend = Backend::Sqlite;
        rewrite::record_migration(&given.path(), &rewrite::tests::migrated()).unwrap();
        assert_eq!(given.settings(), expected);
        assert_eq!(given.load().unwrap().contradictions(), []);
        let new = std::fs::read_to_string(given.path()).unwrap();
        let mut new_lines = new.lines();
        for line in text.replace("\"redb\"", "\"sqlite\"").lines() {
            assert!(new_lines.any(|it| it == line), "{line}: {new}");
        }
    }
}

#[test]
fn the_manual_names_each_legacy_setting() {
    let page = include_str!("../../../../../docs/migrate/legacy-reference.md");
    let (_, section) = page.split_once("### All settings\n").unwrap();
    let section = section.split("\n#").next().unwrap();
    for key in LEGACY_KEYS {
        let key_or_table = key.path.split('.').next().unwrap();
        let quoted = format!("`{key_or_table}`");
        assert!(section.contains(&quoted), "{quoted}");
    }
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let path = row.split('`').nth(1).unwrap();
        let key = LEGACY_KEYS.iter().find(|key| key.path == path).expect(path);
        let variable = key.variable();
        let names = key.flags.iter().copied().chain(variable.as_deref());
        for name in names {
            assert!(row.contains(&format!("`{name}`")), "{name}: {row}");
        }
    }
}
