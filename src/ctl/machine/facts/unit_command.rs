//! What systemd would start for a unit: the command line, the variables and the directory.
//!
//! `systemctl show` joins the words of `ExecStart=` with spaces, so they are read from the unit's files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nix::unistd::User;

use super::read_text;
use crate::config::launch::Launch;
use crate::ctl::machine::systemd::UnitFacts;

/// `None` if the unit starts nothing.
pub(in crate::ctl::machine) fn of(unit: &UnitFacts) -> Option<Launch> {
    let files = unit.file.iter().chain(&unit.drop_ins);
    let texts: Vec<_> = files.filter_map(|file| read_text(file)).collect();
    let line = exec_start(&texts.join("\n"))?;

    let user = if unit.user.is_empty() {
        "root"
    } else {
        &unit.user
    };
    let home = User::from_name(user)
        .ok()
        .flatten()
        .map(|it| it.dir)
        .unwrap_or_default();
    let mut variables = BTreeMap::from([("HOME".to_owned(), home.display().to_string())]);
    if let Some(dir) = unit.state_directories.first() {
        variables.insert("STATE_DIRECTORY".into(), format!("/var/lib/{dir}"));
    }
    let assignments = unit.environment.iter().filter_map(|it| it.split_once('='));
    variables.extend(assignments.map(|(name, value)| (name.into(), value.into())));
    variables.extend(variables_in(&unit.environment_files));
    variables.retain(|name, _| !unit.unset_variables.contains(name));

    let mut arguments = Vec::new();
    for word in shlex::split(line.trim_start_matches(['-', '@', ':', '+', '!']))? {
        arguments.extend(with_variables(
            &with_specifiers(&word, &unit.name),
            &variables,
        ));
    }
    let directory = match unit.working_directory.as_str() {
        "~" => home,
        dir => Path::new("/").join(dir),
    };
    Some(Launch {
        arguments,
        variables,
        directory,
    })
}

/// The variables that these environment files set.
pub(in crate::ctl::machine) fn variables_in(files: &[PathBuf]) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for text in files.iter().filter_map(|file| read_text(file)) {
        variables.extend(assignments(&text.replace("\\\n", "")).map(|(name, value)| {
            // Without quotes, spaces and `#` are part of the value.
            let words = shlex::split(value).filter(|_| value.starts_with(['"', '\'']));
            (
                name.to_owned(),
                words.map_or_else(|| value.to_owned(), |words| words.concat()),
            )
        }));
    }
    variables
}

/// The lines `name=value` of a unit or an environment file.
fn assignments(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text
        .lines()
        .map(|line| line.trim_start_matches('\u{feff}').trim());
    let pairs = lines
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| line.split_once('='));
    let pairs = pairs.map(|(name, value)| (name.trim(), value.trim()));
    pairs.filter(|(name, _)| !name.contains(' '))
}

fn exec_start(text: &str) -> Option<String> {
    // A comment may stand between two lines of one setting.
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']));
    let joined = lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ");
    let (_, line) = assignments(&joined)
        .filter(|(name, _)| *name == "ExecStart")
        .last()?;
    (!line.is_empty()).then(|| line.to_owned())
}

/// Replaces the specifiers that a node's unit is likely to have, and leaves the others.
fn with_specifiers(word: &str, unit: &str) -> String {
    let stem = unit.trim_end_matches(".service");
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let mut result = String::new();
    let mut characters = word.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            result.push(character);
            continue;
        }
        match characters.next() {
            Some('i' | 'I') => result.push_str(instance),
            Some('p' | 'P') => result.push_str(prefix),
            Some('n') => result.push_str(unit),
            Some('N') => result.push_str(stem),
            Some('S') => result.push_str("/var/lib"),
            Some('E') => result.push_str("/etc"),
            Some('h') => result.push_str("/root"),
            Some('%') | None => result.push('%'),
            Some(other) => result.extend(['%', other]),
        }
    }
    result
}

/// `$NAME` as a whole word becomes any number of words; `${NAME}` is replaced within a word.
fn with_variables(word: &str, variables: &BTreeMap<String, String>) -> Vec<String> {
    let value_of = |name: &str| variables.get(name).map_or("", String::as_str);
    if let Some(name) = word
        .strip_prefix('$')
        .filter(|it| !it.starts_with(['{', '$']))
    {
        return shlex::split(value_of(name)).unwrap_or_default();
    }
    let mut result = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        result.push_str(before);
        if let Some((name, after)) = after.strip_prefix('{').and_then(|it| it.split_once('}')) {
            result.push_str(value_of(name));
            rest = after;
        } else {
            result.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    vec![result + rest]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_command_line_is_read_as_systemd_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let drop_in = "[Service]\r\nExecStart=\r\nExecStart = -kv --node-id %i \\\r\n# why\r\n  \
                       --data-dir \"%S/it's 100%% ${DIR}\" $MORE $NONE '$$5'\r\n";
        let variables = "; no\nDIR = a b\nMORE=\"--port 1\"\nexport LOST=1\nGONE=1\n";
        let unit = UnitFacts {
            name: "kv@7.service".into(),
            file: Some(file("unit", "[Service]\nExecStart=old\n")),
            drop_ins: vec![file("drop-in", drop_in)],
            environment: vec!["DIR=overridden".into()],
            environment_files: vec![file("env", variables), "/missing".into()],
            unset_variables: vec!["GONE".into()],
            ..UnitFacts::default()
        };
        let launch = of(&unit).unwrap();
        let data_dir = "/var/lib/it's 100% a b";
        let expected = [
            "kv",
            "--node-id",
            "7",
            "--data-dir",
            data_dir,
            "--port",
            "1",
            "$5",
        ];
        assert_eq!(launch.arguments, expected);
        assert_eq!(
            Vec::from_iter(launch.variables.keys()),
            ["DIR", "HOME", "MORE"]
        );
        assert_eq!(launch.directory, Path::new("/"));
    }
}
