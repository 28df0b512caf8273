//! Checks that the packaged service can take a legacy node's place: its unit, its directory and its data.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::User;

use super::directives;
use crate::host::facts::hooks;
use crate::host::facts::nodes::FoundNode;
use crate::host::read_text;
use crate::host::refusal::Refusal;
use crate::host::service::{LOCAL_UNITS, SERVICE_USER, drop_ins, is_packaged_unit};
use crate::host::systemd::unit_file::{Directive, UnitSettings};
use aspen_base::config::legacy_unit::SERVICE_VARIABLE;
use aspen_base::config::translate::Translation;
use aspen_base::config::values::Backend;
use aspen_base::fs::durable;
use aspen_base::os::mounts;

pub(super) fn require_ordinary(node: &FoundNode) -> Result<(), Refusal> {
    let unit = node.unit.name.clone();
    let data_dir = node.data_dir.clone();
    if node.unit.is_masked() {
        return Err(Refusal::Masked(unit));
    }
    if data_dir
        .to_str()
        .is_none_or(|path| path.contains(char::is_control))
    {
        return Err(Refusal::UnusablePath(data_dir));
    }
    if node
        .process
        .as_ref()
        .is_some_and(|process| !process.has_data_in(&data_dir))
    {
        return Err(Refusal::OwnViewOfData { unit, data_dir });
    }
    let settings = node.unit.settings();
    let is_preserved = matches!(
        settings.values("RuntimeDirectoryPreserve").last(),
        Some(&("yes" | "true"))
    );
    let runtime_dir = node.command.variables.get("RUNTIME_DIRECTORY");
    if !is_preserved && runtime_dir.is_some_and(|dir| data_dir.starts_with(dir)) {
        let reason = "a stop would delete the data with its RuntimeDirectory=. Set RuntimeDirectoryPreserve=yes, \
                   and run systemctl daemon-reload";
        return Err(Refusal::Settings {
            unit,
            reason: reason.into(),
        });
    }
    Ok(())
}

/// The file that the unit has after its stop. `None` if the package has overwritten it.
pub(super) fn lasting_unit_file(node: &FoundNode) -> Result<Option<PathBuf>, Refusal> {
    match node.unit.file.clone() {
        Some(file) if file.starts_with("/run/systemd/transient") => {
            let copy = Path::new(LOCAL_UNITS).join(&node.unit.name);
            if !durable::exists(&copy) {
                return Err(Refusal::TransientUnit(node.unit.name.clone()));
            }
            Ok(Some(copy))
        }
        file => Ok(file.filter(|file| !is_packaged_unit(file))),
    }
}

/// Fails if the node cannot leave its unit and its user.
pub(super) fn require_movable(node: &FoundNode) -> Result<(), Refusal> {
    let unit = &node.unit.name;
    let data_dir = node.data_dir.clone();
    if let Some(reason) = other_use_of(&data_dir) {
        return Err(Refusal::SharedDirectory { data_dir, reason });
    }
    if node
        .process
        .as_ref()
        .is_some_and(|process| process.has_own_network)
    {
        return Err(Refusal::needs_own_unit(
            unit,
            "that unit has a network namespace of its own",
        ));
    }
    if hooks::change_mounts(&node.unit.settings(), "Exec") && mount_point_above(&data_dir).is_some()
    {
        return Err(Refusal::needs_own_unit(
            unit,
            "the commands of that unit seem to mount or unmount the data",
        ));
    }
    Ok(())
}

/// The nearest one, unless that is the root.
pub(super) fn mount_point_above(dir: &Path) -> Option<String> {
    let nearest = mounts::above(dir).pop()?.point;
    Some(nearest.display().to_string()).filter(|point| point != "/")
}

/// Each start takes the data directory back, but `systemd-tmpfiles` may also run beside the node.
pub(super) fn tmpfiles_warnings(data_dir: &Path) -> Vec<String> {
    let gives_it_away = |line: &str| match &shlex::split(line).unwrap_or_default()[..] {
        [kind, path, _, user, ..] if user != SERVICE_USER && !user.starts_with([':', '-']) => {
            data_dir == Path::new(path) || kind == "Z" && data_dir.starts_with(path)
        }
        _ => false,
    };
    let mut warnings = Vec::new();
    for dir in ["/etc/tmpfiles.d", "/usr/lib/tmpfiles.d"].map(Path::new) {
        for name in durable::list(dir).unwrap_or_default() {
            let file = dir.join(name);
            if read_text(&file).is_some_and(|text| text.lines().any(gives_it_away)) {
                warnings.push(format!(
                    "{} gives the data to another user, and the service takes it back only when it starts. \
                     Remove that line after the upgrade, or use --keep-unit.",
                    file.display()
                ));
            }
        }
    }
    warnings
}

/// Why `dir` must keep its owner, if it must. sshd, for one, refuses the keys in a home that is another's.
pub(in crate::host) fn other_use_of(dir: &Path) -> Option<String> {
    const STICKY: u32 = 0o1000;
    const SYSTEM_DIRS: [&str; 9] = [
        "/",
        "/etc",
        "/home",
        "/opt",
        "/srv",
        "/usr/local",
        "/usr/local/bin",
        "/var",
        "/var/lib",
    ];
    let metadata = durable::metadata(dir).ok()?;
    if metadata.mode() & STICKY != 0
        || SYSTEM_DIRS
            .iter()
            .any(|it| durable::is_same_dir(Path::new(it), dir))
    {
        return Some("other programs use it too".to_owned());
    }
    let owner = User::from_uid(metadata.uid().into()).ok()??;
    let has_shell = !["nologin", "false"]
        .iter()
        .any(|name| owner.shell.ends_with(name));
    // `useradd --system` gives a shell to a service's user too.
    let is_system_user = (1..1000).contains(&owner.uid.as_raw()) && !owner.dir.starts_with("/home");
    let logs_in = has_shell && !is_system_user || durable::exists(&dir.join(".ssh"));
    let is_home = durable::is_same_dir(&owner.dir, dir) && owner.name != SERVICE_USER;
    (is_home && logs_in).then(|| format!("it is the home directory of {}", owner.name))
}

pub(super) fn require_data_on_disk(
    node: &FoundNode,
    translation: &Translation,
) -> Result<(), Refusal> {
    let has_files_elsewhere = translation
        .legacy
        .files
        .iter()
        .any(|it| durable::exists(&it.path));
    let has_files = match &node.process {
        // A node that has only begun to start has none open yet.
        Some(process) if translation.backend.is_none() => process.has_data_open(),
        _ => durable::has_node_data(&node.data_dir),
    };
    if translation.backend != Some(Backend::Memory) && (has_files || has_files_elsewhere) {
        return Ok(());
    }
    if node.process.is_some() {
        return Err(Refusal::InMemory(node.unit.name.clone()));
    }
    Err(Refusal::NoData(node.data_dir.clone()))
}

/// Returns the settings of the node's unit that are carried over, and warns of those that are not.
pub(super) fn sort_directives(
    node: &FoundNode,
    translation: &Translation,
    warnings: &mut Vec<String>,
) -> Result<Vec<Directive>, Refusal> {
    let unit = &node.unit.name;
    // The drop-ins in `service.d` are for all services, and so for the packaged one too.
    let is_own = |file: &&PathBuf| {
        !drop_ins::is_generated(file)
            && !is_packaged_unit(file)
            && !durable::parent(file).ends_with("service.d")
    };
    let settings =
        UnitSettings::read(node.unit.files().filter(is_own)).located_at(node.unit.file.as_ref());
    let sorted = directives::sort(unit, &settings, translation.listen.ip());
    if !sorted.refused.is_empty() {
        return Err(Refusal::UnitSettings {
            unit: unit.clone(),
            lines: sorted.refused.iter().map(ToString::to_string).collect(),
        });
    }
    let mut lines = Vec::new();
    if node.unit.file.as_deref().is_none_or(is_packaged_unit) {
        lines.push("all that its own file had, which has been overwritten or removed".to_owned());
    }
    for directive in &sorted.named {
        // The value of a credential is a secret.
        if directive.name.contains("Credential") {
            lines.push(format!("{}=", directive.name));
        } else {
            lines.push(directive.to_string());
        }
    }
    let mut variables = directives::other_variables(node.command.variables.keys());
    // The command line is translated, and with it what these hold.
    let command = settings.last("ExecStart").map_or("", |it| &it.value);
    variables.retain(|name| {
        *name != SERVICE_VARIABLE
            && !command.contains(&format!("${name}"))
            && !command.contains(&format!("${{{name}}}"))
    });
    if !variables.is_empty() {
        lines.push(format!("variables: {}", variables.join(", ")));
    }
    if !lines.is_empty() {
        warnings.push(format!(
            "These settings of {unit} are not carried over. If you still need one, use --keep-unit, or adapt it \
             to the packaged program and add it with systemctl edit after the upgrade:\n    {}",
            lines.join("\n    ")
        ));
    }
    Ok(sorted.carried_over)
}
