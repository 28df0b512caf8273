//! Has a legacy unit run this release's program, and leaves the legacy one in place for other nodes.
//!
//! A unit that starts the program directly gets a new `ExecStart=`. A wrapper finds the new program
//! mounted over the legacy one. That mount gives each command of the unit a mount namespace, so what a
//! hook mounts would no longer reach the node.

use std::path::{Path, PathBuf};

use crate::host::facts::nodes::FoundNode;
use crate::host::facts::{hooks, programs, wrapper};
use crate::host::refusal::Refusal;
use crate::host::service::NODE_PROGRAM;
use crate::host::service::backend_choice::text_with_sqlite;
use crate::host::service::drop_ins::{quoted, settings_of_operator};
use crate::host::systemd::trial;
use crate::host::systemd::unit_file::{Directive, UnitSettings};
use aspen_base::config::launch::Launch;
use aspen_base::fs::durable;

const FAMILIES: &str = "RestrictAddressFamilies";

/// The legacy program, and how its unit starts it.
pub(super) struct Program {
    pub(super) path: PathBuf,
    /// The unit's command with the new program. `None` if there is a wrapper.
    command: Option<String>,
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
        let backend = |launch: &Launch| launch.variables.get("ASPEN_STORAGE_BACKEND").cloned();
        if !is_direct && node.is_legacy && backend(&node.launch()) != backend(&node.wrapped.launch)
        {
            return refuse(
                "a rollback could not tell where its wrapper chooses the backend. Set ASPEN_STORAGE_BACKEND in the unit instead",
            );
        }
        // A rollback mounts a legacy program that the package has overwritten.
        let needs_mount = !is_direct || programs::is_packaged_node(&path);
        if needs_mount && (hooks::change_mounts(settings, "Exec") || prefixes.contains('+')) {
            return refuse(
                "its program has to be replaced by a mount, which rules out ExecStart=+ and commands that mount. \
                 Use a mount unit, or start the program directly",
            );
        }
        let command = text_with_sqlite(format!("{prefixes}{NODE_PROGRAM} {arguments}"));
        Ok(Self {
            path,
            command: is_direct.then_some(command),
        })
    }

    /// The lines of the drop-in. Fails unless the new program runs in the unit's sandbox.
    pub(super) fn lines(
        &self,
        node: &FoundNode,
        settings: &UnitSettings,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<String>, Refusal> {
        let unit = &node.unit.name;
        let is_replaced = programs::is_packaged_node(&self.path);
        let mut lines = Vec::new();
        let mut program = NODE_PROGRAM.to_owned();
        if self.command.is_none() && !is_replaced {
            program = quoted(&self.path.to_string_lossy());
            lines.push(format!("BindReadOnlyPaths={NODE_PROGRAM}:{program}"));
        }
        let version = format!("WorkingDirectory=/\nExecStart={program} --version");
        if let Err(reason) =
            trial::run_in_sandbox(unit, settings, &[&lines[..], &[version]].concat())
        {
            let reason = format!("{NODE_PROGRAM} does not run in its sandbox: {reason}");
            return Err(Refusal::cannot_keep(unit, &reason));
        }
        if let Some(command) = self.command.as_ref().filter(|_| !is_replaced) {
            lines.push(format!(
                "# This replaces the unit's own command, so change any flag in both places.\nExecStart=\nExecStart={command}"
            ));
        }
        let readiness = readiness_lines(node);
        if readiness.is_empty() {
            warnings.push(format!(
                "systemctl start {unit} will not wait until the node is ready."
            ));
        }
        Ok([lines, readiness].concat())
    }
}

/// The lines with which `systemctl start` waits until the node serves, if the node can tell systemd so.
pub(super) fn readiness_lines(node: &FoundNode) -> Vec<String> {
    let mut settings = settings_of_operator(&node.unit);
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
    let mut lines = vec!["Type=notify".to_owned(), "NotifyAccess=all".to_owned()];
    // The node ends its own start if that hangs, but only the unit's limit ends a hook. A migration
    // extends that limit.
    if hooks::AT_START
        .iter()
        .all(|hook| settings.last(hook).is_none())
    {
        lines.push("TimeoutStartSec=infinity".to_owned());
    }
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
