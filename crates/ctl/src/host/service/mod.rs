//! A service of the packages, and the paths that belong to it.
//!
//! - `drop_ins` has the files that the commands write for a unit.
//! - `environment` reads the service's variables, so that all commands find this machine's node.
//! - `credentials` passes it the secrets that systemd does not.
//! - `backend_choice` edits the files that choose redb.

pub(super) mod backend_choice;
pub(super) mod credentials;
pub(super) mod drop_ins;
pub(crate) mod environment;

use std::path::{Path, PathBuf};

use nix::unistd::User;
use serde::{Deserialize, Serialize};

use super::refusal::Refusal;
use aspen_base::config::DEFAULT_FILE;
use aspen_base::config::unit_note::UnitNote;
use aspen_base::fs::durable::{self, system_files::FileOwner};

/// The configuration that the packages install.
pub(super) const PACKAGED_CONFIG: &str = include_str!("../../../../../packaging/config.toml");
/// The units that the operator owns.
pub(super) const LOCAL_UNITS: &str = "/etc/systemd/system";
const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
pub(super) const TEMPLATE: &str = "aspen-node@.service";
const CREDENTIAL_STORE: &str = "/etc/credstore";
const DEFAULT_UNIT: &str = "aspen-node.service";
/// The program that the packaged units run.
pub(super) const NODE_PROGRAM: &str = "/usr/bin/aspen-node";
pub(super) const SERVICE_USER: &str = "aspen";

/// `aspen-node.service`, or an instance of `aspen-node@.service`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PackagedService {
    pub(super) instance: Option<String>,
}

impl PackagedService {
    /// The service that has this name, whatever file its unit has now.
    pub(super) fn named(unit: &str) -> Option<Self> {
        if unit == DEFAULT_UNIT {
            return Some(Self::default());
        }
        let instance = unit.strip_prefix("aspen-node@")?.strip_suffix(".service")?;
        let instance = Some(instance.to_owned());
        Some(Self { instance })
    }

    /// The service that reads this configuration file, or else the default one.
    pub(super) fn with_config(file: Option<&Path>) -> Self {
        let name = file.and_then(Path::file_stem);
        let service = Self {
            instance: name.map(|name| name.to_string_lossy().into_owned()),
        };
        if file == Some(&service.config_file()) && file != Some(Path::new(DEFAULT_FILE)) {
            return service;
        }
        Self::default()
    }

    /// The services that have a copy of a cluster file.
    pub(super) fn with_cluster_file() -> Vec<Self> {
        let mut names = durable::list(Path::new(CREDENTIAL_STORE)).unwrap_or_default();
        names.sort();
        let units = names
            .iter()
            .filter_map(|name| name.to_str()?.strip_suffix(".cluster.toml"));
        units
            .filter_map(|unit| Self::named(&full_unit_name(unit)))
            .collect()
    }

    pub(super) fn unit(&self) -> String {
        match &self.instance {
            Some(name) => format!("aspen-node@{name}.service"),
            None => DEFAULT_UNIT.to_owned(),
        }
    }

    pub(super) fn config_file(&self) -> PathBuf {
        match &self.instance {
            Some(name) => Path::new(DEFAULT_FILE).with_file_name(format!("{name}.toml")),
            None => DEFAULT_FILE.into(),
        }
    }

    pub(super) fn state_dir(&self) -> PathBuf {
        Path::new("/var/lib").join(self.dir_name())
    }

    pub(super) fn log_file(&self) -> PathBuf {
        Path::new("/var/log").join(self.dir_name()).join("node.log")
    }

    /// Where it logs if a legacy node has the usual directory. The package's logrotate file covers it.
    pub(super) fn spare_log_file(&self) -> PathBuf {
        Path::new("/var/log")
            .join(self.spare_log_dir_name())
            .join("node.log")
    }

    pub(super) fn spare_log_dir_name(&self) -> String {
        format!("{}-service", self.dir_name())
    }

    /// The package's file for its unit.
    pub(super) fn unit_file(&self) -> Option<PathBuf> {
        let name = if self.instance.is_some() {
            TEMPLATE
        } else {
            DEFAULT_UNIT
        };
        let mut places = PACKAGED_UNITS.iter().map(|dir| Path::new(dir).join(name));
        places.find(|file| durable::exists(file))
    }

    /// The file from which the unit loads the secret `key`.
    pub(super) fn credential(&self, key: &str) -> PathBuf {
        Path::new(CREDENTIAL_STORE).join(self.credential_name(key))
    }

    pub(super) fn credential_name(&self, key: &str) -> String {
        format!("{}.{key}", self.unit().trim_end_matches(".service"))
    }

    /// The unit that runs its node. That may be a legacy unit, which stands in for it.
    pub(super) fn serving_unit(&self) -> String {
        UnitNote::standing_in_for(&self.config_file()).map_or_else(|| self.unit(), |note| note.unit)
    }

    /// Its copy of the cluster file, which only root may read.
    pub(super) fn cluster_file(&self) -> PathBuf {
        self.credential("cluster.toml")
    }

    /// What a `join` that has not ended was going to do.
    pub(super) fn unfinished_join_file(&self) -> PathBuf {
        self.credential("join.json")
    }

    /// The certificate that is generated for its API, and the key.
    pub(super) fn certificate_files(&self) -> (PathBuf, PathBuf) {
        let dir = self.cluster_dir();
        (dir.join("node.crt"), dir.join("node.key"))
    }

    /// The directory of its certificate and of the CA's. All may enter it.
    pub(super) fn cluster_dir(&self) -> PathBuf {
        Path::new("/etc").join(format!("{}-api", self.dir_name()))
    }

    fn dir_name(&self) -> String {
        match &self.instance {
            Some(name) => format!("aspen-{name}"),
            None => "aspen".to_owned(),
        }
    }
}

/// Whether `file` is one of the two units that the packages install.
pub(super) fn is_packaged_unit(file: &Path) -> bool {
    let is_ours = file.ends_with(DEFAULT_UNIT) || file.ends_with(TEMPLATE);
    is_ours && PACKAGED_UNITS.iter().any(|dir| file.starts_with(dir))
}

/// The user that runs the packaged services. Fails if the package is not installed.
pub(super) fn owner() -> Result<FileOwner, Refusal> {
    match User::from_name(SERVICE_USER) {
        Ok(Some(user)) if PackagedService::default().unit_file().is_some() => Ok(FileOwner {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
        }),
        _ => Err(Refusal::NoPackage),
    }
}

/// A name as an operator types it, with the suffix that systemd would add.
pub(super) fn full_unit_name(name: &str) -> String {
    format!("{}.service", name.trim_end_matches(".service"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    /// A new installation would use the tokens and certificates that stay unnoticed.
    #[test]
    fn a_purge_names_all_that_join_leaves() {
        let script = include_str!("../../../../../packaging/debian/aspen.postrm");
        let (_, last_loop) = script.rsplit_once("for file in ").unwrap();
        let (patterns, _) = last_loop.split_once("; do").unwrap();
        let patterns = patterns
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("\"$root\""));
        let check = format!(
            "case $0 in {}) ;; *) exit 1; esac",
            Vec::from_iter(patterns).join("|")
        );
        for unit in [DEFAULT_UNIT, "aspen-node@a.service"] {
            let service = PackagedService::named(unit).unwrap();
            for path in [
                service.cluster_file(),
                service.credential("http.token"),
                service.cluster_dir(),
            ] {
                let matched = Command::new("sh").args(["-c", &check]).arg(&path).status();
                assert!(matched.unwrap().success(), "{}", path.display());
            }
        }
    }
}
