//! Values and files as people type and save them mean the same as their clean form.

use super::*;
use crate::input::encoding::as_windows_saves;

const TOKEN: &str = "0123456789abcdef";
const SECRET: &str = "b6c5a1f0e7d24938a1b2c3d4e5f60718";

fn with(name: &str, value: &str) -> Given {
    let given = Given::nothing().env("ASPEN_HTTP__INSECURE", "true");
    let mut given = given.env("ASPEN_RAFT__ELECTION_TIMEOUT_MS", "5000");
    given.environment.retain(|(set, _)| set != name);
    given.env(name, value)
}

fn warnings(given: &Given) -> Vec<String> {
    let loaded = given.load().unwrap();
    loaded.warnings().map(|(_, warning)| warning).collect()
}

#[test]
fn a_variable_means_the_same_whatever_an_environment_file_leaves_around_it() {
    let members = r#"{ 1 = { peer = "a:1", http = "a:2" } }"#;
    for (name, clean) in [
        ("ASPEN_NODE_ID", "7"),
        ("ASPEN_DATA_DIR", "/srv/aspen"),
        ("ASPEN_HTTP_ADDR", "127.0.0.1:81"),
        ("ASPEN_HTTP__TOKEN", TOKEN),
        ("ASPEN_STORAGE_BACKEND", "redb"),
        ("ASPEN_CLUSTER__JOIN", "true"),
        ("ASPEN_CLUSTER__INITIAL_MEMBERS", members),
        ("ASPEN_RAFT__LOG_KEEP", "2GiB"),
        ("RUST_LOG", "warn,aspen=debug"),
    ] {
        let expected = with(name, clean).settings();
        assert_ne!(expected, with("OTHER", "").settings());
        for form in ["@\r", " @ ", "'@'", "“@”", "\u{feff}@\u{a0}", "'@' # why\r"] {
            let typed = form.replace('@', clean);
            assert_eq!(with(name, &typed).settings(), expected, "{typed:?}");
        }
        let lower = name.to_ascii_lowercase();
        for spelt in [lower, format!("\u{feff}{name} "), name.replace("__", "_")] {
            assert_eq!(with(&spelt, clean).settings(), expected, "{spelt:?}");
        }
    }
    for unset in ["\r", "\"\"", "''"] {
        let given = Given::nothing().env("ASPEN_DATA_DIR", unset);
        assert_eq!(given.settings(), Given::nothing().settings());
    }
    with("aspen_version", "a script's own").settings();
}

#[test]
fn a_line_of_the_file_means_the_same_in_its_usual_spellings() {
    let members = "cluster.initial_members.1 = { peer = 'a:1', http = 'a:2' }";
    for (clean, typed) in [
        ("cluster.storage_backend = 'redb'", "' Redb '"),
        ("cluster.storage_backend = 'sqlite'", "'SQLite3'"),
        ("cluster.sqlite.pool_size = 20", "'20'"),
        ("cluster.join = true", "'yes'"),
        ("cluster.join = true", "1"),
        ("http.listen = '127.0.0.1:81'", "'localhost:81'"),
        ("http.listen = '127.0.0.1:81'", "'http://LocalHost:81/'"),
        ("http.listen = '0.0.0.0:81'", "':81'"),
        ("raft.log_keep = 256000000", "'256MB'"),
        ("raft.election_timeout_ms = 1500", "'1.5s'"),
        ("raft.compare_seconds = 43200", "'12h'"),
        ("raft.compare_seconds = 0", "'never'"),
        (members, "{ Peer = 'http://a:1', HTTP = 'https://a:2/' }"),
    ] {
        let (key, _) = clean.split_once(" = ").unwrap();
        let read = |line: &str| Given::file(format!("http.insecure = true\n{line}\n")).settings();
        assert_eq!(read(&format!("{key} = {typed}")), read(clean), "{typed}");
    }
}

#[test]
fn a_file_means_the_same_however_it_is_saved() {
    let clean = "# Zoë's node\n[cluster]\nstorage_backend = \"redb\" # für heute\n";
    let expected = Given::file(clean).settings();
    assert_eq!(expected.cluster.storage_backend, Backend::Redb);
    let windows = as_windows_saves(&clean.replace('\n', "\r\n"));
    let spelt = [
        clean.replace("[cluster]", "[Cluster]"),
        clean.replace("storage_b", "Storage-B"),
    ];
    for saved in windows.into_iter().chain(spelt.map(String::into_bytes)) {
        assert_eq!(Given::file(&saved).settings(), expected, "{saved:?}");
    }
}

#[test]
fn a_value_with_two_meanings_is_refused_with_the_cause() {
    for (line, cause) in [
        ("http.listen = 8080", "this machine alone or for all"),
        ("http.listen = ':8080'", "which other machines can reach"),
        ("http.max_connections = 1.000", "expected an integer"),
        ("raft.log_keep = '1.500MB'", "separator of thousands"),
        ("cluster.join = True", "not valid TOML"),
        ("http.listen = 127.0.0.1:8080", "needs quotes"),
        ("raft.log_keep = 64MiB", "needs quotes"),
        ("node.id =\u{a0}2", "U+00A0"),
        ("node.data_dir = /srv/aspen", "not valid TOML"),
        ("node.data_dir = “/srv/aspen”", "not valid TOML"),
        ("raft.compare_seconds = '1M'", "minutes or months"),
        ("raft.compare_seconds = '1500ms'", "not a multiple of 1s"),
        ("http.token = '${TOKEN}'", "looks like a placeholder"),
        ("http.token = {{ token }}", "not valid TOML"),
        ("http.token = 0123456789abcdef#2", "not valid TOML"),
    ] {
        let problems = Given::file(line).problems();
        assert!(problems[0].contains(cause), "{line}: {problems:?}");
    }
}

/// Regression: each of these became a directory of that name, with a healthy, empty node.
#[test]
fn a_path_that_a_shell_would_have_changed_is_expanded_or_refused() {
    let home = std::env::home_dir().unwrap();
    for typed in ["~/aspen", "\"~/aspen\""] {
        let settings = with("ASPEN_DATA_DIR", typed).settings();
        assert_eq!(settings.node.data_dir, home.join("aspen"));
    }
    for (typed, cause) in [
        ("$HOME/aspen", "a variable"),
        ("/srv/${name}/aspen", "a variable"),
        ("/srv/node-$ID", "a variable"),
        ("%APPDATA%/aspen", "a variable"),
        ("%h/aspen", "a variable"),
        ("{{ data_dir }}", "a variable"),
        ("/srv/aspen # data", "a comment"),
        // This is what systemd makes of `"/srv/aspen" #data`.
        ("/srv/aspen#data", "a comment"),
        ("\"/srv/aspen", "a quote"),
        ("\"/srv\"/aspen", "a quote"),
        ("~aspen/data", "only a shell expands"),
        ("C:\\aspen", "Windows"),
        (
            "/da\u{200b}ta",
            "the invisible character '\\u{200b}' (U+200B)",
        ),
    ] {
        let problems = with("ASPEN_DATA_DIR", typed).problems();
        assert!(problems[0].contains(cause), "{typed}: {problems:?}");
    }
    for path in ["/data dir/node 1", "/Öl/数据", "/a/100%/it's \"so\" $"] {
        let given = with("ASPEN_DATA_DIR", path);
        assert_eq!(given.settings().node.data_dir, Path::new(path));
        assert_eq!(warnings(&given), [""; 0]);
    }
}

#[test]
fn a_hash_that_may_be_meant_is_used_and_reported_only_in_a_variable() {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join("disk#1")).unwrap();
    let dir = root.path().join("disk#1/new").display().to_string();
    let token = format!("{TOKEN}#shop");
    for (name, value) in [("ASPEN_DATA_DIR", &dir), ("ASPEN_HTTP__TOKEN", &token)] {
        let warnings = warnings(&with(name, value)).concat();
        assert!(warnings.contains("may end in a comment"), "{warnings}");
        assert!(!warnings.contains(TOKEN));
    }
    let file = format!("node.data_dir = '/srv/a#1'\nhttp.token = '{token}'\n");
    assert!(!warnings(&Given::file(file)).concat().contains("comment"));
}

#[test]
fn a_placeholder_that_is_overridden_does_no_harm() {
    let given = Given::file("node.data_dir = '${DATA}'").env("ASPEN_DATA_DIR", "/srv");
    assert_eq!(given.settings().node.data_dir, Path::new("/srv"));
}

#[test]
fn every_secret_can_come_from_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    let [saved, ..] = as_windows_saves(&format!("{SECRET}\r\n"));
    std::fs::write(&file, saved).unwrap();
    let secrets = || keys_and_defaults::KEYS.iter().filter(|key| key.secret);
    let lines = |suffix: &str, value: &str| -> String {
        let line = |key: &keys_and_defaults::Key| format!("{}{suffix} = '{value}'\n", key.path);
        secrets().map(line).collect()
    };
    let expected = Given::file(lines("", SECRET)).settings();
    let named = lines("_file", file.to_str().unwrap());
    assert_eq!(Given::file(&named).settings(), expected);
    let variable = |given: Given, key: &keys_and_defaults::Key| {
        given.env(&format!("{}_FILE", key.env_name()), &file)
    };
    let by_variables = secrets().fold(Given::nothing(), variable);
    assert_eq!(by_variables.settings(), expected);

    let both = Given::file(format!("{named}http.token = '{TOKEN}'")).problems();
    assert!(both[0].contains("found http.token and http.token_file"));
    let mistaken = Given::file(format!("http.token_file = '{TOKEN}'"));
    let problem = &mistaken.problems()[0];
    assert!(problem.contains("No such file") && !problem.contains(TOKEN));
    LoadedConfig::of_local_node([], &mistaken.path()).unwrap();
}

#[test]
fn a_doubtful_secret_is_used_with_a_warning_that_does_not_show_it() {
    let quoted = format!("\"{SECRET}\"");
    for (name, value, warning) in [
        ("ASPEN_HTTP__TOKEN", "/run/secrets/aspen", "path of a file"),
        ("ASPEN_HTTP__TOKEN", "${ASPEN_API_TOKEN}", "placeholder"),
        ("ASPEN_HTTP__TOKEN", "<your-token-here>", "placeholder"),
        ("ASPEN_HTTP__TOKEN", "CHANGE_ME_CHANGE_ME", "placeholder"),
        ("ASPEN_CLUSTER__SECRET", &quoted, "quotes"),
    ] {
        let given = with(name, value);
        let Settings { http, cluster, .. } = given.settings();
        assert_eq!(http.token.or(cluster.secret), Some(Secret::new(value)));
        let report = given.load().unwrap().report();
        assert!(warnings(&given)[0].contains(warning), "{report}");
        assert!(report.contains("# Warning: ") && !report.contains(value));
    }
    let base64 = with("ASPEN_HTTP__TOKEN", "/q3k+Xb/8vTfWm2LJ0ZsYp9A");
    assert_eq!(warnings(&base64), [""; 0]);
}

/// Regression: a token that was appended after a migration was ignored, and the API stayed open.
#[test]
fn a_setting_in_the_note_of_a_migration_is_refused() {
    let text = format!("[http]\n[cluster.migrated]\nfrom = 'redb'\ntoken = '{TOKEN}'\n");
    let problems = Given::file(text).problems();
    let expected =
        "file FILE line 4 column 1: cluster.migrated.token: found a key in the node's note";
    assert!(problems[0].starts_with(expected), "{problems:?}");
}

#[test]
fn an_empty_variable_must_not_leave_a_secret_unset() {
    for name in [
        "ASPEN_HTTP__TOKEN",
        "ASPEN_HTTP__ADMIN_TOKEN_FILE",
        "ASPEN_CLUSTER__SECRET",
    ] {
        let error = Given::nothing().env(name, "").load().unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
    let given = Given::file("http.token = '0123456789abcdef'");
    given.env("ASPEN_HTTP__TOKEN", "").load().unwrap();
}

#[test]
fn an_empty_variable_gets_a_warning_if_it_leaves_a_second_secret_or_the_data_directory_unset() {
    for (file, name, has_warning) in [
        ("", "ASPEN_HTTP__SECOND_TOKEN", true),
        ("", "ASPEN_DATA_DIR", true),
        ("node.data_dir = 'a'", "ASPEN_DATA_DIR", false),
        ("", "RUST_LOG", false),
    ] {
        let loaded = Given::file(file).env(name, "").load().unwrap();
        let is_named = loaded.warnings().any(|(_, text)| text.contains(name));
        assert_eq!(is_named, has_warning, "{name}");
    }
}

#[test]
fn the_scrub_has_the_interval_of_the_comparison_unless_it_is_given_its_own() {
    for (raft, compare, scrub) in [
        ("", 86400, 86400),
        ("compare_seconds = 60", 60, 60),
        ("compare_seconds = 0", 0, 0),
        ("scrub_seconds = '6h'", 86400, 21600),
        ("scrub_seconds = 'never'", 86400, 0),
        ("compare_seconds = 0\nscrub_seconds = 60", 0, 60),
    ] {
        let found = Given::file(format!("[raft]\n{raft}")).settings().raft;
        assert_eq!(found.compare.as_secs(), compare, "{raft}");
        assert_eq!(found.scrub().as_secs(), scrub, "{raft}");
    }
}
