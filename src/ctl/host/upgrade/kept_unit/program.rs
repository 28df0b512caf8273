//! Has a legacy unit run this release's program, and leaves the legacy one in place for other nodes.
//!
//! A unit that starts the program directly gets a new `ExecStart=`. A wrapper finds the new program
//! mounted over the legacy one. That mount gives each command of the unit a mount namespace, so what a
//! hook mounts would no longer reach the node.

use std::path::{Path, PathBuf};

use super::variables;
use crate::config::launch::Launch;
use crate::config::legacy_unit;
use crate::ctl::host::facts::nodes::FoundNode;
use crate::ctl::host::facts::{hooks, programs, wrapper};
use crate::ctl::host::refusal::Refusal;
use crate::ctl::host::service::NODE_PROGRAM;
use crate::ctl::host::service::backend_choice::text_with_sqlite;
use crate::ctl::host::service::drop_ins::quoted;
use crate::ctl::host::systemd::trial;
use crate::ctl::host::systemd::unit_file::{Directive, UnitSettings};
use crate::fs::durable;

const FAMILIES: &str = "RestrictAddressFamilies";

/// The legacy program, and how its unit starts it.
pub(super) struct Program {
    pub(super) path: PathBuf,
    /// What the new program gets in its place.
    pub(super) launch: Launch,
    /// The unit's command with the new program. `None` if there is a wrapper.
    command: Option<String>,
    /// The variables that the legacy release skipped, and that this one would refuse.
    unknown_variables: Vec<String>,
}

impl Program {
    pub(super) fn of(node: &FoundNode, settings: &UnitSettings) -> Result<Self, Refusal> {
        let refuse = |reason| Err(Refusal::cannot_keep(&node.unit.name, reason));
        // A process knows its program better than a reading of the wrapper does.
        let path = wrapper::follow(&node.launch(), &|text| text).program;
        let is_file = durable::read_regular_following_links(&path, 1).is_ok();
        if !is_file || wrapper::is_shell_script(&path) {
            return refuse("the legacy program was not found");
        }
        let line = settings.last("ExecStart").map_or("", |line| &line.value);
        let (prefixes, arguments) = around_program(line);
        let first_word = node.command.arguments.first();
        let is_direct = first_word.is_some_and(|word| path.ends_with(Path::new(word)))
            && !prefixes.contains('@');
        let mut launch = if is_direct {
            node.command.clone()
        } else {
            node.launch()
        };
        let mut unknown_variables = variables::unknown(&launch);
        let mut command = None;
        if is_direct {
            // Unlike `UnsetEnvironment=`, this leaves them to the hooks and to the command line.
            let mut unset =
                String::from_iter(unknown_variables.iter().map(|name| format!("-u {name} ")));
            if !unset.is_empty() {
                unset.insert_str(0, "/usr/bin/env ");
            }
            command = Some(text_with_sqlite(format!(
                "{prefixes}{unset}{NODE_PROGRAM} {arguments}"
            )));
        } else {
            let used = hooks::words(settings, "Exec");
            unknown_variables.retain(|name| !used.contains(name));
            let backend = |launch: &Launch| launch.variables.get("ASPEN_STORAGE_BACKEND").cloned();
            if backend(&launch) != backend(&node.wrapped.launch) {
                return refuse(
                    "a rollback could not tell where its wrapper chooses the backend. Set ASPEN_STORAGE_BACKEND in the unit instead",
                );
            }
        }
        // A rollback mounts a legacy program that the package has overwritten.
        let needs_mount = !is_direct || programs::is_packaged_node(&path);
        if needs_mount && (hooks::change_mounts(settings, "Exec") || prefixes.contains('+')) {
            return refuse(
                "its program has to be replaced by a mount, which rules out ExecStart=+ and commands that mount. \
                 Use a mount unit, or start the program directly",
            );
        }
        launch
            .variables
            .retain(|name, _| !unknown_variables.contains(name));
        // The upgrade removes the drop-in that sets it.
        launch.variables.remove(legacy_unit::VARIABLE);
        Ok(Self {
            path,
            launch,
            command,
            unknown_variables,
        })
    }

    /// The lines of the drop-in. Fails unless the new program runs in the unit's sandbox.
    pub(super) fn lines(
        &self,
        unit: &str,
        settings: &UnitSettings,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<String>, Refusal> {
        let mut lines = Vec::new();
        let mut program = NODE_PROGRAM.to_owned();
        if self.command.is_none() {
            program = quoted(&self.path.to_string_lossy());
            lines.push(format!("BindReadOnlyPaths={NODE_PROGRAM}:{program}"));
            lines.extend(
                self.unknown_variables
                    .iter()
                    .map(|name| format!("UnsetEnvironment={name}")),
            );
        }
        let version = [
            "WorkingDirectory=/".to_owned(),
            format!("ExecStart={program} --version"),
        ];
        trial::run_in_sandbox(unit, settings, &[&lines[..], &version].concat()).map_err(
            |reason| {
                Refusal::cannot_keep(
                    unit,
                    &format!("{NODE_PROGRAM} does not run in its sandbox: {reason}"),
                )
            },
        )?;
        if let Some(command) = &self.command {
            lines.push(
                "# This replaces the unit's own command, so change any flag in both places."
                    .to_owned(),
            );
            lines.extend(["ExecStart=".to_owned(), format!("ExecStart={command}")]);
        }
        if self.command.is_some() && trial::can_report_readiness(unit, settings) {
            lines.extend(notify_lines(settings, "main"));
        } else {
            warnings.push(format!(
                "systemctl start {unit} will not wait until the node is ready."
            ));
        }
        Ok(lines)
    }
}

/// The lines with which `systemctl start` waits until the node serves, if the node can tell systemd so.
pub(in crate::ctl::host::upgrade) fn readiness_lines(node: &FoundNode) -> Vec<String> {
    let mut settings = node.unit.settings();
    let launch = node.launch();
    // A wrapper that drops this variable also drops the one with the address for notifications.
    let has_variables = launch.variables.contains_key("INVOCATION_ID");
    let is_understood = node.process.is_some()
        || launch
            .arguments
            .first()
            .is_some_and(|word| node.wrapped.program.file_name() == Path::new(word).file_name());
    let is_simple = settings
        .last("Type")
        .is_none_or(|it| ["simple", "exec", "idle"].contains(&it.value.as_str()));
    if !(has_variables && is_understood && is_simple) {
        return Vec::new();
    }
    let mut lines = notify_lines(&settings, "all");
    // The legacy program needed no local socket, so its unit may forbid them.
    if settings
        .last(FAMILIES)
        .is_some_and(|it| !it.value.starts_with('~'))
    {
        let local_sockets = Directive::new("Service", FAMILIES, "AF_UNIX");
        lines.push(local_sockets.to_string());
        settings.0.push(local_sockets);
    }
    if !trial::can_report_readiness(&node.unit.name, &settings) {
        lines.clear();
    }
    lines
}

fn notify_lines(settings: &UnitSettings, access: &str) -> Vec<String> {
    let mut lines = vec!["Type=notify".to_owned(), format!("NotifyAccess={access}")];
    // The node ends its own start if that hangs, but only the unit's limit ends a hook. A migration
    // extends that limit.
    if hooks::AT_START
        .iter()
        .all(|hook| settings.last(hook).is_none())
    {
        lines.push("TimeoutStartSec=infinity".to_owned());
    }
    lines
}

/// The prefixes and the arguments of a unit's command, as they are written.
fn around_program(command: &str) -> (&str, &str) {
    let words = command.trim_start_matches(['-', '@', ':', '+', '!']);
    let rest = match words.chars().next() {
        Some(quote @ ('"' | '\'')) => words[1..].split_once(quote),
        _ => words.split_once(char::is_whitespace),
    };
    (
        &command[..command.len() - words.len()],
        rest.unwrap_or_default().1.trim_start(),
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_program_of_a_command_is_replaced() {
        for (command, expected) in [
            ("aspen-node", ("", "")),
            (
                "-!/opt/node\t--cookie 'a b' $MORE",
                ("-!", "--cookie 'a b' $MORE"),
            ),
            (r#""/opt/my kv/node" "%i""#, ("", r#""%i""#)),
        ] {
            assert_eq!(super::around_program(command), expected);
        }
    }
}
