//! The files that repeat a table of the code are generated from it, and are up to date.
//! `just generate` writes them.

use std::fmt::Write as _;

use aspen::internal::config::{ANY_ID, KEYS, Key, SettingKind};
use aspen::internal::ctl::CtlArguments;
use aspen::internal::events;
use clap::CommandFactory as _;

/// The keys that the packaged file sets.
const PACKAGED: [&str; 2] = ["cluster.storage_backend", "log.file"];
/// The packaged file's own text ends where its first table begins.
const FIRST_TABLE: &str = "\n[node]\n";

/// Fails unless `generate` leaves the text of the file as it is, or writes the new text.
fn assert_current(name: &str, generate: impl FnOnce(&str) -> String) {
    let path = common::paths::repository().join(name);
    let old = std::fs::read_to_string(&path).unwrap();
    let new = generate(&old);
    match std::env::var_os("ASPEN_TEST_GENERATE") {
        Some(_) => std::fs::write(path, new).unwrap(),
        None => assert!(new == old, "{name} is out of date: run `just generate`"),
    }
}

/// `page` with other rows in the table whose first column has this heading.
fn with_rows(page: &str, heading: &str, rows: impl Iterator<Item = Vec<String>>) -> String {
    let start = page.find(&format!("\n| {heading} |")).unwrap();
    let start = start + page[start..].find("-|\n").unwrap() + "-|\n".len();
    let end = start + page[start..].find("\n\n").unwrap() + 1;
    let rows: String = rows
        .map(|row| format!("| {} |\n", row.join(" | ")))
        .collect();
    [&page[..start], &rows.replace("|  ", "| "), &page[end..]].concat()
}

fn code<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let words = words.into_iter().map(|word| format!("`{word}`"));
    words.collect::<Vec<_>>().join(", ")
}

#[test]
fn the_manual_lists_every_event() {
    let rows = events::ALL.iter().map(|event| {
        let fields = code(event.fields.iter().copied());
        vec![event.name.to_owned(), code([event.id]), fields]
    });
    assert_current("docs/reference/journal.md", |page| {
        with_rows(page, "event", rows)
    });
}

#[test]
fn the_manual_lists_every_key() {
    let rows = KEYS.iter().map(|key| {
        let what = format!("{} {}", key.doc, key.more).trim_end().to_owned();
        vec![code([key.path]), code(key.default), code(key.short), what]
    });
    assert_current("docs/reference/configuration.md", |page| {
        with_rows(page, "key", rows)
    });
}

#[test]
fn the_manual_lists_every_command_of_aspenctl() {
    let program = CtlArguments::command();
    let mut commands: Vec<_> = program.get_subcommands().collect();
    commands.retain(|command| !command.is_hide_set());
    commands.sort_by(|a, b| a.get_name().cmp(b.get_name()));
    let rows = commands.into_iter().map(|command| {
        let purpose = command.get_about().unwrap().to_string();
        vec![code([command.get_name()]), purpose]
    });
    assert_current("docs/reference/aspenctl.md", |page| {
        with_rows(page, "command", rows)
    });
}

#[test]
fn the_packaged_configuration_shows_every_key() {
    assert_current("packaging/config.toml", |old| {
        let mut text = old[..old.find(FIRST_TABLE).unwrap()].to_owned();
        let mut table = "";
        for key in KEYS.iter().filter(|key| !key.path.contains(ANY_ID)) {
            let (its_table, _) = key.path.rsplit_once('.').unwrap();
            let is_table = matches!(key.kind, SettingKind::Members | SettingKind::Record);
            text.push('\n');
            if its_table != table && !is_table {
                table = its_table;
                writeln!(text, "[{table}]").unwrap();
            }
            text += &comments(key);
            text += &setting(key);
        }
        text
    });
}

/// The key's description without its links. A sentence that is only a link is left out.
fn comments(key: &Key) -> String {
    let mut parts = key.more.split("](");
    let mut more = parts.next().unwrap().to_owned();
    more.extend(parts.map(|part| part.split_once(')').unwrap().1));
    let more = more.replace('[', "").replace(". ", ".\n");
    let lines = [key.doc].into_iter().chain(more.lines());
    let lines = lines.filter(|line| !line.starts_with("See "));
    let mut text: String = lines.map(|line| format!("# {line}\n")).collect();
    if key.secret {
        let path = key.path;
        writeln!(
            text,
            "# Better kept as a credential: /etc/credstore/aspen-node.{path}."
        )
        .unwrap();
    }
    text
}

fn setting(key: &Key) -> String {
    let (path, name) = (key.path, key.path.rsplit('.').next().unwrap());
    let value = match (&key.kind, key.default.or(key.example)) {
        (SettingKind::Record, _) => return format!("# [{path}]\n"),
        (SettingKind::Members, _) => {
            let inner = KEYS.iter().filter(|key| key.path.contains(ANY_ID));
            let explain = |key: &Key| {
                format!(
                    "#   {}: {}\n",
                    key.path.rsplit('.').next().unwrap(),
                    key.doc
                )
            };
            let member = |id| {
                format!("#{id} = {{ peer = \"10.0.0.{id}:7000\", http = \"10.0.0.{id}:8080\" }}\n")
            };
            let members: String = (1..=3).map(member).collect();
            return format!(
                "{}#[{path}]\n{members}",
                inner.map(explain).collect::<String>()
            );
        }
        // A real example would be copied to many nodes.
        _ if key.secret => "\"(what `openssl rand -hex 24` prints)\"".to_owned(),
        (SettingKind::Integer(_) | SettingKind::Bool, Some(value)) => value.to_owned(),
        (_, value) => format!("{:?}", value.expect("a default or an example")),
    };
    let comment = if PACKAGED.contains(&path) { "" } else { "#" };
    format!("{comment}{name} = {value}\n")
}
