//! A test machine on which packages are installed, and helpers to query it.

use crate::packages::artifacts::{self, Kind};
use aspen::internal::events;
use common::fixture;
pub(crate) use common::rig::node::{HEALTH, SERVES};
use common::rig::{Machine, Part, text};
use std::ops::Deref;

/// The fixture of a single-node cluster, which can serve without peers.
const LEGACY_DATA: &str = "alone-redb-2.6-clean";
/// The health of the legacy data in SQLite.
pub(crate) const MIGRATED: &str = r#"{"status":"healthy","storage":"sqlite","last_applied":1234}"#;

/// A machine with this tree's package and the next release's beside it, neither installed.
pub(crate) struct Host(Machine);

impl Deref for Host {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.0
    }
}

impl Host {
    /// `None` where there is no package or no machine.
    pub(crate) fn boot(kind: Kind) -> Option<Self> {
        Self::boot_with(kind, None)
    }

    /// A machine on which this tree's Debian package is installed.
    pub(crate) fn installed() -> Option<Self> {
        let package = artifacts::package(Kind::Deb)?;
        Self::boot_with(Kind::Deb, Some(Part::Package(&package)))
    }

    /// A machine with only the release package, not installed. It uses neither the next release's package
    /// nor the installed disk: those are cached, and other tests would get them.
    pub(crate) fn with_release_package() -> Option<Self> {
        let package = artifacts::release_package()?;
        Machine::boot_with(&[Part::File(&package, "/root/this".to_owned())]).map(Self)
    }

    fn boot_with(kind: Kind, installed: Option<Part<'_>>) -> Option<Self> {
        let package = artifacts::package(kind)?;
        let next = artifacts::next(kind)?;
        let mut parts = Vec::from_iter(installed);
        parts.push(Part::File(&package, "/root/this".to_owned()));
        parts.push(Part::File(&next, "/root/next".to_owned()));
        Machine::boot_with(&parts).map(Self)
    }

    /// A machine with this tree's Debian package and a new node that is enabled and running.
    pub(crate) fn running() -> Option<Self> {
        let host = Self::installed()?;
        host.ok("systemctl enable -q --now aspen-node");
        Some(host)
    }

    /// Runs dpkg, which must succeed and leave no package half-configured. Returns its output.
    pub(crate) fn dpkg(&self, arguments: &str) -> String {
        let messages = self.ok(&format!("dpkg {arguments} 2>&1"));
        assert_eq!(self.ok("dpkg --audit"), "", "{messages}");
        messages
    }

    /// Runs rpm, which must succeed. Its database knows no package of a Debian system, so
    /// dependencies are left out.
    pub(crate) fn rpm(&self, arguments: &str) -> String {
        let messages = self.ok(&format!("rpm --nodeps {arguments} 2>&1"));
        assert!(!messages.contains("scriptlet failed"), "{messages}");
        messages
    }

    /// dpkg's two letters for the package: the desired state and the current state.
    pub(crate) fn state(&self) -> String {
        self.ok("dpkg-query -W -f '${db:Status-Abbrev}' aspen") // trimmed: dpkg's third letter is a blank
    }

    /// Puts the data of a legacy node in place, as root does.
    pub(crate) fn put_legacy_data(&self) {
        let data = fixture::one("golden", LEGACY_DATA).unpack();
        for name in ["state-machine.redb", "raft-log.redb"] {
            let content = std::fs::read(data.join(name)).unwrap();
            self.write(&format!("/var/lib/aspen/{name}"), content);
        }
        self.ok("chmod 600 /var/lib/aspen/*.redb");
    }

    /// A property of a unit.
    pub(crate) fn property(&self, unit: &str, name: &str) -> String {
        self.ok(&format!("systemctl show -P {name} {unit}"))
    }

    /// How often the node of a unit has started since the machine booted.
    pub(crate) fn starts(&self, unit: &str) -> usize {
        let matches = format!("MESSAGE_ID={} -u {unit}", events::NODE_STARTING);
        self.journal(&matches).len()
    }

    /// Digests of all files below these, and their modes and owners.
    pub(crate) fn snapshot(&self, paths: &str) -> String {
        self.ok(&format!(
            "find {paths} -type f ! -name '*.lock' ! -name '*.log' ! -name 'cluster-id-*' | sort | while read -r f; do
               sha256sum \"$f\"; stat -c '%a %U %G' \"$f\"; done"
        ))
    }

    /// The script's output, whatever its exit code.
    pub(crate) fn printed(&self, script: &str) -> String {
        let output = self.run(&format!("{{ {script}; }} 2>&1"));
        text(&output.stdout)
    }

    /// Changes the configuration by hand.
    pub(crate) fn configure(&self, from: &str, to: &str) {
        self.ok(&format!(
            "grep -qF '{from}' /etc/aspen/config.toml
             sed -i 's|{from}|{to}|' /etc/aspen/config.toml"
        ));
    }
}
