//! The packaged service's sandbox: the drop-in that opens it for the legacy node's data and port, and a
//! trial of the result before anything is stopped.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use serde::{Deserialize, Serialize};

use super::set_up;
use crate::error::CtlError;
use crate::host::facts::files::FileListing;
use crate::host::refusal::Refusal;
use crate::host::service::drop_ins::{self, for_instance, quoted};
use crate::host::service::{LOCAL_UNITS, PackagedService, TEMPLATE};
use crate::host::systemd::unit_file::UnitSettings;
use crate::host::systemd::{UnitFacts, trial};
use crate::host::upgrade_record::UpgradeRecord;
use aspen_base::config::LoadedConfig;
use aspen_base::config::launch::Launch;
use aspen_base::fs::durable::{self, system_files::FileOwner};
use aspen_base::os::own_unit::{HOMES, forbids_user_namespaces};

/// Below it, a port needs a capability.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The files that the service's unit has after the upgrade, apart from those that the upgrade writes.
pub(super) struct ServiceUnit {
    name: String,
    file: PathBuf,
    drop_ins: Vec<PathBuf>,
    is_refused_by_systemd: bool,
}

impl ServiceUnit {
    pub(super) fn read(record: &UpgradeRecord, files: &FileListing) -> Result<Self, CtlError> {
        let name = record.service.unit();
        let has_legacy_template = files.has(&Path::new(LOCAL_UNITS).join(TEMPLATE));
        let is_of_legacy_unit = |file: &Path| {
            let is_of_template = for_instance(file, &name) != file;
            is_of_template && has_legacy_template
                || record
                    .displaced(file)
                    .is_some_and(|file| !file.is_aside(files))
        };
        let unit = UnitFacts::of(&name)?;
        let mut drop_ins = unit.drop_ins.clone();
        drop_ins.retain(|file| !drop_ins::is_generated(file) && !is_of_legacy_unit(file));
        Ok(Self {
            file: record.service.unit_file().ok_or(Refusal::NoPackage)?,
            name,
            drop_ins,
            is_refused_by_systemd: unit.has_bad_setting(),
        })
    }

    /// How systemd would start the node.
    pub(super) fn launch(&self) -> Result<Launch, Refusal> {
        trial::launch_of(&self.name, &self.settings("")).map_err(|reason| Refusal::BrokenUnit {
            unit: self.name.clone(),
            reason,
        })
    }

    /// With `drop_in` as the text of the upgrade's own drop-in, in its place by its name.
    fn settings(&self, drop_in: &str) -> UnitSettings {
        let own = drop_ins::data_access_file(&self.name);
        let is_earlier = |file: &&PathBuf| file.file_name() < own.file_name();
        let (earlier, later): (Vec<_>, Vec<_>) = self.drop_ins.iter().partition(is_earlier);
        let parts = [
            UnitSettings::read([&self.file]),
            UnitSettings::read(earlier),
            UnitSettings::parse(drop_in),
            UnitSettings::read(later),
        ];
        UnitSettings(parts.into_iter().flat_map(|part| part.0).collect())
    }

    /// Has this program check `needs` from within the sandbox.
    pub(super) fn try_sandbox(&self, drop_in: &str, needs: &SandboxNeeds) -> Result<(), Refusal> {
        // The trial has its own command, so it would not show a mistake in that of the unit.
        if self.is_refused_by_systemd {
            return Err(Refusal::bad_setting(&self.name));
        }
        let refuse = |reason| Refusal::Sandbox {
            unit: self.name.clone(),
            reason,
        };
        let program = std::env::current_exe().map_err(|error| refuse(error.to_string()))?;
        let needs = serde_json::to_string(needs).map_err(|error| refuse(error.to_string()))?;
        let lines = [
            // This program may be another one than the packaged, and lie where the sandbox hides it.
            format!(
                "BindReadOnlyPaths={}:/usr/bin/aspenctl",
                quoted(&program.to_string_lossy())
            ),
            format!(
                "ExecStart=:/usr/bin/aspenctl service-helper check-sandbox {}",
                quoted(&needs)
            ),
        ];
        let settings = self.settings(drop_in);
        trial::run_in_sandbox(&self.name, &settings, &lines).map_err(refuse)?;
        if !trial::can_report_readiness(&self.name, &settings) {
            return Err(refuse(
                "it could not reach systemd's socket in /run".to_owned(),
            ));
        }
        Ok(())
    }
}

/// What the node must be able to do in its sandbox. The data still has its former owner during the trial.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::host) struct SandboxNeeds {
    data_dir: PathBuf,
    /// Its device and inode, outside the sandbox.
    data_dir_id: Option<(u64, u64)>,
    addresses: Vec<SocketAddr>,
    /// The ports of the nodes that the upgrade stops.
    ports_to_be_freed: Vec<u16>,
    files: Vec<PathBuf>,
}

impl SandboxNeeds {
    pub(super) fn read(loaded: &LoadedConfig, ports_to_be_freed: Vec<u16>) -> Self {
        let settings = &loaded.settings;
        let mut files = Vec::new();
        if let Some((certificate, key)) = settings.http.tls() {
            files = vec![certificate.to_owned(), key.to_owned()];
            // The upgrade of a member makes them.
            files.retain(|file| durable::exists(file));
        }
        Self {
            data_dir: settings.node.data_dir.clone(),
            data_dir_id: id_of(&settings.node.data_dir),
            addresses: addresses_of(loaded),
            ports_to_be_freed,
            files,
        }
    }

    /// Runs in the sandbox.
    pub(crate) fn check(&self) -> Result<(), String> {
        let dir = self.data_dir.display();
        if id_of(&self.data_dir) != self.data_dir_id {
            return Err(format!("it would not see the data in {dir}"));
        }
        if statvfs(&self.data_dir).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY)) {
            return Err(format!("{dir} would be read-only"));
        }
        for address in &self.addresses {
            // The kernel reports an address in use only once it has allowed the address.
            match TcpListener::bind(address) {
                Err(error)
                    if error.kind() == ErrorKind::AddrInUse
                        && self.ports_to_be_freed.contains(&address.port()) => {}
                Err(error) => return Err(format!("it could not listen on {address}: {error}")),
                Ok(_) => {}
            }
        }
        for file in &self.files {
            if let Err(error) = durable::read_regular_following_links(file, 1) {
                return Err(format!("it could not read {}: {error}", file.display()));
            }
        }
        Ok(())
    }
}

fn id_of(dir: &Path) -> Option<(u64, u64)> {
    let metadata = durable::metadata(&durable::resolved_dir(dir).ok()?).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Where the node listens.
fn addresses_of(loaded: &LoadedConfig) -> Vec<SocketAddr> {
    let mut addresses = vec![loaded.settings.http.listen];
    if loaded.has_peer_settings() {
        addresses.push(loaded.settings.cluster.peer_listen);
    }
    addresses
}

/// The settings that show `data_dir`, if it is among the homes that `ProtectHome=` hides.
fn opening_home(data_dir: &Path) -> Option<String> {
    let (home, real) = HOMES.iter().find_map(|home| {
        let real = durable::resolved_dir(Path::new(home)).ok()?;
        data_dir.starts_with(&real).then_some((home, real))
    })?;
    if real == Path::new(home) {
        return Some("ProtectHome=tmpfs\n".to_owned());
    }
    // systemd orders mounts before it follows links, so `ProtectHome=` could cover the data again.
    let others = HOMES.iter().filter(|other| *other != home);
    let others: Vec<_> = others.map(|other| format!("-{other}")).collect();
    Some(format!(
        "ProtectHome=no\nTemporaryFileSystem={}\nInaccessiblePaths={}\n",
        quoted(&format!("{}:ro", real.display())),
        others.join(" ")
    ))
}

/// If a required mount fails, systemd never starts the service again. One that is only wanted is tried with
/// each restart. That is for a single node: a member would start empty on the mount point.
fn wanted_mount(record: &UpgradeRecord) -> Option<String> {
    if record.member.is_some() {
        return None;
    }
    let point = set_up::mount_point_above(&record.data_dir)?;
    let unit = UnitFacts::of(&point).ok()?.name;
    Some(format!("Wants={unit}\nAfter={unit}"))
}

/// The drop-in that lets the service, which runs as `user`, use the data under its own path.
pub(super) fn drop_in(record: &UpgradeRecord, loaded: &LoadedConfig, user: FileOwner) -> String {
    let quoted_dir = quoted(&record.data_dir.to_string_lossy());
    let mut text = format!(
        "# Written by aspenctl upgrade: the data stays where the legacy node kept it.\n\
         [Unit]\n\
         {}\n\
         \n\
         [Service]\n\
         BindPaths={quoted_dir}\n",
        wanted_mount(record).unwrap_or_else(|| format!("RequiresMountsFor={quoted_dir}"))
    );
    if let Some(lines) = opening_home(&record.data_dir) {
        text += &lines;
    } else if let Some(closed) = closed_ancestor(&record.data_dir, user) {
        // Releases of systemd differ in how this setting takes these characters.
        let is_plain = |dir: &&Path| !dir.to_string_lossy().contains([':', '\\']);
        let path = closed
            .ancestors()
            .find(is_plain)
            .unwrap_or(closed)
            .display();
        text += "# The service may not enter this directory. It sees only its data there.\n";
        text += &format!("TemporaryFileSystem={}\n", quoted(&format!("{path}:ro")));
    }
    let state_dir = record.service.state_dir();
    let is_foreign =
        |dir: Metadata| dir.is_symlink() || dir.uid() != user.uid && state_dir != record.data_dir;
    if durable::metadata(&state_dir).is_ok_and(is_foreign) {
        text += "# systemd refuses a symbolic link there, and would take all files of another user.\nStateDirectory=\n";
    }
    if has_legacy_logs(&record.service, user)
        || loaded.settings.log.file == Some(record.service.spare_log_file())
    {
        text +=
            "# The usual directory is the legacy node's, and systemd would take all files in it.\n";
        text += &format!(
            "LogsDirectory=\nLogsDirectory={}\n",
            record.service.spare_log_dir_name()
        );
    }
    let mut ports = addresses_of(loaded)
        .into_iter()
        .map(|address| address.port());
    if ports.any(|port| port < FIRST_UNPRIVILEGED_PORT) {
        text += "# A port below 1024 needs this capability, which does not count in a user namespace.\n\
                 AmbientCapabilities=CAP_NET_BIND_SERVICE\n\
                 CapabilityBoundingSet=CAP_NET_BIND_SERVICE\n\
                 PrivateUsers=no\n";
    } else if forbids_user_namespaces() {
        text += "# This machine forbids user namespaces.\nPrivateUsers=no\n";
    }
    if record.shares_unit_name() {
        text += "# If the legacy unit is put back, its program must not start on this data.\n\
                 ExecStartPre=+/bin/sh -c \"grep -q '^Type=notify' %y || \
                 { echo '%y is the legacy unit. Run aspenctl upgrade.'; exit 78; }\"\n";
    }
    if !record.hidden_variables.is_empty() {
        let config = record.service.config_file();
        text += &format!(
            "# These were the legacy node's. {} has the settings now.\n",
            config.display()
        );
        text += &format!("UnsetEnvironment={}\n", record.hidden_variables.join(" "));
    }
    if !record.carried_over.is_empty() {
        text += &format!("\n# From the legacy unit {}.\n", record.legacy.unit);
    }
    for directives in record.carried_over.chunk_by(|a, b| a.section == b.section) {
        text += &format!("[{}]\n", directives[0].section);
        text.extend(directives.iter().map(|directive| format!("{directive}\n")));
    }
    text
}

/// Whether another user than root and the service's own has files in the service's directory for logs.
pub(super) fn has_legacy_logs(service: &PackagedService, user: FileOwner) -> bool {
    let file = service.log_file();
    let dir = durable::parent(&file);
    let names = durable::list(dir).unwrap_or_default();
    let mut paths = names
        .iter()
        .map(|name| dir.join(name))
        .chain([dir.to_owned()]);
    let is_foreign = |found: Metadata| {
        found.is_symlink() || found.uid() != user.uid && (found.uid() != 0 || found.gid() != 0)
    };
    paths.any(|path| durable::metadata(&path).is_ok_and(is_foreign))
}

/// The outermost directory above `dir` that `user` may not enter.
fn closed_ancestor(dir: &Path, user: FileOwner) -> Option<&Path> {
    let is_closed = |ancestor: &&Path| {
        durable::metadata(ancestor).is_ok_and(|found| {
            let permission = match FileOwner::of(&found) {
                owner if owner.uid == user.uid => 0o100,
                owner if owner.gid == user.gid => 0o010,
                _ => 0o001,
            };
            found.mode() & permission == 0
        })
    };
    dir.ancestors().skip(1).filter(is_closed).last()
}
