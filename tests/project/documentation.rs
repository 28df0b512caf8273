//! What the documentation names exists, and what it lists is complete.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use aspen::Exit;
use aspen::internal::config::KEYS;
use aspen::internal::events;
use clap::CommandFactory as _;

/// The pages that are not under `docs/`.
const TOP_PAGES: [&str; 3] = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md"];
/// Options of other programs that the documentation shows.
const FOREIGN: &[&str] = &[
    "--replacefiles",
    "--noscripts",
    "--list",
    "--check",
    "--max-time",
    "--retry",
    "--allow-downgrades",
    "--base",
    "--baseline",
    "--bench",
    "--cacert",
    "--configure",
    "--create",
    "--etag-compare",
    "--etag-save",
    "--example",
    "--keys",
    "--format",
    "--git",
    "--no-default-features",
    "--include-ignored",
    "--install",
    "--key",
    "--locked",
    "--manifest-path",
    "--name",
    "--no-install-recommends",
    "--node",
    "--now",
    "--parents",
    "--pgo",
    "--pipe",
    "--quick",
    "--reference",
    "--release",
    "--rm",
    "--rounds",
    "--rows",
    "--runs",
    "--scenario",
    "--since",
    "--stop-timeout",
    "--test",
    "--update-catalog",
    "--value-bytes",
    "--wait",
];
/// Names that begin with `ASPEN_` and are no configuration key: the path of the file, the mark of a
/// legacy unit, the placeholders for keys, and variables of tests.
const VARIABLES: &[&str] = &[
    "ASPEN_CONFIG",
    "ASPEN_LEGACY_UNIT",
    "ASPEN_SECTION__KEY",
    "ASPEN_HTTP__CLIENTS__SHOP__WRITE",
    "ASPEN_CLUSTER__INITIAL_MEMBERS__1__PEER",
    "ASPEN_CLUSTER__INITIAL_MEMBERS__1__HTTP",
    "ASPEN_REQUIRE_ALL_TESTS",
    "ASPEN_TEST_ALL_CASES",
    "ASPEN_TEST_EXHAUSTIVE",
    "ASPEN_TEST_GENERATE",
    "ASPEN_TEST_LOG",
    "ASPEN_TEST_MAX_RECORDS",
    "ASPEN_TEST_KEEP_FOR_REPAIR",
    "ASPEN_TEST_ONLY",
    "ASPEN_TEST_OTHER_HOSTS",
    "ASPEN_TEST_TIMES",
    "ASPEN_TEST_SEED",
    "ASPEN_TEST_SUITE",
    "ASPEN_TEST_SOAK_MINUTES",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The files in `dir` and in all folders below it.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap();
    let paths = paths.map(|entry| entry.unwrap().path());
    let files = |path: PathBuf| match path.is_dir() {
        true => files_below(&path),
        false => vec![path],
    };
    paths.flat_map(files).collect()
}

/// Every page for people, and its text.
fn pages() -> Vec<(PathBuf, String)> {
    let mut paths: Vec<_> = TOP_PAGES.map(|name| root().join(name)).into();
    let files = files_below(&root().join("docs")).into_iter();
    paths.extend(files.filter(|path| path.extension().is_some_and(|e| e == "md")));
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).unwrap();
        (path, text)
    };
    paths.into_iter().map(read).collect()
}

fn page(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap()
}

/// The longest runs of characters that `belongs` accepts.
fn words(text: &str, belongs: impl Fn(char) -> bool) -> impl Iterator<Item = &str> {
    text.split(move |c| !belongs(c))
        .filter(|word| !word.is_empty())
}

/// What stands between backticks within a line.
fn code(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter(|line| !line.starts_with("```"));
    lines.flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// The cells of every row of the table whose header begins with `first`.
fn table<'a>(text: &'a str, first: &str) -> Vec<Vec<&'a str>> {
    let header = format!("| {first} |");
    let rows = text.lines().skip_while(|line| !line.starts_with(&header));
    let rows = rows.skip(2).take_while(|line| line.starts_with('|'));
    let cells = |row: &'a str| {
        let cells = row.trim_matches('|').split('|');
        cells.map(|cell| cell.trim_matches([' ', '`'])).collect()
    };
    let rows: Vec<_> = rows.map(cells).collect();
    assert!(!rows.is_empty(), "no table begins with {header}");
    rows
}

/// The anchor that a heading gets: lower case, spaces to hyphens, punctuation gone.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = kept
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn every_relative_link_points_to_an_existing_file_and_heading() {
    for (path, text) in pages() {
        for link in text
            .split("](")
            .skip(1)
            .map(|rest| rest.split(')').next().unwrap())
        {
            if link.starts_with("https://") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => path.clone(),
                file => path.parent().unwrap().join(file),
            };
            assert!(target.exists(), "{}: {link}", path.display());
            if !heading.is_empty() {
                let text = std::fs::read_to_string(&target).unwrap();
                let mut headings = text.lines().filter(|line| line.starts_with('#'));
                assert!(
                    headings.any(|line| anchor(line) == heading),
                    "{}: {link}",
                    path.display()
                );
            }
        }
    }
}

/// `source` as a reader sees its messages: on one line, and without the escapes of its strings.
fn as_printed(source: &str) -> String {
    let lines = source.lines().map(|line| {
        let line = line.trim().trim_end_matches('\\').trim_end();
        line.trim_start_matches(['/', '!', '#'])
    });
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    words.join(" ").replace("\\\"", "\"")
}

/// The pages that `text` names, by their path under `docs/`, each with the heading that is named
/// beside it, as in `PAGE, "Heading"`, `"Heading" in PAGE` or `PAGE#anchor`.
fn named_pages(text: &str) -> Vec<(&str, Option<&str>)> {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    let mut named = Vec::new();
    for (dot, extension) in text.match_indices(".md") {
        let end = dot + extension.len();
        let before = text[..dot].trim_end_matches(is_in_path);
        let (path, after) = (&text[before.len()..end], &text[end..]);
        // Not a page: a glob, an option such as `-X.md`, or a longer word.
        if path.starts_with('-') || path == extension || after.starts_with(char::is_alphanumeric) {
            continue;
        }
        let path = match path.split_once("docs/") {
            Some((_, under_docs)) => under_docs,
            None if TOP_PAGES.iter().any(|name| path.ends_with(name)) => continue,
            None => path.trim_start_matches("../"),
        };
        let following = after.strip_prefix(", \"");
        let following = following.and_then(|rest| rest.split('"').next());
        let preceding = before.strip_suffix("\" in ");
        let preceding = preceding.and_then(|rest| rest.rsplit('"').next());
        let ends_anchor = |c: char| !c.is_alphanumeric() && !"#-_".contains(c);
        let linked = after.split(ends_anchor).next();
        let linked = linked.filter(|word| word.starts_with('#'));
        named.push((path, linked.or(following).or(preceding)));
    }
    named
}

/// Whether `name` is the text or the `#anchor` of `heading`.
fn is_named(heading: &str, name: &str) -> bool {
    match name.strip_prefix('#') {
        Some(name) => anchor(heading) == name,
        None => heading.trim_start_matches(['#', ' ']) == name,
    }
}

#[test]
fn pages_and_quoted_headings_are_found_in_source_text() {
    let source = r#"
        "see \"If it \
         fails\" in migrate/a.md, or README.md"
        echo "/usr/share/doc/aspen/docs/operate/b.md, \"Downgrading\"." docs/*.md
        // c.md.
        <a href="../../docs/d.md#lost-quorum">
    "#;
    assert_eq!(
        named_pages(&as_printed(source)),
        [
            ("migrate/a.md", Some("If it fails")),
            ("operate/b.md", Some("Downgrading")),
            ("c.md", None),
            ("d.md", Some("#lost-quorum")),
        ]
    );
}

#[test]
fn every_page_and_heading_that_a_message_alert_or_comment_names_exists() {
    let dirs = [
        "src",
        "crates",
        "packaging",
        "systemd",
        "clients",
        "examples",
    ];
    let mut missing = Vec::new();
    for file in dirs.iter().flat_map(|dir| files_below(&root().join(dir))) {
        // Binary files, such as Python's caches, name no pages.
        let source = String::from_utf8(std::fs::read(&file).unwrap()).unwrap_or_default();
        let text = as_printed(&source);
        for (path, heading) in named_pages(&text) {
            let Ok(page) = std::fs::read_to_string(root().join("docs").join(path)) else {
                missing.push(format!("{}: docs/{path}", file.display()));
                continue;
            };
            let mut headings = page.lines().filter(|line| line.starts_with('#'));
            if let Some(heading) = heading
                && !headings.any(|line| is_named(line, heading))
            {
                missing.push(format!("{}: {heading:?} in {path}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

/// A command and all its subcommands.
fn with_subcommands(command: clap::Command) -> Vec<clap::Command> {
    let own = command.get_subcommands().cloned();
    let own = own.flat_map(with_subcommands).collect::<Vec<_>>();
    std::iter::once(command).chain(own).collect()
}

/// Every program and subcommand.
fn commands() -> Vec<clap::Command> {
    let programs = [
        aspen::internal::service::NodeArguments::command(),
        aspen::internal::cli::MigrateArguments::command(),
        aspen::internal::ctl::CtlArguments::command(),
    ];
    let mut commands: Vec<_> = programs.into_iter().flat_map(with_subcommands).collect();
    commands.iter_mut().for_each(clap::Command::build);
    commands
}

#[test]
fn every_option_belongs_to_one_of_the_programs() {
    let known: BTreeSet<_> = commands()
        .iter()
        .flat_map(|command| command.get_arguments())
        .filter_map(|option| option.get_long().map(|long| format!("--{long}")))
        .collect();
    for (path, text) in pages() {
        for word in words(&text, |c| c.is_ascii_lowercase() || c == '-') {
            let named = word.starts_with("--") && !word.trim_matches('-').is_empty();
            if named && !FOREIGN.contains(&word) {
                assert!(known.contains(word), "{}: {word}", path.display());
            }
        }
    }
}

/// The manual leaves the options to `--help`.
#[test]
fn every_visible_option_has_help_text() {
    for command in commands().iter().filter(|command| !command.is_hide_set()) {
        for option in command.get_arguments() {
            let help = option.get_help().map(ToString::to_string);
            assert!(
                option.is_hide_set() || help.is_some_and(|help| !help.is_empty()),
                "{}: {}",
                command.get_name(),
                option.get_id()
            );
        }
    }
}

#[test]
fn the_exit_codes_are_those_of_the_programs() {
    use Exit::{
        Config, Data, Io, NoInput, Ok, Permission, Software, TargetExists, TemporaryFailure, Usage,
    };
    let all = [
        Ok,
        Usage,
        Data,
        NoInput,
        Software,
        TargetExists,
        Io,
        TemporaryFailure,
        Permission,
        Config,
    ];
    let mut all: BTreeSet<String> = all.map(|exit| exit.code().to_string()).into();
    // Only `aspenctl` has these.
    all.extend(["1", "69"].map(str::to_owned));
    let troubleshooting = page("docs/operate/troubleshooting.md");
    let rows = table(&troubleshooting, "code");
    let listed: BTreeSet<_> = rows.iter().map(|row| row[0].to_owned()).collect();
    assert_eq!(listed, all);
    for (path, text) in pages() {
        for rest in text.split("exit code ").skip(1) {
            let code: String = rest.chars().take_while(char::is_ascii_digit).collect();
            assert!(
                code.is_empty() || all.contains(&code),
                "{}: {code}",
                path.display()
            );
        }
    }
    let unit = page("systemd/aspen-node.service");
    let never = unit
        .lines()
        .find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let never: BTreeSet<_> = never.unwrap().split(' ').collect();
    for row in rows {
        assert_eq!(
            row[3] == "no",
            never.contains(row[0]),
            "restarted after {}?",
            row[0]
        );
    }
}

#[test]
fn every_key_and_variable_that_is_named_exists() {
    let sections: BTreeSet<_> = KEYS
        .iter()
        .filter_map(|key| key.path.split('.').next())
        .collect();
    let mut variables: BTreeSet<String> = VARIABLES.iter().map(|name| (*name).to_owned()).collect();
    variables.extend(KEYS.iter().map(|key| key.env_name()));
    let secrets = KEYS.iter().filter(|key| key.secret);
    variables.extend(secrets.map(|key| key.env_name() + "_FILE"));
    variables.extend(KEYS.iter().filter_map(|key| key.short.map(str::to_owned)));
    // A test of `config` compares this table with the code.
    let legacy = page("docs/migrate/legacy-reference.md");
    let legacy = table(&legacy, "key").into_iter();
    variables.extend(legacy.map(|row| row[1].to_owned()));
    let fields = events::ALL.iter().flat_map(|event| event.fields);
    let fields = fields.chain(&["ASPEN_EVENT"]);
    variables.extend(fields.map(|field| (*field).to_owned()));
    for (path, text) in pages() {
        for word in code(&text).flat_map(|code| words(code, |c| !" []=,".contains(c))) {
            let section = word.split('.').next().unwrap_or_default();
            let dotted = word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._".contains(c));
            if dotted
                && word.contains('.')
                && !["http.clients.NAME", "cluster.toml"].contains(&word)
                && sections.contains(section)
            {
                assert!(
                    KEYS.iter().any(|key| key.path.starts_with(word)
                        || key.secret && word.strip_suffix("_file") == Some(key.path)),
                    "{}: {word}",
                    path.display()
                );
            }
        }
        for word in words(&text, |c| {
            c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_'
        }) {
            let named = word.starts_with("ASPEN_") && word != "ASPEN_";
            assert!(
                !named || variables.contains(word),
                "{}: {word}",
                path.display()
            );
        }
    }
}

#[test]
fn every_documented_event_exists() {
    for (path, text) in pages() {
        for rest in text.split("ASPEN_EVENT=").skip(1) {
            let is_in_name = |c: &char| c.is_ascii_alphanumeric() || *c == '_';
            let name: String = rest.chars().take_while(is_in_name).collect();
            let exists = events::ALL.iter().any(|event| event.name == name);
            assert!(exists, "{}: {name}", path.display());
        }
    }
}

#[test]
fn every_file_that_is_named_is_in_the_tree_or_in_the_data_directory() {
    let in_tree = [
        "src/",
        "crates/",
        "tests/",
        "docs/",
        "benches/",
        "examples/",
        "systemd/",
        "packaging/",
        ".ci/",
    ];
    let layout = include_str!("../../crates/base/src/fs/names.rs");
    for (path, text) in pages() {
        // The source map may be a block, not words between backticks.
        let first = text.lines().filter_map(|line| line.split(' ').next());
        for word in code(&text).chain(first) {
            let word = word.split(' ').next().unwrap();
            if in_tree.iter().any(|dir| word.starts_with(dir)) {
                assert!(root().join(word).exists(), "{}: {word}", path.display());
            }
            // state-machine.db-wal is named as state-machine.db is, with what SQLite adds.
            let stem = ["state-machine", "raft-log", "aspen.", "migrations."];
            if stem.iter().any(|stem| word.starts_with(stem)) {
                let name = base_name(word);
                assert!(
                    layout.contains(&format!("\"{name}\"")),
                    "{}: {word}",
                    path.display()
                );
            }
        }
    }
}

/// The file that `name` lies beside: without what SQLite, a backup or a half-made file adds.
fn base_name(name: &str) -> &str {
    let added = [
        ".aspen-tmp",
        ".aspen-retired",
        ".backup",
        ".set-aside",
        "-wal",
        "-shm",
        "-journal",
    ];
    let end = added.iter().filter_map(|added| name.find(added)).min();
    &name[..end.unwrap_or(name.len())]
}
