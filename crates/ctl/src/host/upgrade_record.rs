//! What an upgrade records of the legacy node that it replaces, before its first change.
//!
//! It holds only what cannot be read from the machine once that node is stopped and its unit is set
//! aside. Root acts on it, so it does not lie in `/etc/aspen`, which the node's user may write to.
//!
//! The types below are the format of the record (docs/internals/formats.md), and the tests pin it. The
//! previous release must read what this one writes, so no field is renamed or removed. A new field has a
//! default, which also stands for a record that the previous release has written again without it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::facts::files::FileListing;
use super::refusal::Refusal;
use super::service::{LOCAL_UNITS, NODE_PROGRAM, PackagedService, drop_ins};
use super::systemd::unit_file::Directive;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::launch::Launch;
use aspen_base::config::{legacy_unit, unit_note};
use aspen_base::fs::durable::{self, system_files::FileOwner};
use aspen_base::fs::names::{parent, with_suffix};
use aspen_base::protocol::api::requests::Role;

const DIRECTORY: &str = "/etc/aspen-upgrade";
/// See [`UpgradeRecord::service_suffix`].
pub(super) const SERVICE_SUFFIX: &str = ".upgrade-of-";
/// It holds a configuration file and a unit's variables.
const MAX_BYTES: u64 = 8 << 20;
/// It rises only with a change that an earlier release must not act on.
pub(super) const FORMAT_VERSION: u32 = 1;
/// The version of a record with a [`KeptUnit`]. Release 0.6.0 would roll back the packaged service instead.
pub(super) const KEPT_UNIT_VERSION: u32 = 2;

/// A legacy node, and the packaged service that takes its place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UpgradeRecord {
    /// See [`FORMAT_VERSION`]. Release 0.5.0 writes none.
    #[serde(default = "first_version")]
    pub(super) version: u32,
    /// Whether the upgrade has ended, and no rollback has begun.
    pub(super) is_complete: bool,
    /// When it was recorded, in a form for file names.
    pub(super) stamp: String,
    pub(super) legacy: LegacyNode,
    pub(super) service: PackagedService,
    pub(super) node_id: u64,
    pub(super) listen: SocketAddr,
    pub(super) data_dir: PathBuf,
    /// The text of the service's configuration file.
    pub(super) config: String,
    /// The variables that the service does not get from its environment files.
    pub(super) hidden_variables: Vec<String>,
    /// The settings of the legacy unit that the service gets too.
    #[serde(default)]
    pub(super) carried_over: Vec<Directive>,
    /// Other units that ran, and that the stop of the node takes along. Empty once a command has ended.
    #[serde(default)]
    pub(super) stopped_units: BTreeSet<String>,
    /// The files whose names the service needs.
    pub(super) displaced: Vec<DisplacedFile>,
    /// `None` unless it is upgraded with a cluster file.
    pub(super) member: Option<MemberRecord>,
    /// With it, the node stays in the legacy unit. `service` means nothing then, and `config` is never
    /// written: it tells the checks what to expect.
    #[serde(default)]
    pub(super) kept_unit: Option<KeptUnit>,
    /// Whether the legacy unit ran this release before. A failure then brings that back, and not the legacy
    /// program, which has no tokens.
    #[serde(default)]
    pub(super) ran_this_release: bool,
}

/// What makes a legacy unit run this release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct KeptUnit {
    /// The lines of `[Service]` that change the program.
    pub(super) lines: Vec<String>,
    pub(super) variables: BTreeMap<String, String>,
    /// The files that choose redb by a flag. Only releases up to 1.1.0 list any: their `lines` lack the
    /// variable with which a flag does not choose the backend.
    pub(super) files_with_flag: Vec<PathBuf>,
}

fn first_version() -> u32 {
    1
}

/// A record that is corrupt, or of a later release.
#[derive(Clone, Debug)]
pub(super) struct UnreadableRecord {
    /// The name of the file tells it.
    pub(super) legacy_unit: String,
    pub(super) file: PathBuf,
    pub(super) reason: String,
}

impl UnreadableRecord {
    pub(super) fn refusal(&self) -> Refusal {
        Refusal::UnreadableRecord {
            file: self.file.clone(),
            reason: self.reason.clone(),
        }
    }
}

/// What is recorded of a member of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberRecord {
    /// The text of the cluster file, with the port of every API.
    pub(super) file: String,
    /// Its role, until a member that has lost writes has joined again.
    pub(super) rejoins_as: Option<Role>,
    /// Whether a rollback has given it the same files as all other members.
    pub(super) has_shared_files: bool,
    /// If it has made these files: the members that have yet to fetch them.
    #[serde(default)]
    pub(super) awaited: BTreeSet<u64>,
}

/// What a legacy node needs to run again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LegacyNode {
    pub(super) unit: String,
    /// `None` if the package has overwritten it.
    pub(super) unit_file: Option<PathBuf>,
    pub(super) drop_ins: Vec<PathBuf>,
    pub(super) was_enabled: bool,
    /// The units, mostly targets, that have a link to it in `NAME.wants` or `NAME.requires`.
    #[serde(default)]
    pub(super) wanted_by: Vec<String>,
    /// Empty for root.
    pub(super) user: String,
    /// What its unit starts, which may be a wrapper script.
    pub(super) command: Launch,
    pub(super) program: PathBuf,
    pub(super) listen: SocketAddr,
    pub(super) config_file: Option<PathBuf>,
    pub(super) dir_owner: FileOwner,
    pub(super) file_owner: FileOwner,
    /// The owner of `/etc/aspen`, unless that was the service's user already.
    #[serde(default)]
    pub(super) config_dir_owner: Option<FileOwner>,
}

impl LegacyNode {
    pub(super) fn user_name(&self) -> &str {
        if self.user.is_empty() {
            "root"
        } else {
            &self.user
        }
    }
}

/// A file, and the name under which an upgrade sets it aside. That name was unused before.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DisplacedFile {
    pub(super) path: PathBuf,
    pub(super) aside: PathBuf,
}

impl DisplacedFile {
    pub(super) fn new(path: PathBuf) -> Self {
        let aside = durable::unused_name(with_suffix(&path, ".before-upgrade"));
        Self { path, aside }
    }

    pub(super) fn is_aside(&self, files: &FileListing) -> bool {
        files.has(&self.aside)
    }
}

impl UpgradeRecord {
    /// Those of this machine that were not rolled back.
    pub(super) fn read_all() -> (Vec<Self>, Vec<UnreadableRecord>) {
        let mut names = durable::list(Path::new(DIRECTORY)).unwrap_or_default();
        names.sort();
        let mut records = Vec::new();
        let mut unreadable = Vec::new();
        for name in names.iter().filter_map(|name| name.to_str()) {
            let Some(unit) = name.strip_suffix(".service.json") else {
                continue;
            };
            let file = Path::new(DIRECTORY).join(name);
            let bytes = durable::read_regular_following_links(&file, MAX_BYTES);
            let bytes = bytes.map_err(|error| error.to_string());
            match bytes.and_then(|bytes| Self::parse(&bytes)) {
                Ok(record) => records.push(record),
                Err(reason) => unreadable.push(UnreadableRecord {
                    legacy_unit: format!("{unit}.service"),
                    file,
                    reason,
                }),
            }
        }
        (records, unreadable)
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let json: Value = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        // A later format need not have our fields, so the version is checked first.
        if let Some(version) = json["version"].as_u64()
            && version > KEPT_UNIT_VERSION.into()
        {
            return Err(format!(
                "it has format version {version}, which needs a later release of aspenctl"
            ));
        }
        serde_json::from_value(json).map_err(|error| error.to_string())
    }

    pub(super) fn file(&self) -> PathBuf {
        Path::new(DIRECTORY).join(format!("{}.json", self.legacy.unit))
    }

    /// How many members its cluster file lists; 1 without one.
    pub(super) fn listed_members(&self) -> usize {
        self.cluster_file().map_or(1, |file| file.members.len())
    }

    /// Whether it is a member that has lost writes, and has not joined again yet.
    pub(super) fn must_rejoin(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|it| it.rejoins_as.is_some())
    }

    pub(super) fn has_shared_files(&self) -> bool {
        self.member.as_ref().is_some_and(|it| it.has_shared_files)
    }

    /// See [`MemberRecord::awaited`].
    pub(super) fn awaited_members(&self) -> BTreeSet<u64> {
        let awaited = self.member.as_ref().map(|it| it.awaited.clone());
        awaited.unwrap_or_default()
    }

    pub(super) fn cluster_file(&self) -> Option<ClusterFile> {
        ClusterFile::parse(self.member.as_ref()?.file.as_bytes()).ok()
    }

    /// The unit that runs this release.
    pub(super) fn new_unit(&self) -> String {
        if self.keeps_unit() {
            return self.legacy.unit.clone();
        }
        self.service.unit()
    }

    pub(super) fn keeps_unit(&self) -> bool {
        self.kept_unit.is_some()
    }

    /// The drop-in that an upgrade writes last before [`Self::new_unit`] may start.
    pub(super) fn new_drop_in(&self) -> PathBuf {
        if self.keeps_unit() {
            return legacy_unit::drop_in_of(&self.legacy.unit);
        }
        drop_ins::data_access_file(&self.service.unit())
    }

    /// Whether the legacy unit and the service have one name.
    pub(super) fn shares_unit_name(&self) -> bool {
        self.legacy.unit == self.new_unit()
    }

    pub(super) fn units(&self) -> Vec<String> {
        vec![self.legacy.unit.clone(), self.new_unit()]
    }

    pub(super) fn concerns(&self, unit: &str) -> bool {
        self.legacy.unit == unit || self.new_unit() == unit
    }

    pub(super) fn displaced(&self, path: &Path) -> Option<&DisplacedFile> {
        self.displaced.iter().find(|file| file.path == path)
    }

    /// Whether what is at `path` now has come with the upgrade, or after it.
    pub(super) fn is_of_service(&self, path: &Path, files: &FileListing) -> bool {
        files.has(path) && self.displaced(path).is_none_or(|file| file.is_aside(files))
    }

    /// Where a file of the legacy node is now. `None` if it is gone.
    pub(super) fn present_place(&self, path: &Path, files: &FileListing) -> Option<PathBuf> {
        let place = match self.displaced(path) {
            Some(file) if file.is_aside(files) || self.is_complete => &file.aside,
            _ => path,
        };
        files.has(place).then(|| place.to_owned())
    }

    /// The directories whose files show how far an upgrade or a rollback has come. `programs` are the
    /// paths at which a legacy program would hide a packaged one.
    pub(super) fn directories(&self, programs: &[PathBuf]) -> BTreeSet<PathBuf> {
        let legacy = &self.legacy;
        let mut files = vec![
            self.file(),
            unit_note::file(&legacy.unit),
            self.service.config_file(),
            drop_ins::guard_file(&self.service.unit()),
            drop_ins::guard_file(&legacy.unit),
            Path::new(LOCAL_UNITS).join(&legacy.unit),
            NODE_PROGRAM.into(),
            legacy.program.clone(),
            self.data_dir.join(aspen_base::fs::names::KEYS_CLOSED),
        ];
        files.extend(legacy.unit_file.clone());
        files.extend(legacy.config_file.clone());
        files.extend(self.displaced.iter().map(|file| file.path.clone()));
        files.extend_from_slice(&legacy.drop_ins);
        files.extend_from_slice(programs);
        files.iter().map(|file| parent(file).to_owned()).collect()
    }

    /// The suffix under which a rollback sets the service's files aside.
    pub(super) fn service_suffix(&self) -> String {
        format!("{SERVICE_SUFFIX}{}", self.stamp)
    }

    /// An upgrade can fail, be undone and begin again within one second. With the same stamp, the
    /// second one could not be rolled back, because the files of the first have those names.
    pub(super) fn make_stamp_unique(&mut self) {
        let config = self.service.config_file();
        let time = self.stamp.clone();
        let mut number = 1;
        while durable::exists(&with_suffix(&config, &self.service_suffix())) {
            number += 1;
            self.stamp = format!("{time}-{number}");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Whether `written` has every field of `released`, with the same value.
    fn has_all(written: &Value, released: &Value) -> bool {
        match released.as_object() {
            Some(fields) => fields
                .iter()
                .all(|(name, value)| written.get(name).is_some_and(|it| has_all(it, value))),
            None => written == released,
        }
    }

    #[test]
    fn a_record_of_a_release_is_read_and_written_again_with_all_its_fields() {
        for release in common::fixture::RELEASES_WITH_MACHINES {
            assert_records_keep_their_fields(release);
        }
    }

    fn assert_records_keep_their_fields(release: &str) {
        let dir = common::paths::repository().join(format!("tests/fixtures/{release}/machines"));
        let mut names = common::listing(&dir);
        names.retain(|name| name.ends_with(".note.json"));
        let has_kept_unit = common::fixture::RELEASES_WITH_KEPT_UNITS.contains(&release);
        assert_eq!(names.len(), 20 + usize::from(has_kept_unit));
        for name in names {
            let bytes = std::fs::read(dir.join(&name)).unwrap();
            let record = UpgradeRecord::parse(&bytes).unwrap();
            assert_eq!(record.version, if name.starts_with("kept") { 2 } else { 1 });
            assert_eq!(record.is_complete, name.contains("-upgraded"), "{name}");
            assert_eq!(record.cluster_file().is_some(), name.starts_with("cluster"));
            let written = serde_json::to_value(&record).unwrap();
            let released = serde_json::from_slice(&bytes).unwrap();
            assert!(has_all(&written, &released), "{name}: {written}");
        }
    }

    #[test]
    fn a_record_of_a_later_format_is_not_called_corrupt() {
        let reason = UpgradeRecord::parse(br#"{"version": 3}"#).unwrap_err();
        assert!(reason.contains("later release"), "{reason}");
        for bytes in ["", "[]", r#"{"version": 1}"#, r#"{"version": "2"}"#] {
            let reason = UpgradeRecord::parse(bytes.as_bytes()).unwrap_err();
            assert!(!reason.contains("later release"), "{reason}");
        }
    }
}
