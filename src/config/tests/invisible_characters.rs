//! Invisible characters in settings.

use super::*;

/// A file of settings with Windows line ends made `/data\r` of `/data`: the node began a new store
/// beside the data, and was healthy.
#[test]
fn an_invisible_character_is_refused_by_name_in_every_value() {
    let dir = |value: &str| Given::nothing().env("ASPEN_DATA_DIR", value).problems();
    for (value, shown, invisible) in [
        (
            "/data\r",
            r#""/data\r""#,
            "ends in a carriage return (U+000D)",
        ),
        ("/data ", r#""/data ""#, "ends in a blank (U+0020)"),
        (" /data", r#"" /data""#, "begins with a blank (U+0020)"),
        (
            "/da\u{a0}ta",
            r#""/da\u{a0}ta""#,
            "contains a no-break space (U+00A0)",
        ),
        (
            "/da\u{200b}ta",
            r#""/da\u{200b}ta""#,
            "contains a zero width space (U+200B)",
        ),
        (
            "\u{feff}/data",
            r#""\u{feff}/data""#,
            "begins with a byte order mark (U+FEFF)",
        ),
        (
            "/d\x1b[31m",
            r#""/d\u{1b}[31m""#,
            "contains a control character (U+001B)",
        ),
    ] {
        let expected = format!(
            "environment ASPEN_DATA_DIR: node.data_dir: found {shown}, which {invisible}; remove that, \
             expected a path"
        );
        assert_eq!(dir(value), [expected]);
    }
    let mut given = Given::file(
        "log.file = \"/log\\n\"\n[cluster.initial_members]\n1 = { peer = \"a:1\", http = \"b:2\\u00a0\" }\n",
    )
    .env("STATE_DIRECTORY", "/state\t:/b")
    .env("ASPEN_HTTP__TOKEN", "0123456789abcdef\r");
    given.overrides.http_addr = Some("127.0.0.1:80 ".into());
    let problems = given.problems();
    let named = [
        "log.file: found \"/log\\n\", which ends in a line feed",
        "cluster.initial_members.1.http: found",
        "http.token: found a value that is not shown, which ends in a carriage return",
        "node.data_dir: found \"/state\\t\", which ends in a tab",
        "http.listen: found \"127.0.0.1:80 \", which ends in a blank",
    ];
    for (problem, part) in problems.iter().zip(named) {
        assert!(problem.contains(part), "{problem}");
    }
    assert_eq!(problems.len(), named.len(), "{problems:#?}");

    let mut given = Given::file("node.id = 2");
    given.overrides.config = Some(format!("{}\r", given.path().display()).into());
    let problem = &given.problems()[0];
    assert!(
        problem.starts_with("--config: found") && problem.contains("U+000D"),
        "{problem}"
    );
}

/// A program that reads an environment file may keep such a character in a name. Regression test:
/// the variable was ignored, or the error suggested a name that appeared to be the same.
#[test]
fn an_invisible_character_is_refused_in_a_variable_name() {
    for (name, invisible) in [
        ("\u{feff}ASPEN_DATA_DIR", "begins with a byte order mark"),
        ("ASPEN_DATA_DIR\u{200b}", "ends in a zero width space"),
        ("ASPEN_CLUSTER__SQLITE__POOL_SIZE ", "ends in a blank"),
    ] {
        let problem = &Given::nothing().env(name, "/data").problems()[0];
        assert!(
            problem.contains(&format!("unknown name, which {invisible}")),
            "{problem}"
        );
    }
}

#[test]
fn an_invisible_character_is_refused_in_a_secret_file_unless_it_ends_the_line() {
    let secret = "b6c5a1f0e7d24938a1b2c3d4e5f60718";
    let given = |content: String| {
        let given = Given::nothing();
        let dir = given.dir.path().to_owned();
        std::fs::write(dir.join("cluster.secret"), content).unwrap();
        given.env("CREDENTIALS_DIRECTORY", dir)
    };
    let cluster = given(format!("{secret}\r\n")).settings().cluster;
    assert_eq!(cluster.secret, Some(Secret::new(secret)));
    let problem = &given(format!("\u{feff}{secret}\n")).problems()[0];
    let named = "not shown, which begins with a byte order mark (U+FEFF)";
    assert!(
        problem.contains(named) && !problem.contains(secret),
        "{problem}"
    );
}

/// Non-ASCII letters and spaces between words count as visible.
#[test]
fn a_path_may_contain_every_visible_character() {
    for path in [
        "/data dir/node 1",
        "/Öl/ζ/数据/данные",
        "/a\u{308}",
        "/it's \"so\" $x",
    ] {
        let settings = Given::nothing().env("ASPEN_DATA_DIR", path).settings();
        assert_eq!(settings.node.data_dir, Path::new(path));
    }
}
