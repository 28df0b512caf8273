//! `[http.clients]`.

use super::*;

const SHOP: &str = "[http.clients.shop]\ntoken = \"0123456789abcdef\"\n";

#[test]
fn a_client_is_merged_from_file_and_environment_and_its_token_is_never_shown() {
    let tls = "[http]\nlisten = \"0.0.0.0:1\"\ntls_certificate = \"c\"\ntls_key = \"k\"\n";
    let given = Given::file(format!("{tls}{SHOP}read = [\"\"]\nwrite = [\"shop/*\"]\n"));
    let file = given.dir.path().join("next");
    std::fs::write(&file, "next-0123456789abcdef\n").unwrap();
    let given = given.env("ASPEN_HTTP__CLIENTS__SHOP__SECOND_TOKEN_FILE", file);
    let loaded = given
        .env("ASPEN_HTTP__CLIENTS__SHOP__READ", r#"["a/", "b/"]"#)
        .load()
        .unwrap();
    let (shop, report) = (&loaded.settings.http.clients["shop"], loaded.report());
    assert_eq!(shop.read, ["a/", "b/"]);
    assert_eq!(
        shop.second_token,
        Some(Secret::new("next-0123456789abcdef"))
    );
    assert!(
        report.contains(r#"= ["a/", "b/"]"#) && report.contains("no wildcard"),
        "{report}"
    );
    assert!(report.contains("nobody can make a backup"), "{report}");
    assert!(!report.contains("0123456789abcdef"), "{report}");
}

#[test]
fn a_mistake_in_a_client_is_named_once_with_its_place() {
    for (rest, named) in [
        (
            "read = \"a/\"",
            "line 3 column 1: http.clients.shop.read: found \"a/\", expected a list",
        ),
        ("write = [1]", "expected a list"),
        ("writes = []", "unknown key"),
        ("token_file = \"/dev/null\"", "expected one"),
        ("[http.clients.b]", "without a token"),
        ("[http.clients.b]\nmonitor = true", "without a token"),
        ("[http.clients.b]\ntoken_file = \"/none\"", "cannot read"),
        ("[http.clients.\"a.b\"]\nmonitor = true", "a client's name"),
        ("[[http.clients.b]]", "a table [http.clients.NAME]"),
        ("[http.client.b]", "did you mean http.clients?"),
        (
            "[http]\nadmin_token = \"0123456789abcdef\"",
            "the same token as in http.admin_token",
        ),
        (
            &SHOP.replace("shop", "b"),
            "the same token as in http.clients.b",
        ),
    ] {
        let problems = Given::file(format!("{SHOP}{rest}")).problems();
        assert!(
            problems.len() == 1 && problems[0].contains(named),
            "{rest}: {problems:?}"
        );
    }
}
