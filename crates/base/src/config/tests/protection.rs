//! TLS, tokens, their sources, and the protection that a non-loopback address needs.

use super::*;

fn wrong(text: &str) -> Vec<String> {
    Given::file(text).problems()
}

#[test]
fn a_non_loopback_address_needs_an_explicit_setting() {
    let open = "[http]\nlisten = \"0.0.0.0:8080\"\n";
    assert_eq!(
        wrong(open),
        [
            "file FILE line 2: http.listen: found \"0.0.0.0:8080\", which other machines can reach, so anyone \
             there could read and write everything; set http.tls_certificate, http.tls_key and http.token, or listen on a \
             loopback address such as \"127.0.0.1:8080\", or set http.insecure = true to accept that"
        ]
    );
    assert!(
        Given::file(open)
            .env("ASPEN_HTTP__INSECURE", "true")
            .settings()
            .http
            .insecure
    );
    for loopback in ["127.8.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
        Given::nothing().env("ASPEN_HTTP_ADDR", loopback).settings();
    }
}

#[test]
fn a_non_loopback_address_is_protected_only_by_both_tls_and_a_token() {
    let open = "[http]\nlisten = \"0.0.0.0:8080\"\n";
    let tls = "tls_certificate = \"c\"\ntls_key = \"k\"\n";
    let token = "token = \"0123456789abcdef\"\n";
    let admin = "admin_token = \"0123456789abcdef\"\n";
    for (given, missing) in [
        (tls.to_owned(), "; set http.token, or"),
        (format!("{tls}{admin}"), "; set http.token, or"),
        (
            token.to_owned(),
            "unencrypted; set http.tls_certificate and http.tls_key, or",
        ),
    ] {
        let problems = wrong(&format!("{open}{given}"));
        assert!(
            problems.len() == 1 && problems[0].contains(missing),
            "{problems:?}"
        );
    }
    let settings = Given::file(format!("{open}{tls}{token}")).settings();
    assert_eq!(settings.http.tls(), Some((Path::new("c"), Path::new("k"))));
    assert_eq!(
        wrong("http.tls_key = \"k\"\n"),
        [
            "file FILE line 1: http.tls_key: found http.tls_key without http.tls_certificate; set both"
        ]
    );
}

#[test]
fn a_secret_that_is_refused_is_not_shown() {
    let expected = "found a value that is not shown, expected 16 to 128 visible ASCII characters, \
                    such as the output of `openssl rand -hex 24`";
    assert_eq!(
        wrong("[http]\ntoken = \"hunter2\"\nadmin_token = \"with a space in it\"\n"),
        [
            format!("file FILE line 2 column 9: http.token: {expected}"),
            format!("file FILE line 3 column 15: http.admin_token: {expected}"),
        ]
    );
}

#[test]
fn a_credential_that_cannot_be_used_is_refused_by_name() {
    let given = Given::nothing();
    let dir = given.dir.path().to_owned();
    std::fs::write(dir.join("http.token"), "short\n").unwrap();
    std::fs::create_dir(dir.join("http.admin_token")).unwrap();
    let problems = given.env("CREDENTIALS_DIRECTORY", dir).problems();
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(
        problems[0]
            .starts_with("credential http.token: http.token: found a value that is not shown")
    );
    assert!(
        problems[1].starts_with("credential http.admin_token: http.admin_token: cannot be read: ")
    );
}

#[test]
fn credentials_win_over_the_file_and_lose_to_the_environment_and_are_never_shown() {
    let [in_file, in_credential, in_environment] = [
        "token-of-the-file",
        "token-of-credential",
        "token-of-environment",
    ];
    let text = format!("[http]\ntoken = \"{in_file}\"\nadmin_token = \"{in_file}\"\n");
    let given = Given::file(text);
    let dir = given.dir.path().to_owned();
    // A trailing line break is removed. Only secret settings are read from credentials.
    for name in ["http.token", "http.admin_token", "node.id"] {
        std::fs::write(dir.join(name), format!("{in_credential}\n")).unwrap();
    }
    let given = given.env("CREDENTIALS_DIRECTORY", dir);
    let given = given.env("ASPEN_HTTP__ADMIN_TOKEN", in_environment);
    let loaded = given.load().unwrap();
    let http = &loaded.settings.http;
    assert_eq!(http.token, Some(Secret::new(in_credential)));
    assert_eq!(http.admin_token, Some(Secret::new(in_environment)));
    assert_eq!(loaded.origin("http.token"), "credential http.token");
    let report = loaded.report();
    let rows = ["http.token", "http.admin_token"].map(|key| {
        let row = report
            .lines()
            .find(|line| line.starts_with(&format!("{key} ")));
        row.unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    });
    assert_eq!(
        rows,
        [
            "http.token = \"(hidden)\" # credential http.token",
            "http.admin_token = \"(hidden)\" # environment ASPEN_HTTP__ADMIN_TOKEN",
        ]
    );
    for secret in [in_file, in_credential, in_environment] {
        assert!(!report.contains(secret), "{report}");
        assert!(!format!("{:?}", loaded.settings).contains(secret));
    }
    assert!(
        loaded
            .contradictions()
            .iter()
            .all(|c| c.given == "\"(hidden)\"")
    );
}

#[test]
fn a_reload_applies_tokens_and_limits_but_not_addresses() {
    let of = |http: &str| Given::file(format!("[http]\n{http}")).settings();
    let tls = "tls_certificate = \"c\"\ntls_key = \"k\"\n";
    let running = of("");
    let restart = |newer: &str| running.changes_that_need_a_restart(&of(newer));
    assert_eq!(
        restart("token = \"0123456789abcdef\"\nmax_connections = 2"),
        [""; 0]
    );
    for newer in ["listen = \"127.0.0.1:1\"", "insecure = true", tls] {
        assert_eq!(restart(newer), ["[http]"], "{newer}");
    }
    let other = tls.replace("\"c\"", "\"d\"");
    assert_eq!(of(tls).changes_that_need_a_restart(&of(&other)), [""; 0]);
    let slower = Given::file("raft.election_timeout_ms = 2000").settings();
    assert_eq!(running.changes_that_need_a_restart(&slower), ["[raft]"]);
}

#[test]
fn a_reload_replaces_peer_secrets_and_certificates_but_does_not_switch_between_them() {
    let of = |cluster: &str| Given::file(format!("[cluster]\n{cluster}")).settings();
    let [old, new] = [
        "b6c5a1f0e7d24938a1b2c3d4e5f60718",
        "f0e7d24938a1b2c3d4e5f60718b6c5a1",
    ];
    let secret = of(&format!("secret = \"{old}\""));
    let both = of(&format!("secret = \"{new}\"\nsecond_secret = \"{old}\""));
    let files = of("tls_certificate = \"c\"\ntls_key = \"k\"\ntls_ca = \"a\"");
    let others = of("tls_certificate = \"d\"\ntls_key = \"l\"\ntls_ca = \"b\"\ntls_crl = \"r\"");
    assert_eq!(secret.changes_that_need_a_restart(&both), [""; 0]);
    assert_eq!(files.changes_that_need_a_restart(&others), [""; 0]);
    for newer in [&files, &of("")] {
        assert_eq!(secret.changes_that_need_a_restart(newer), ["[cluster]"]);
    }
}

#[test]
fn a_second_token_or_secret_needs_a_first() {
    let secret = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
    for key in [
        "http.second_token",
        "http.second_admin_token",
        "cluster.second_secret",
    ] {
        let problems = wrong(&format!("{key} = \"{secret}\""));
        assert_eq!(problems.len(), 1, "{problems:?}");
        let first = key.replace("second_", "");
        let expected = format!("{key}: found {key} without {first}; set both");
        assert!(problems[0].ends_with(&expected), "{problems:?}");
    }
}

#[test]
fn an_address_that_other_nodes_reach_needs_the_secret_or_all_of_tls() {
    let open = "[cluster]\npeer_listen = \"0.0.0.0:7000\"\n";
    assert_eq!(
        wrong(open),
        [
            "file FILE line 2: cluster.peer_listen: found \"0.0.0.0:7000\", which other machines can reach, so \
             anyone there could pose as a node; set cluster.secret to the same value on all nodes, or set all of \
             cluster.tls_certificate, cluster.tls_key, cluster.tls_ca, or listen on a loopback address such as \
             \"127.0.0.1:7000\""
        ]
    );
    let tls = "tls_certificate = \"c\"\ntls_key = \"k\"\ntls_ca = \"a\"\n";
    let secret = "secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n";
    for protection in [secret, tls] {
        Given::file(format!("{open}{protection}")).settings();
    }
    let problems = wrong(&format!("{open}{tls}{secret}"));
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].ends_with("never by both: remove cluster.secret"));
    let problems = wrong(&format!("{open}{}", tls.replace("tls_ca = \"a\"\n", "")));
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(problems.iter().any(|problem| problem.ends_with(
        "cluster.tls_certificate: found a part of the settings for TLS between nodes, expected cluster.tls_ca as well"
    )));
    let loopback = open.replace("0.0.0.0", "127.0.0.1");
    Given::file(loopback).settings();
}

/// Regression test: with a shared secret, the list was accepted and never read, so revoked nodes
/// stayed in the cluster.
#[test]
fn a_revocation_list_is_refused_where_nodes_have_no_certificates() {
    for secret in [
        "",
        "cluster.secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n",
    ] {
        let problems = wrong(&format!("{secret}cluster.tls_crl = \"r\""));
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].ends_with(
            "cluster.tls_crl: found a part of the settings for TLS between nodes, expected \
             cluster.tls_certificate and cluster.tls_key and cluster.tls_ca as well"
        ));
    }
}

#[test]
fn the_secrets_of_a_unit_are_found_where_root_keeps_them() {
    let dir = tempfile::tempdir().unwrap();
    let (etc, store) = (dir.path().join("aspen"), dir.path().join("credstore"));
    for dir in [&etc, &store] {
        std::fs::create_dir(dir).unwrap();
    }
    let default_file = etc.join("config.toml");
    let [plain, instance] = ["of-the-plain-unit", "of-the-instance-a"];
    std::fs::write(store.join("aspen-node.http.token"), plain).unwrap();
    std::fs::write(store.join("aspen-node@a.http.token"), instance).unwrap();
    for (name, token) in [
        ("config", Some(plain)),
        ("a", Some(instance)),
        ("b", None),
        ("../aspen/config", Some(plain)),
        ("../aspen/a", Some(instance)),
    ] {
        let file = etc.join(name).with_extension("toml");
        std::fs::write(&file, "").unwrap();
        let overrides = Overrides {
            config: Some(file),
            ..Overrides::default()
        };
        let stores = [Path::new("/nonexistent"), &store];
        let loaded = load_with(&overrides, [], &default_file, &stores, ReadBy::Client);
        assert_eq!(loaded.unwrap().settings.http.token, token.map(Secret::new));
    }
}
