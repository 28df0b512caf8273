//! Every flag, key, variable, route, field, metric and event that the last release offered is still there.
//!
//! That release's list is `offered.txt` among its fixtures. This test writes the list of this tree to
//! `target/tmp/offered.txt`, from where a release copies it.

use std::collections::BTreeSet;

use aspen::internal::config::KEYS;
use aspen::internal::events;
use clap::CommandFactory as _;
use common::fixture::{RELEASES, quick_scratch};
use common::node::{get, node_on};
use common::paths::{repository, target_tmp_dir};
use serde_json::Value;

type Lines = BTreeSet<String>;

#[test]
fn nothing_that_the_last_release_offered_is_renamed_or_removed() {
    let mut offered = Lines::new();
    for command in [
        aspen::internal::service::NodeArguments::command(),
        aspen::internal::cli::MigrateArguments::command(),
        aspen::internal::ctl::CtlArguments::command(),
    ] {
        add_command(&mut offered, "", &command);
    }
    add_keys(&mut offered);
    add_api(&mut offered);
    add_events(&mut offered);
    let metrics = crate::node::monitoring::metrics::exported_names().into_iter();
    offered.extend(metrics.map(|name| format!("metric {name}")));
    let text: String = offered.iter().map(|line| format!("{line}\n")).collect();
    std::fs::write(target_tmp_dir().join("offered.txt"), text).unwrap();

    let release = RELEASES.last().unwrap();
    let list = repository().join(format!("tests/fixtures/{release}/offered.txt"));
    let list = std::fs::read_to_string(list).unwrap();
    assert!(list.lines().count() > 500, "{release}");
    let gone = list.lines().filter(|line| !offered.contains(*line));
    assert_eq!(Vec::from_iter(gone), [""; 0], "offered by {release}");
}

fn add_command(lines: &mut Lines, above: &str, command: &clap::Command) {
    let path = format!("{above} {}", command.get_name());
    let names = command.get_all_aliases().chain([command.get_name()]);
    lines.extend(names.map(|name| format!("command{above} {name}")));
    for argument in command.get_arguments() {
        let longs = argument.get_all_aliases().into_iter().flatten();
        let longs = longs
            .chain(argument.get_long())
            .map(|name| format!("--{name}"));
        let short = argument.get_short().map(|letter| format!("-{letter}"));
        for flag in longs.chain(short) {
            lines.insert(format!("flag{path} {flag}"));
            let values = argument.get_possible_values().into_iter();
            let values = values.filter(|_| argument.get_action().takes_values());
            lines.extend(values.map(|value| format!("flag{path} {flag} {}", value.get_name())));
        }
        let variable = argument.get_env();
        lines.extend(variable.map(|name| format!("variable {}", name.display())));
    }
    for below in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        add_command(lines, &path, below);
    }
}

fn add_keys(lines: &mut Lines) {
    for key in KEYS {
        lines.insert(format!("key {}", key.path));
        lines.insert(format!("variable {}", key.env_name()));
        lines.extend(key.short.map(|name| format!("variable {name}")));
    }
}

fn add_events(lines: &mut Lines) {
    for event in events::ALL {
        lines.insert(format!("event {}", event.id));
        let fields = event.fields.iter();
        lines.extend(fields.map(|field| format!("event {} {field}", event.id)));
    }
}

/// From the node's own description, which other tests hold against its responses.
fn add_api(lines: &mut Lines) {
    let dir = quick_scratch();
    let mut node = node_on(&dir).start();
    let description = get(node.ready(), "/openapi.json").json();
    node.stop().with(0);
    for (path, methods) in members(&description["paths"]) {
        for (method, operation) in members(methods) {
            let route = format!("route {} {path}", method.to_uppercase());
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let [place, name] = ["in", "name"].map(|key| parameter[key].as_str().unwrap());
                lines.insert(format!("{route} {place} {name}"));
            }
            lines.extend(
                members(&operation["responses"]).map(|(code, _)| format!("{route} {code}")),
            );
        }
    }
    for (name, schema) in members(&description["components"]["schemas"]) {
        add_fields(lines, name, schema);
    }
}

fn add_fields(lines: &mut Lines, path: &str, schema: &Value) {
    for (name, field) in members(&schema["properties"]) {
        lines.insert(format!("field {path}.{name}"));
        add_fields(lines, &format!("{path}.{name}"), field);
    }
    let list = |key: &str| schema[key].as_array().into_iter().flatten();
    lines.extend(list("enum").map(|value| format!("field {path} {value}")));
    let parts = list("allOf")
        .chain(list("oneOf"))
        .chain(schema.get("items"));
    parts.for_each(|part| add_fields(lines, path, part));
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
