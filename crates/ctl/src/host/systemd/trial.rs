//! Asks systemd what the settings of a unit do, by running a harmless command with them in a temporary unit.
//!
//! Nothing of a trial lasts but its lines in the journal. It has no dependencies, and names no directory
//! that systemd would create or give to its user. Its unit is a file in `/run`, because `systemd-run`
//! takes neither specifiers nor all settings, and needs D-Bus to wait for a command.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::{UnitFacts, journal, systemctl};
use aspen_base::config::launch::Launch;
use aspen_base::config::unit_file::{Directive, UnitSettings};
use aspen_base::fs::durable::{self, system_files};
use aspen_base::telemetry::Chain;

/// How the names of trial units begin.
pub(super) const PREFIX: &str = "aspenctl-trial-";
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// A command line and an environment are far shorter.
const MAX_OUTPUT_BYTES: u64 = 8 << 20;

/// What a start needs before it runs any program. The trial has the unit's own user: its environment
/// files may be that user's, and must not reach a process of root.
const PREREQUISITES: [&str; 4] = ["User", "Group", "SupplementaryGroups", "EnvironmentFile"];
const ENVIRONMENT: [&str; 4] = [
    "DynamicUser",
    "Environment",
    "PassEnvironment",
    "UnsetEnvironment",
];
/// The settings that make a directory, each with its variable and the directory above it.
const DIRECTORIES: [(&str, &str, &str); 5] = [
    ("StateDirectory", "STATE_DIRECTORY", "%S"),
    ("RuntimeDirectory", "RUNTIME_DIRECTORY", "%t"),
    ("CacheDirectory", "CACHE_DIRECTORY", "%C"),
    ("LogsDirectory", "LOGS_DIRECTORY", "%L"),
    ("ConfigurationDirectory", "CONFIGURATION_DIRECTORY", "%E"),
];
/// How the names begin of the settings that do not shape a sandbox, or whose effect would last.
const OUTSIDE_SANDBOX: [&str; 13] = [
    "Type",
    "PIDFile",
    "ExecStart",
    "ExecStop",
    "ExecCondition",
    "Restart",
    "RemainAfterExit",
    "Timeout",
    "Standard",
    "Watchdog",
    "RemoveIPC",
    "Slice",
    "SuccessExitStatus",
];

/// The command line and the variables with which systemd would start `unit`, if it had these `settings`.
/// The error says why it could not start.
pub(in crate::host) fn launch_of(unit: &str, settings: &UnitSettings) -> Result<Launch, String> {
    let command = settings
        .last("ExecStart")
        .ok_or("it has no ExecStart=")?
        .as_in(unit);
    // Unlike `oneshot`, this type refuses a second command behind a `;`, which would be the real one.
    let mut lines = vec!["Type=forking".to_owned(), "GuessMainPID=no".to_owned()];
    lines.extend(directory_variables(unit, settings));
    let is_needed =
        |it: &&Directive| PREREQUISITES.contains(&&*it.name) || ENVIRONMENT.contains(&&*it.name);
    lines.extend(
        settings
            .0
            .iter()
            .filter(is_needed)
            .map(|it| it.as_in(unit).to_string()),
    );
    let words = command.value.trim_start_matches(['-', '@', ':', '+', '!']);
    let prefixes = &command.value[..command.value.len() - words.len()];
    let without_variables = if prefixes.contains(':') { ":" } else { "" };
    lines.push("ExecStartPre=/usr/bin/env --null".to_owned());
    lines.push(format!(
        r#"ExecStart={without_variables}/usr/bin/printf "\\0%%s" {words} "#
    ));

    let printed = run(&lines).map_err(|reason| {
        let mut named = settings.effective();
        named.retain(|it| PREREQUISITES.contains(&&*it.name));
        let named: String = named.iter().map(|it| format!("\n    {it}")).collect();
        format!("{reason}{named}")
    })?;
    // No variable is empty, so the first empty entry is where the arguments begin.
    let (variables, arguments) = printed.split_once("\0\0").unwrap_or_default();
    let variables = variables
        .split('\0')
        .filter_map(|entry| entry.split_once('='));
    Ok(Launch {
        arguments: arguments.split('\0').map(str::to_owned).collect(),
        variables: BTreeMap::from_iter(variables.map(|(name, value)| (name.into(), value.into()))),
        directory: PathBuf::from("/"),
    })
}

/// The lines that give a trial the variables of the directories that systemd makes for `unit`.
fn directory_variables(unit: &str, settings: &UnitSettings) -> Vec<String> {
    let mut lines = Vec::new();
    for (setting, variable, parent) in DIRECTORIES {
        if let Some(names) = settings.last(setting) {
            let names = names.as_in(unit).value;
            let first = names.split([' ', ':']).next().unwrap_or_default();
            lines.push(format!("Environment={variable}={parent}/{first}"));
        }
    }
    lines
}

/// What `program --check-config` prints with the command line, variables, credentials and sandbox of
/// `unit`. The error says why a start would fail. Nothing is checked if the unit starts another program.
pub(in crate::host) fn check_config(unit: &UnitFacts, program: &str) -> Result<String, String> {
    let mut settings = unit.settings();
    let Some(command) = settings.last("ExecStart") else {
        return Ok(String::new());
    };
    // The prefix `-` would hide the result.
    let command = format!(
        "{} ",
        command.as_in(&unit.name).value.trim_start_matches('-')
    );
    let command = if runs(unit, program) {
        format!("{command}--check-config")
    } else if let Some((before, after)) = command.rsplit_once(&format!("{program} ")) {
        format!("{before}{program} --check-config {after}")
    } else {
        return Ok(String::new());
    };
    let directories = directory_variables(&unit.name, &settings).join("\n");
    // The unit's own `Environment=` overrides these.
    settings.0.splice(
        ..0,
        UnitSettings::parse(&format!("[Service]\n{directories}")).0,
    );
    let mut lines = sandbox(&unit.name, &settings);
    lines.push(format!("ExecStart={command}"));
    // The trial has credentials of its own, and a stopped unit has none.
    let credentials = format!("/run/credentials/{}", unit.name);
    run(&[lines.join("\n").replace(&credentials, "%d")])
}

/// Whether `program` is the first word of the unit's command, perhaps without its directory or through `/bin`.
fn runs(unit: &UnitFacts, program: &str) -> bool {
    let first = unit.command.first().map_or("", String::as_str);
    !first.is_empty() && Path::new(program).ends_with(first.trim_start_matches('/'))
}

/// Runs a command with the user, the sandbox and the limits that `settings` give to `unit`. `more` are
/// further lines of `[Service]`, with the command's `ExecStart=`.
pub(in crate::host) fn run_in_sandbox(
    unit: &str,
    settings: &UnitSettings,
    more: &[String],
) -> Result<(), String> {
    run(&[&sandbox(unit, settings), more].concat()).map(drop)
}

fn sandbox(unit: &str, settings: &UnitSettings) -> Vec<String> {
    let mut lines = vec!["Type=oneshot".to_owned()];
    for directive in settings.0.iter().filter(|it| it.section == "Service") {
        let name = directive.name.as_str();
        let makes_directory = DIRECTORIES.iter().any(|(setting, ..)| *setting == name);
        if !makes_directory && !OUTSIDE_SANDBOX.iter().any(|start| name.starts_with(start)) {
            lines.push(directive.as_in(unit).to_string());
        }
    }
    lines
}

/// Whether a program in that sandbox reaches systemd. If not, a start with `Type=notify` never ends.
pub(in crate::host) fn can_report_readiness(unit: &str, settings: &UnitSettings) -> bool {
    let lines = [
        "WorkingDirectory=/",
        "NotifyAccess=all",
        "ExecStart=systemd-notify --no-block --status=trial",
    ];
    run_in_sandbox(unit, settings, &lines.map(str::to_owned)).is_ok()
}

/// Starts a unit with these lines in `[Service]`, and returns what it has printed.
fn run(lines: &[String]) -> Result<String, String> {
    static TRIALS: AtomicU32 = AtomicU32::new(0);
    let name = format!(
        "{PREFIX}{}-{}.service",
        std::process::id(),
        TRIALS.fetch_add(1, Ordering::Relaxed)
    );
    let unit_file = Path::new(RUNTIME_UNITS).join(&name);
    let output_file = Path::new("/run").join(format!("{name}.output"));
    let text = format!(
        "[Unit]\nDescription=Trial of a unit's settings by aspenctl\nDefaultDependencies=no\n\
         [Service]\nTimeoutStartSec=60\nStandardOutput=append:{}\n{}\n",
        output_file.display(),
        lines.join("\n")
    );
    // The output may have secrets, so its file is made here, for root alone.
    let written = system_files::write_file(&output_file, b"", durable::FILE_MODE, None)
        .and_then(|()| system_files::write_file(&unit_file, text.as_bytes(), 0o644, None));
    let started = written.map(|()| systemctl(&["start", &name]));
    let printed = durable::read_regular_following_links(&output_file, MAX_OUTPUT_BYTES);
    let printed = String::from_utf8_lossy(&printed.unwrap_or_default()).into_owned();
    let _ = durable::remove(&unit_file);
    let _ = durable::remove(&output_file);
    match started {
        Ok(Ok(_)) => Ok(printed),
        Ok(Err(error)) => {
            let _ = systemctl(&["reset-failed", &name]);
            Err(reason_of_failure(&name, &printed).unwrap_or_else(|| error.to_string()))
        }
        Err(error) => Err(Chain(&error).to_string()),
    }
}

/// What the command has printed, unless that is its environment. Otherwise, systemd's first complaint.
fn reason_of_failure(name: &str, printed: &str) -> Option<String> {
    if !printed.is_empty() && !printed.contains('\0') {
        return Some(printed.trim().trim_start_matches("aspenctl: ").to_owned());
    }
    let logged = journal(&[&format!("UNIT={name}")], "warning")?;
    let first = logged.lines().next()?;
    Some(
        first
            .trim_start_matches(name)
            .trim_start_matches(": ")
            .to_owned(),
    )
}
