//! Follows a unit's command through wrapper scripts to the node that it starts.
//!
//! A script is read, and never run: it would start the legacy node. This understands what a wrapper
//! usually has: variables, `cd`, files that are sourced, and the node's command. It takes every
//! branch. So a caller must check the result against the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

use super::programs;
use crate::host::read_text;
use aspen_base::config::launch::Launch;
use aspen_base::fs::durable;

const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ash", "ksh", "zsh", "init-d-script"];
/// Linux reads no more of a `#!` line.
const SHEBANG_BYTES: u64 = 256;
/// Words before a command that do not change what it gets.
const PREFIXES: [&str; 9] = [
    "exec", "nohup", "command", "if", "then", "else", "do", "{", "env",
];
/// Scripts may call or source each other in a circle.
const MAX_SCRIPTS: usize = 8;
/// A script can double a value or its arguments again and again. No node gets more than this.
const MAX_VALUE_BYTES: usize = 16 << 10;
const MAX_WORDS: usize = 256;
/// Defaults within defaults, as in `${A:-${B:-c}}`, are read by recursion.
const MAX_NESTING: usize = 8;

/// The node at the end of a command.
#[derive(Clone, Debug)]
pub(in crate::host) struct WrappedNode {
    pub(crate) launch: Launch,
    pub(crate) program: PathBuf,
    /// The scripts on the way, and the files that they source.
    pub(crate) scripts: Vec<PathBuf>,
    /// False if the command ends in a script that starts no node in a known way, as with
    /// `start-stop-daemon`. `launch` and `program` are then those of that script.
    pub(crate) is_understood: bool,
}

/// Follows `command`. Each script is read as `edit` returns it.
pub(in crate::host) fn follow(command: &Launch, edit: &dyn Fn(String) -> String) -> WrappedNode {
    let mut scripts = Vec::new();
    let mut launch = command.clone();
    let mut is_understood = false;
    // A script on the command line is not among `scripts`.
    for _ in 0..MAX_SCRIPTS {
        let mut shell = ShellReader::new(&launch, edit, scripts.clone());
        // The command of a unit may begin with `env`.
        launch = shell.launch_of(&launch.arguments);
        shell = ShellReader::new(&launch, edit, scripts.clone());
        shell.run_program(&launch);
        is_understood = !shell.has_run;
        scripts = shell.scripts;
        match shell.node {
            Some(inner) if scripts.len() < MAX_SCRIPTS && inner != launch => launch = inner,
            _ => break,
        }
    }
    let named = launch.arguments.iter().find(|word| names_node(word));
    let program = program_file(named.or(launch.arguments.first()), &launch);
    WrappedNode {
        launch,
        program,
        scripts,
        is_understood,
    }
}

fn file_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

fn names_node(word: &str) -> bool {
    file_name(word).starts_with("aspen-node") && !word.contains('=') && !word.ends_with(".toml")
}

fn program_file(word: Option<&String>, launch: &Launch) -> PathBuf {
    match word {
        Some(word) if !word.contains('/') => programs::find(word, launch.variables.get("PATH")),
        Some(word) => launch.absolute(Path::new(word)),
        None => PathBuf::new(),
    }
}

/// Reads only the start of `program`, because this is asked for each service of the machine.
pub(in crate::host) fn is_shell_script(program: &Path) -> bool {
    let start = durable::read_regular_following_links(program, SHEBANG_BYTES).unwrap_or_default();
    let text = String::from_utf8_lossy(&start);
    let interpreter = text.strip_prefix("#!").and_then(|it| it.lines().next());
    let mut words = interpreter.unwrap_or_default().split_whitespace();
    words.any(|word| SHELLS.contains(&file_name(word)))
}

fn assignment(word: &str) -> Option<(&str, &str)> {
    let (name, value) = word.split_once('=')?;
    (!name.is_empty() && name.chars().all(is_in_name)).then_some((name, value))
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// The state of a shell that reads one script.
struct ShellReader<'a> {
    variables: BTreeMap<String, String>,
    exported: BTreeSet<String>,
    exports_all: bool,
    directory: PathBuf,
    /// `$0`, `$1` and so on.
    parameters: Vec<String>,
    edit: &'a dyn Fn(String) -> String,
    scripts: Vec<PathBuf>,
    /// Whether there was a script to read.
    has_run: bool,
    /// The last command that looked like a node's.
    node: Option<Launch>,
}

impl<'a> ShellReader<'a> {
    fn new(launch: &Launch, edit: &'a dyn Fn(String) -> String, scripts: Vec<PathBuf>) -> Self {
        Self {
            variables: launch.variables.clone(),
            exported: launch.variables.keys().cloned().collect(),
            exports_all: false,
            directory: launch.directory.clone(),
            parameters: Vec::new(),
            edit,
            scripts,
            has_run: false,
            node: None,
        }
    }

    /// Reads the script that `launch` runs, if it runs one.
    fn run_program(&mut self, launch: &Launch) {
        let Some((program, arguments)) = launch.arguments.split_first() else {
            return;
        };
        if !SHELLS.contains(&file_name(program)) {
            let file = program_file(Some(program), launch);
            if is_shell_script(&file) {
                self.parameters.clone_from(&launch.arguments);
                self.source(file);
            }
            return;
        }
        let count = arguments
            .iter()
            .take_while(|it| it.starts_with('-'))
            .count();
        let (options, operands) = arguments.split_at(count);
        let Some((first, rest)) = operands.split_first() else {
            return;
        };
        if options.iter().any(|it| it.ends_with('c')) {
            self.parameters = rest.to_vec();
            self.run(&(self.edit)(first.clone()));
        } else {
            self.parameters = operands.to_vec();
            self.source(self.directory.join(first));
        }
    }

    fn source(&mut self, file: PathBuf) {
        if let Some(text) = read_text(&file).filter(|_| self.scripts.len() < MAX_SCRIPTS) {
            self.scripts.push(file);
            self.run(&(self.edit)(text));
        }
    }

    fn run(&mut self, text: &str) {
        self.has_run = true;
        let mut characters = text.chars().peekable();
        while characters.peek().is_some() {
            let words = self.read_command(&mut characters);
            self.run_command(&words);
        }
    }

    fn run_command(&mut self, words: &[String]) {
        let launch = self.launch_of(words);
        let Some((name, arguments)) = launch.arguments.split_first() else {
            for (name, value) in words.iter().filter_map(|word| assignment(word)) {
                self.set(name, value, self.exports_all);
            }
            return;
        };
        match (name.as_str(), arguments) {
            ("cd", [.., dir]) => self.directory = launch.absolute(Path::new(dir)),
            ("." | "source", [file, ..]) => self.source(launch.absolute(Path::new(file))),
            ("set", [option, rest @ ..]) if option.contains('a') || rest == ["allexport"] => {
                self.exports_all = option.starts_with('-');
            }
            ("export", _) => {
                for word in arguments {
                    match assignment(word) {
                        Some((name, value)) => self.set(name, value, true),
                        None => drop(self.exported.insert(word.clone())),
                    }
                }
            }
            _ => {
                let is_exec = words.iter().any(|word| word == "exec");
                let mentions_node = arguments.iter().any(|word| names_node(word));
                let takes_over = is_exec && (mentions_node || launch.has_flags());
                if takes_over || names_node(name) {
                    self.node = Some(launch);
                }
            }
        }
    }

    /// What a command gets, after the assignments and prefixes with which its `words` begin.
    fn launch_of(&mut self, words: &[String]) -> Launch {
        let mut variables = self.variables.clone();
        variables.retain(|name, _| self.exported.contains(name));
        let mut rest = words;
        while let Some((word, after)) = rest.split_first() {
            if let Some((name, value)) = assignment(&(self.edit)(word.clone())) {
                variables.insert(name.to_owned(), value.to_owned());
            } else if !PREFIXES.contains(&file_name(word)) {
                break;
            }
            rest = after;
        }
        Launch {
            arguments: rest.to_vec(),
            variables,
            directory: self.directory.clone(),
        }
    }

    fn set(&mut self, name: &str, value: &str, exports: bool) {
        self.variables.insert(name.to_owned(), value.to_owned());
        if exports {
            self.exported.insert(name.to_owned());
        }
    }

    /// The words of the next simple command, expanded.
    fn read_command(&self, text: &mut Peekable<Chars<'_>>) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();
        let mut in_quotes = false;
        while let Some(character) = text.next() {
            words.truncate(MAX_WORDS);
            if word.len() > MAX_VALUE_BYTES {
                word.clear();
            }
            match character {
                '"' => in_quotes = !in_quotes,
                '\\' => match text.next() {
                    Some('\n') | None => {}
                    Some(next) if in_quotes && !"\"\\`$".contains(next) => {
                        word.extend(['\\', next])
                    }
                    Some(next) => word.push(next),
                },
                '$' if text.next_if(|it| "@*".contains(*it)).is_some() => {
                    words.extend(self.parameters.iter().skip(1).cloned());
                }
                '$' if in_quotes || assignment(&word).is_some() => {
                    word.push_str(&self.expand(text))
                }
                '$' => {
                    for (at, part) in self.expand(text).split(' ').enumerate() {
                        if at > 0 {
                            words.push(std::mem::take(&mut word));
                        }
                        word.push_str(part);
                    }
                }
                _ if in_quotes => word.push(character),
                '\'' => word.extend(text.by_ref().take_while(|it| *it != '\'')),
                '#' if word.is_empty() => while text.next_if(|it| *it != '\n').is_some() {},
                ' ' | '\t' | '\r' if word.is_empty() => {}
                ' ' | '\t' | '\r' => words.push(std::mem::take(&mut word)),
                '\n' | ';' | '&' | '|' | '(' | ')' => break,
                _ => word.push(character),
            }
        }
        words.push(word);
        words.retain(|word| !word.is_empty() && word.len() <= MAX_VALUE_BYTES);
        words
    }

    /// The value of what follows a `$`. The output of a command is unknown, and stays as it is written.
    fn expand(&self, text: &mut Peekable<Chars<'_>>) -> String {
        if text.next_if_eq(&'(').is_some() {
            let command = enclosed(text, '(', ')');
            return match self.scripts.last() {
                Some(script) if command.contains("dirname") => {
                    aspen_base::fs::names::parent(script).display().to_string()
                }
                _ => format!("$({command})").replace(' ', "_"),
            };
        }
        let expression = if text.next_if_eq(&'{').is_some() {
            enclosed(text, '{', '}')
        } else {
            std::iter::from_fn(|| text.next_if(|it| is_in_name(*it))).collect()
        };
        let end = expression
            .find(|it| !is_in_name(it))
            .unwrap_or(expression.len());
        let (name, operation) = expression.split_at(end);
        let value = match name.parse::<usize>() {
            Ok(position) => self.parameters.get(position),
            Err(_) => self.variables.get(name),
        };
        let default = operation.trim_start_matches(':').strip_prefix(['-', '=']);
        match (value.filter(|it| !it.is_empty()), default) {
            (Some(value), _) => value.clone(),
            (None, Some(default)) if default.matches("${").count() < MAX_NESTING => {
                self.read_command(&mut default.chars().peekable()).join(" ")
            }
            (None, _) => String::new(),
        }
    }
}

/// The text up to the bracket that closes one which is open already.
fn enclosed(text: &mut Peekable<Chars<'_>>, open: char, close: char) -> String {
    let mut depth = 1;
    let mut inside = String::new();
    for character in text {
        depth += i32::from(character == open) - i32::from(character == close);
        if depth == 0 {
            break;
        }
        inside.push(character);
    }
    inside
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn followed(dir: &Path, arguments: &[&str]) -> WrappedNode {
        let command = Launch {
            arguments: arguments.iter().map(|it| (*it).to_owned()).collect(),
            variables: BTreeMap::from([("PORT".into(), "81".into())]),
            directory: dir.to_owned(),
        };
        follow(&command, &|text| text)
    }

    #[test]
    fn a_wrapper_gives_the_node_its_directory_variables_and_flags() {
        let dir = tempfile::tempdir().unwrap();
        let script = r#"#!/usr/bin/env bash
            set -eu # it's strict
            cd "$(dirname "$0")/.." && cd 'my data'
            set -a; [ -r ../env ] && . ../env; set +a
            LOCAL=1 MORE='--port 2'
            export ASPEN_HTTP_ADDR="127.0.0.1:${PORT:-80}"
            echo "starting aspen-node"
            RUST_LOG=${LEVEL:-info} exec nice /opt/aspen-node --node-id $1 \
                $MORE --cookie "a \"b\" $LOCAL" >>log 2>&1"#;
        for name in ["bin", "my data"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("bin/run"), script).unwrap();
        std::fs::write(dir.path().join("env"), "ASPEN_STORAGE_BACKEND=redb\n").unwrap();
        for command in [&["bin/run", "7"][..], &["/bin/sh", "-e", "bin/run", "7"]] {
            let node = followed(dir.path(), command);
            let flags = ["--node-id", "7", "--port", "2", "--cookie", "a \"b\" 1"];
            assert_eq!(node.launch.arguments[2..8], flags);
            assert_eq!(node.program, Path::new("/opt/aspen-node"));
            assert_eq!(node.launch.directory, dir.path().join("bin/../my data"));
            let variables = node
                .launch
                .variables
                .iter()
                .map(|(a, b)| format!("{a}={b}"));
            assert_eq!(
                Vec::from_iter(variables).join(" "),
                "ASPEN_HTTP_ADDR=127.0.0.1:81 ASPEN_STORAGE_BACKEND=redb PORT=81 RUST_LOG=info"
            );
            assert_eq!(node.scripts.len(), 2);
            assert!(node.is_understood);
        }
    }

    #[test]
    fn a_command_may_be_inline_or_begin_with_env() {
        for command in [
            &["/bin/sh", "-c", "A=1 /opt/aspen-node --node-id 1"][..],
            &["/usr/bin/env", "A=1", "/opt/aspen-node", "--node-id", "1"],
        ] {
            let launch = followed(Path::new("/"), command).launch;
            assert_eq!(launch.arguments, ["/opt/aspen-node", "--node-id", "1"]);
            assert_eq!(launch.variables["A"], "1");
        }
    }

    #[test]
    fn a_script_that_starts_the_node_through_another_program_is_not_understood() {
        for script in [
            "start-stop-daemon --start --exec /opt/aspen-node -- --node-id 1",
            "su kv -c '/opt/aspen-node --node-id 1'",
        ] {
            assert!(!followed(Path::new("/"), &["sh", "-c", script]).is_understood);
        }
    }

    #[test]
    fn a_script_that_grows_without_bound_ends() {
        let again = r#"exec sh -c "$0" "$0" aspen-node "$@" "$@" "$@""#;
        for script in [
            format!("a=1\n{}", "a=$a$a$a\n".repeat(60)),
            "${a:-".repeat(100_000),
            again.to_owned(),
        ] {
            let node = followed(Path::new("/"), &["sh", "-c", &script, &script]);
            assert!(node.launch.arguments.len() <= MAX_WORDS);
        }
    }

    #[test]
    fn a_script_that_calls_itself_or_is_cut_short_ends() {
        let dir = tempfile::tempdir().unwrap();
        for script in [
            ". ./aspen-node; ./aspen-node x \"$@\"",
            "exec \"${",
            "a='$(",
            "\\",
        ] {
            std::fs::write(
                dir.path().join("aspen-node"),
                format!("#!/bin/sh\n{script}"),
            )
            .unwrap();
            let node = followed(dir.path(), &["./aspen-node"]);
            assert_eq!(node.program, dir.path().join("aspen-node"));
        }
    }
}
