//! Asks and commands the service manager, through `systemctl`.
//!
//! `unit_file` splits a unit's files into settings. `trial` has systemd run some of them in a temporary
//! unit, to see what they do. `relations` asks for the dependencies between units.
//!
//! `unit_paths` finds the paths that keep a unit from starting. `running` asks a node's process.

pub(super) mod relations;
pub(super) mod running;
pub(super) mod trial;
pub(super) mod unit_paths;

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use nix::unistd::User;

use crate::error::CtlError;
pub(super) use aspen_base::config::unit_file;
use aspen_base::config::unit_file::UnitSettings;
use aspen_base::fs::durable::{self, system_files::FileOwner};

const PROPERTIES: &str = "Id,Type,LoadState,ActiveState,SubState,UnitFileState,FragmentPath,DropInPaths,\
    MainPID,ControlGroup,User,WorkingDirectory,ExecStart,Environment,EnvironmentFiles,UnsetEnvironment,\
    StatusText,InvocationID,InactiveExitTimestamp,ExecMainPID,ExecMainStatus,\
    RequiredBy,BoundBy,WantedBy,ConsistsOf";
/// systemd 257 sometimes aborts a query right after a failed start.
const QUERY_ATTEMPTS: usize = 5;
const QUERY_PAUSE: Duration = Duration::from_millis(200);

/// What systemd says of a unit.
#[derive(Clone, Debug, Default)]
pub(super) struct UnitFacts {
    pub(super) name: String,
    /// Whether it has `Type=notify`, which the legacy program cannot have.
    pub(super) reports_readiness: bool,
    pub(super) load_state: String,
    pub(super) active_state: String,
    pub(super) sub_state: String,
    pub(super) is_enabled: bool,
    /// A unit without `[Install]` is neither.
    pub(super) is_disabled: bool,
    pub(super) file: Option<PathBuf>,
    pub(super) drop_ins: Vec<PathBuf>,
    /// 0 if there is none.
    pub(super) main_pid: i32,
    pub(super) control_group: String,
    /// Empty for root.
    pub(super) user: String,
    pub(super) working_directory: String,
    /// The program and arguments of `ExecStart=`. Variables are not expanded, and spaces split an argument.
    pub(super) command: Vec<String>,
    /// The assignments of `Environment=`, and the names in `UnsetEnvironment=`.
    pub(super) environment: Vec<String>,
    pub(super) unset_variables: Vec<String>,
    /// They may have wildcards.
    pub(super) environment_files: Vec<PathBuf>,
    /// The services that require or want it, or are part of it.
    pub(super) dependents: Vec<String>,
    /// The units that stop whenever it stops, because they have `BindsTo=`.
    bound_units: Vec<String>,
    /// The units that stop with it unless the stop is told to ignore them.
    requiring_units: Vec<String>,
    pub(super) status_text: String,
    pub(super) invocation: String,
    /// When its latest start began, as systemd prints it.
    started_at: String,
    /// The main process of that start, even if it has exited.
    started_pid: i32,
    pub(super) exit_code: u8,
}

impl UnitFacts {
    pub(super) fn of(name: &str) -> Result<Self, CtlError> {
        Ok(Self::of_all(&[name.to_owned()])?.pop().unwrap_or_default())
    }

    /// Without retries, for commands that any user runs: without D-Bus, only root gets a response.
    pub(super) fn if_available(name: &str) -> Option<Self> {
        let text = systemctl(&["show", "--property", PROPERTIES, "--", name]).ok()?;
        Some(Self::parse(&text))
    }

    /// The units of these names, also those that do not exist.
    pub(super) fn of_all(names: &[String]) -> Result<Vec<Self>, CtlError> {
        let mut arguments = vec!["show", "--property", PROPERTIES, "--"];
        arguments.extend(names.iter().map(String::as_str));
        let text = query(&arguments)?;
        Ok(text.split_terminator("\n\n").map(Self::parse).collect())
    }

    fn parse(lines: &str) -> Self {
        let mut unit = Self::default();
        for (name, value) in lines.lines().filter_map(|line| line.split_once('=')) {
            let words = || shlex::split(value).unwrap_or_default();
            match name {
                "BoundBy" => unit.bound_units = words(),
                "RequiredBy" | "ConsistsOf" => unit.requiring_units.extend(words()),
                _ => {}
            }
            match name {
                "Id" => unit.name = value.into(),
                "Type" => unit.reports_readiness = value.starts_with("notify"),
                "LoadState" => unit.load_state = value.into(),
                "ActiveState" => unit.active_state = value.into(),
                "SubState" => unit.sub_state = value.into(),
                "UnitFileState" => {
                    unit.is_enabled = value == "enabled";
                    unit.is_disabled = value == "disabled";
                }
                "FragmentPath" if !value.is_empty() => unit.file = Some(value.into()),
                "DropInPaths" => unit.drop_ins = words().iter().map(PathBuf::from).collect(),
                "MainPID" => unit.main_pid = value.parse().unwrap_or(0),
                "ControlGroup" => unit.control_group = value.into(),
                "ExecStart" => {
                    let part = |name| value.split(" ; ").find_map(|it| it.strip_prefix(name));
                    let arguments = part("argv[]=").unwrap_or_default().split(' ').skip(1);
                    let words = part("{ path=").into_iter().chain(arguments);
                    unit.command = words.map(str::to_owned).collect();
                }
                "Environment" => unit.environment = words(),
                "UnsetEnvironment" => unit.unset_variables = words(),
                "User" if value != "root" => unit.user = value.into(),
                // The prefix says that the directory may be missing.
                "WorkingDirectory" => unit.working_directory = value.trim_start_matches('!').into(),
                "EnvironmentFiles" => {
                    let file = value.rsplit_once(" (ignore_errors=");
                    unit.environment_files
                        .extend(file.map(|(path, _)| path.into()));
                }
                "RequiredBy" | "BoundBy" | "WantedBy" | "ConsistsOf" => {
                    unit.dependents
                        .extend(words().into_iter().filter(|it| it.ends_with(".service")));
                }
                "StatusText" => unit.status_text = value.into(),
                "InvocationID" => unit.invocation = value.into(),
                "InactiveExitTimestamp" => unit.started_at = value.into(),
                "ExecMainPID" => unit.started_pid = value.parse().unwrap_or(0),
                "ExecMainStatus" => unit.exit_code = value.parse().unwrap_or(0),
                _ => {}
            }
        }
        unit
    }

    /// Whether it runs, starts, stops, or waits for a restart.
    pub(super) fn is_up(&self) -> bool {
        !matches!(self.active_state.as_str(), "inactive" | "failed")
    }

    /// Whether its program has ended, even if systemd is going to start it again.
    pub(super) fn has_ended(&self) -> bool {
        !self.is_up() || self.sub_state.starts_with("auto-restart")
    }

    /// Whether it has ended without having been stopped.
    pub(super) fn has_failed(&self) -> bool {
        self.has_ended() && self.active_state != "inactive"
    }

    /// The running units that systemd stops when a command stops this one.
    pub(super) fn units_stopped_with_it(&self) -> Result<Vec<String>, CtlError> {
        let mut found = Vec::new();
        let mut next = self.bound_units.clone();
        while !next.is_empty() {
            let mut units = Self::of_all(&std::mem::take(&mut next))?;
            units.retain(|unit| unit.is_up() && unit.name != self.name);
            for unit in units {
                if !found.contains(&unit.name) {
                    found.push(unit.name);
                    next.extend(unit.bound_units.into_iter().chain(unit.requiring_units));
                }
            }
        }
        Ok(found)
    }

    /// Its state, as the end of a sentence that begins with its name.
    pub(super) fn state(&self) -> &'static str {
        match self.active_state.as_str() {
            "inactive" if self.is_masked() => "is masked",
            "inactive" => "is stopped",
            "failed" => "has failed",
            "deactivating" if self.exit_code != 0 => "has failed",
            _ if self.has_ended() => "has failed, and systemd keeps restarting it",
            "activating" => "is starting",
            "deactivating" => "is stopping",
            _ => "is running",
        }
    }

    /// Its user, with that user's group. `None` for root, and for a user that does not exist.
    pub(super) fn owner(&self) -> Option<FileOwner> {
        let user = match self.user.parse::<u32>() {
            Ok(uid) => User::from_uid(uid.into()),
            Err(_) => User::from_name(&self.user),
        };
        user.ok()?.map(|user| FileOwner {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
        })
    }

    /// The user of its node. If the unit does not tell, as with a wrapper that changes the user, it is the
    /// owner of the node's data.
    pub(super) fn owner_of_node(&self, data_dir: &Path) -> Option<FileOwner> {
        let of_data = || durable::metadata(&durable::resolved_dir(data_dir).ok()?).ok();
        self.owner().or_else(|| Some(FileOwner::of(&of_data()?)))
    }

    pub(super) fn has_bad_setting(&self) -> bool {
        self.load_state == "bad-setting"
    }

    pub(super) fn is_masked(&self) -> bool {
        self.load_state == "masked"
    }

    /// Its own file, and its drop-ins in their order.
    pub(super) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.file.iter().chain(&self.drop_ins)
    }

    /// Reads its files.
    pub(super) fn settings(&self) -> UnitSettings {
        UnitSettings::read(self.files()).located_at(self.file.as_ref())
    }

    /// What systemd has logged about the failure of its latest start.
    pub(super) fn failure_messages(&self) -> Option<String> {
        journal(&[&format!("INVOCATION_ID={}", self.invocation)], "notice")
    }

    /// Whether `file` was written after systemd had logged the failure of its latest start.
    pub(super) fn has_failed_before_change_of(&self, file: &Path) -> bool {
        let Ok(file) = durable::metadata(file) else {
            return false;
        };
        let by_systemd = format!("INVOCATION_ID={}", self.invocation);
        let since = format!("--since=@{}.{:06}", file.mtime(), file.mtime_nsec() / 1000);
        self.failure_messages().is_some() && journal(&[&by_systemd, &since], "notice").is_none()
    }

    /// The last lines that its latest start has logged, or else what systemd has logged about it.
    pub(super) fn recent_journal_lines(&self) -> String {
        let by_program = format!("_SYSTEMD_INVOCATION_ID={}", self.invocation);
        let by_systemd = format!("INVOCATION_ID={}", self.invocation);
        // A line has no invocation ID if journald reads it after the unit has ended. The time keeps out
        // earlier processes with the same PID.
        let pid = format!("_PID={}", self.started_pid);
        let by_pid = [&pid, "--since", &self.started_at];
        journal(&[&by_program], "err")
            .or_else(|| journal(&by_pid, "err"))
            .or_else(|| journal(&[&by_program], "info"))
            .or_else(|| journal(&by_pid, "info"))
            .or_else(|| journal(&[&by_systemd], "warning"))
            .unwrap_or_else(|| format!("nothing; see systemctl status {}", self.name))
    }
}

/// The last lines of the journal that fit, if there are any.
fn journal(filters: &[&str], priority: &str) -> Option<String> {
    let _ = command("journalctl").arg("--sync").output();
    let mut journal = command("journalctl");
    journal.args([
        "--quiet",
        "--output=cat",
        "--lines=10",
        "--priority",
        priority,
    ]);
    let printed = journal.args(filters).output().ok()?.stdout;
    (!printed.is_empty()).then(|| String::from_utf8_lossy(&printed).trim_end().to_owned())
}

/// Whether systemd manages this machine.
pub(super) fn is_running() -> bool {
    aspen_base::os::own_unit::has_systemd()
}

/// The names of all services that are loaded or have a file, apart from templates, trial units and
/// systemd's own. Those are half of a small server's, and systemd loads each one that is asked about.
pub(super) fn service_names() -> Result<Vec<String>, CtlError> {
    let loaded = query(&[
        "list-units",
        "--all",
        "--type=service",
        "--plain",
        "--no-legend",
        "--full",
    ])?;
    let first_words = loaded
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let mut names: Vec<String> = first_words.map(str::to_owned).collect();
    // `systemctl list-unit-files` has the same names, but searches all directories again for the
    // state of each file, and systemd does nothing else meanwhile.
    let search_path = query(&["show", "--property=UnitPath", "--value"])?;
    for dir in shlex::split(&search_path).unwrap_or_default() {
        // Most of these directories do not exist.
        let files = durable::list(Path::new(&dir)).unwrap_or_default();
        names.extend(files.into_iter().filter_map(|it| it.into_string().ok()));
    }
    names.retain(|name| is_service_name(name));
    names.retain(|name| !name.starts_with(trial::PREFIX) && !name.starts_with("systemd-"));
    names.sort();
    names.dedup();
    Ok(names)
}

/// Whether systemd would load a file of this name as a service that is no template.
fn is_service_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c);
    name.strip_suffix(".service").is_some_and(|stem| {
        !name.starts_with(['.', '@']) && !stem.ends_with('@') && stem.chars().all(is_allowed)
    })
}

/// A program of systemd. It gets no signal from the terminal, so it outlives a lost connection.
pub(super) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).process_group(0);
    command.env("SYSTEMD_PAGER", "").env("SYSTEMD_COLORS", "0");
    command
}

/// Runs `systemctl`, and returns what it has printed.
pub(super) fn systemctl(arguments: &[&str]) -> Result<String, CtlError> {
    let output = command("systemctl").args(arguments).output();
    let output = output.map_err(CtlError::file("run", Path::new("systemctl")))?;
    printed_by(&format!("systemctl {}", arguments[0]), &output)
}

/// The output of the command `what`, if it has succeeded.
pub(super) fn printed_by(what: &str, output: &Output) -> Result<String, CtlError> {
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(CtlError::Transient(format!(
            "{what} failed: {}",
            reason.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn query(arguments: &[&str]) -> Result<String, CtlError> {
    for _ in 1..QUERY_ATTEMPTS {
        if let Ok(text) = systemctl(arguments) {
            return Ok(text);
        }
        std::thread::sleep(QUERY_PAUSE);
    }
    systemctl(arguments)
}

#[cfg(test)]
mod tests {
    use super::is_service_name;

    #[test]
    fn other_files_in_the_directories_of_units_are_no_services() {
        for name in ["kv.service", "kv@1.service", r"my\x20kv.service"] {
            assert!(is_service_name(name), "{name}");
        }
        for name in [
            "kv@.service",
            "kv.service.d",
            "kv.service~",
            "kv.socket",
            ".#kv.service",
            ".service",
            "kv (copy).service",
            "*.service",
        ] {
            assert!(!is_service_name(name), "{name}");
        }
    }
}
