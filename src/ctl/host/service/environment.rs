//! The variables that the service gives this machine's node, so that `aspenctl` finds its address and token.
//!
//! Every command needs them, and any user may run one. So this reads the unit's files, and does not ask
//! systemd for a trial. Specifiers other than those of the name, and wildcards, are not expanded.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{LOCAL_UNITS, PackagedService, TEMPLATE};
use crate::config::{ConfigError, DEFAULT_FILE, LoadedConfig};
use crate::ctl::host::systemd::unit_file::UnitSettings;
use crate::ctl::host::{read_text, systemd};
use crate::fs::durable;

const CONFIG: &str = "ASPEN_CONFIG";
/// The flags that matter to a client, each with the variable that no other one overrides.
const FLAGS: [(&str, &str); 3] = [
    ("--config", CONFIG),
    ("--http-addr", "ASPEN_HTTP__LISTEN"),
    ("--data-dir", "ASPEN_NODE__DATA_DIR"),
];

/// The service that a command without endpoints is for. `None` if its variables name another node.
pub(in crate::ctl::host) fn local_service() -> Option<PackagedService> {
    let own = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let config = own(CONFIG).map(PathBuf::from);
    let service = PackagedService::with_config(config.as_deref());
    let is_other = own("ASPEN_HTTP_ADDR")
        .or(own("ASPEN_HTTP__LISTEN"))
        .is_some()
        || config.is_some_and(|file| file != service.config_file());
    (systemd::is_running() && !is_other).then_some(service)
}

/// The variables of this process, on top of those of the service.
pub(crate) fn of_local_node() -> Vec<(OsString, OsString)> {
    let mut variables = local_service()
        .map(|service| of_service(&service))
        .unwrap_or_default();
    variables.extend(std::env::vars_os().filter(|(_, value)| !value.is_empty()));
    variables.into_iter().collect()
}

/// Empty if no node could start with them: one that runs was started with others.
pub(in crate::ctl::host) fn of_service(service: &PackagedService) -> BTreeMap<OsString, OsString> {
    let settings = UnitSettings::read(&unit_files(service));
    let mut variables = variables_in(&settings, &service.unit(), read_text);
    // A user who may not read the file can still use the address.
    let is_readable = |file: &String| read_text(Path::new(file)).is_some();
    variables.retain(|name, value| name != CONFIG || is_readable(value));
    let variables = BTreeMap::from_iter(
        variables
            .into_iter()
            .map(|(name, value)| (name.into(), value.into())),
    );
    match LoadedConfig::of_local_node(variables.clone(), Path::new(DEFAULT_FILE)) {
        Ok(_) => variables,
        Err(ConfigError::Read { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            variables
        }
        Err(_) => BTreeMap::new(),
    }
}

/// The unit's own file, and its drop-ins in their order.
fn unit_files(service: &PackagedService) -> Vec<PathBuf> {
    let mut names = vec![service.unit()];
    if service.instance.is_some() {
        names.insert(0, TEMPLATE.to_owned());
    }
    let mut unit = service.unit_file();
    let mut drop_ins = BTreeMap::new();
    for place in ["/run/systemd/system", LOCAL_UNITS].map(Path::new) {
        for name in &names {
            if durable::exists(&place.join(name)) {
                unit = Some(place.join(name));
            }
            let dir = place.join(format!("{name}.d"));
            for file in durable::list(&dir).unwrap_or_default() {
                drop_ins.insert(file.clone(), dir.join(file));
            }
        }
    }
    drop_ins.retain(|name, _| name.as_encoded_bytes().ends_with(b".conf"));
    unit.into_iter().chain(drop_ins.into_values()).collect()
}

/// A file overrides `Environment=`, and a flag overrides both.
fn variables_in(
    settings: &UnitSettings,
    unit: &str,
    read: impl Fn(&Path) -> Option<String>,
) -> BTreeMap<String, String> {
    let values_of = |name: &'static str| {
        let named = settings
            .effective()
            .into_iter()
            .filter(move |directive| directive.name == name);
        named.map(|directive| directive.as_in(unit).value)
    };
    let words = |text: &str| shlex::split(text).unwrap_or_default();
    let mut variables = BTreeMap::new();
    for word in values_of("Environment").flat_map(|value| words(&value)) {
        variables.extend(
            word.split_once('=')
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
    }
    for file in values_of("EnvironmentFile") {
        let text = read(Path::new(file.trim_start_matches('-'))).unwrap_or_default();
        variables.extend(assignments_in(&text));
    }
    // `aspenctl upgrade` hides the legacy node's variables in this way.
    for name in values_of("UnsetEnvironment").flat_map(|value| words(&value)) {
        variables.remove(&name);
    }
    let mut arguments = Vec::new();
    for word in values_of("ExecStart").flat_map(|value| words(&value)) {
        match word
            .strip_prefix('$')
            .and_then(|name| variables.get(name.trim_matches(['{', '}'])))
        {
            Some(value) => arguments.extend(words(value)),
            None => arguments.push(word),
        }
    }
    let parts = Vec::from_iter(arguments.iter().flat_map(|word| word.splitn(2, '=')));
    for (flag, name) in FLAGS {
        if let Some([_, value]) = parts.windows(2).find(|pair| pair[0] == flag) {
            variables.insert(name.to_owned(), (*value).to_owned());
        }
    }
    variables
}

/// The variables of an environment file. As in systemd, a line with an invalid name is dropped, such as one
/// that begins with `export`, and `#` after a value is no comment.
fn assignments_in(text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut lines = text.split(['\n', '\r']);
    while let Some(line) = lines.next() {
        let Some((name, value)) = line.split_once('=') else {
            continue;
        };
        let name = name.trim_ascii();
        if !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            continue;
        }
        let mut value = value.to_owned();
        while value.ends_with('\\')
            && let Some(next) = lines.next()
        {
            value.pop();
            value.push_str(next);
        }
        let value = value.trim_ascii();
        let value = match shlex::split(value) {
            Some(parts) if value.starts_with(['"', '\'']) => parts.concat(),
            _ => value.to_owned(),
        };
        found.push((name.to_owned(), value));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_environment_file_is_read_as_systemd_reads_it() {
        for (text, expected) in [
            ("A=b=c", Some("b=c")),
            (" A = b c \r\n", Some("b c")),
            ("A=\"b \\\"c\"", Some("b \"c")),
            ("A='$b'", Some("$b")),
            ("A=b\\\nc", Some("bc")),
            ("A=b # c", Some("b # c")),
            ("#A=b\n;A=b\nexport A=b\nA\n", None),
        ] {
            let expected = expected.map(|value| ("A".to_owned(), value.to_owned()));
            assert_eq!(assignments_in(text), Vec::from_iter(expected), "{text}");
        }
    }

    #[test]
    fn a_file_overrides_the_unit_and_a_flag_overrides_both() {
        let unit = "[Service]\nEnvironmentFile=-/%i\nEnvironment=A=unit \"B=the unit\"\n\
                    Environment=C=1\nUnsetEnvironment=C\nExecStart=/bin/node --config /%i.toml $MORE";
        let read = |file: &Path| {
            Some(format!(
                "A={}\nASPEN_CONFIG=other\nMORE=--http-addr=[::1]:9",
                file.display()
            ))
        };
        let found = variables_in(&UnitSettings::parse(unit), "node@x.service", read);
        let values = ["A", "B", CONFIG, "ASPEN_HTTP__LISTEN"].map(|name| found[name].as_str());
        assert_eq!(values, ["/x", "the unit", "/x.toml", "[::1]:9"]);
        assert!(!found.contains_key("C"));
    }
}
