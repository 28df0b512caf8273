//! What an upgrade notes of the legacy node that it replaces, before its first change.
//!
//! It holds only what cannot be read from the machine once that node is stopped and its unit is set
//! aside. Root acts on it, so it does not lie in `/etc/aspen`, which the node's user may write to.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::service::PackagedService;
use crate::config::cluster_file::ClusterFile;
use crate::config::launch::Launch;
use crate::ctl::error::CtlError;
use crate::format::wire::api::requests::Role;
use crate::fs::durable::{self, system_files::FileOwner};
use crate::fs::names::with_suffix;

const DIRECTORY: &str = "/etc/aspen-upgrade";
/// See [`Replacement::service_suffix`].
pub(super) const SERVICE_SUFFIX: &str = ".upgrade-of-";
/// It holds a configuration file and a unit's variables.
const MAX_BYTES: u64 = 8 << 20;

/// A legacy node, and the packaged service that takes its place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Replacement {
    /// Whether the upgrade has ended, and no rollback has begun.
    pub(super) is_complete: bool,
    /// When it was noted, in a form for file names.
    pub(super) stamp: String,
    pub(super) legacy: FormerNode,
    pub(super) service: PackagedService,
    pub(super) node_id: u64,
    pub(super) listen: SocketAddr,
    pub(super) data_dir: PathBuf,
    /// The text of the service's configuration file.
    pub(super) config: String,
    /// The variables that the service does not get from its environment files.
    pub(super) hidden_variables: Vec<String>,
    /// The files whose names the service needs.
    pub(super) displaced: Vec<DisplacedFile>,
    /// `None` unless it is upgraded with a cluster file.
    pub(super) member: Option<MemberNote>,
}

/// What is noted of a member of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberNote {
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
pub(super) struct FormerNode {
    pub(super) unit: String,
    /// `None` if the package has overwritten it.
    pub(super) unit_file: Option<PathBuf>,
    pub(super) drop_ins: Vec<PathBuf>,
    pub(super) was_enabled: bool,
    /// Empty for root.
    pub(super) user: String,
    /// What its unit starts, which may be a wrapper script.
    pub(super) command: Launch,
    pub(super) program: PathBuf,
    pub(super) listen: SocketAddr,
    pub(super) config_file: Option<PathBuf>,
    pub(super) dir_owner: FileOwner,
    pub(super) file_owner: FileOwner,
}

impl FormerNode {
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

    pub(super) fn is_aside(&self) -> bool {
        durable::exists(&self.aside)
    }
}

impl Replacement {
    /// Those of this machine that were not rolled back.
    pub(super) fn read_all() -> Result<Vec<Self>, CtlError> {
        let mut names = durable::list(Path::new(DIRECTORY)).unwrap_or_default();
        names.retain(|name| name.to_string_lossy().ends_with(".service.json"));
        names.sort();
        let paths = names.iter().map(|name| Path::new(DIRECTORY).join(name));
        paths.map(|path| Self::read(&path)).collect()
    }

    fn read(path: &Path) -> Result<Self, CtlError> {
        let bytes = durable::read_regular_following_links(path, MAX_BYTES);
        let parsed = bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        parsed.map_err(CtlError::file("read the note of an upgrade,", path))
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

    /// See [`MemberNote::awaited`].
    pub(super) fn awaited_members(&self) -> BTreeSet<u64> {
        let awaited = self.member.as_ref().map(|it| it.awaited.clone());
        awaited.unwrap_or_default()
    }

    pub(super) fn cluster_file(&self) -> Option<ClusterFile> {
        ClusterFile::parse(self.member.as_ref()?.file.as_bytes()).ok()
    }

    /// Whether the legacy unit and the service have one name.
    pub(super) fn shares_unit_name(&self) -> bool {
        self.legacy.unit == self.service.unit()
    }

    pub(super) fn concerns(&self, unit: &str) -> bool {
        self.legacy.unit == unit || self.service.unit() == unit
    }

    pub(super) fn displaced(&self, path: &Path) -> Option<&DisplacedFile> {
        self.displaced.iter().find(|file| file.path == path)
    }

    /// Whether what is at `path` now has come with the upgrade, or after it.
    pub(super) fn is_of_service(&self, path: &Path) -> bool {
        durable::exists(path) && self.displaced(path).is_none_or(DisplacedFile::is_aside)
    }

    /// The suffix under which a rollback sets the service's files aside.
    pub(super) fn service_suffix(&self) -> String {
        format!("{SERVICE_SUFFIX}{}", self.stamp)
    }
}
