//! Finds the running nodes for the nightly backup, and tells each backup how to reach its node.
//!
//! This runs as root, before the unit's own command, which has an ordinary user and may be the operator's.
//! `aspen-backup.service` backs up one node, and always the same. Each other one gets an instance of
//! `aspen-backup@.service`, and so a directory of its own.
//! The node's process says where its settings are, so neither its unit nor its user matters.

use std::io;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, chdir, chroot, setfsgid, setfsuid, setgroups};
use procfs::process::Process;
use rustls::pki_types::CertificateDer;

use crate::error::CtlError;
use crate::host::cluster::certificates::pem;
use crate::host::facts::processes::NodeProcess;
use crate::host::read_text;
use crate::host::service::{PackagedService, SERVICE_USER, drop_ins, environment};
use crate::host::systemd::{UnitFacts, systemctl};
use crate::output;
use aspen_base::config::backup_origins::{BackupOrigin, ORIGINS_DIR};
use aspen_base::config::rewrite::{NewSetting, with_settings};
use aspen_base::config::settings::Settings;
use aspen_base::fs::durable::{self, system_files, system_files::FileOwner};
use aspen_base::net::certificate;
use aspen_base::os::threads;
use aspen_base::telemetry::Chain;
use aspen_migration::migration::detect::facts::prior_data::NIGHTLY_BACKUPS;

#[derive(Clone)]
struct RunningNode {
    process: NodeProcess,
    unit: String,
    /// Its name, if it is an instance of the packaged template.
    instance: Option<String>,
    /// Whether it runs as another user than the backup.
    has_other_user: bool,
}

/// Prepares the backup that `unit` is about to make. Returns whether there is a node for it.
pub(super) fn prepare(unit: &str) -> Result<bool, CtlError> {
    let mut nodes = RunningNode::all()?;
    let chosen = if unit.contains('@') {
        nodes.into_iter().find(|node| node.backup_unit() == unit)
    } else {
        let main = take_main(&mut nodes);
        // One at a time, because each checks the free space for itself.
        for node in nodes {
            node.back_up()?;
        }
        // That may have taken long enough for a restart.
        let mut nodes = RunningNode::all()?.into_iter();
        nodes.find(|node| Some(&node.unit) == main.as_ref())
    };
    let Some(node) = chosen else {
        output::stderr_line(&format!("No service runs a node for {unit}."));
        return Ok(false);
    };
    if let Some(file) = environment::backup_config_file() {
        node.describe_in(&file)?;
    }
    Ok(true)
}

/// Removes the node of `aspen-backup.service`, and returns its unit.
fn take_main(nodes: &mut Vec<RunningNode>) -> Option<String> {
    let endpoints = std::env::var("ASPENCTL_ENDPOINTS").unwrap_or_default();
    let is_named = |node: &RunningNode| {
        let mut addresses = node.process.listens_on.iter();
        addresses.any(|it| endpoints.contains(&format!(":{}", it.port())))
    };
    let owner = owner_of_main_directory();
    nodes.sort_by_key(|node| (!is_named(node), node.unit.clone()));
    let at = nodes.iter().position(|node| {
        let may_use_it = is_named(node) || owner.as_ref().is_none_or(|unit| *unit == node.unit);
        may_use_it && node.instance.is_none() && node.needed_settings().is_empty()
    })?;
    Some(nodes.remove(at).unit)
}

/// The unit whose backups a restore expects in [`NIGHTLY_BACKUPS`], whether it runs or not.
fn owner_of_main_directory() -> Option<String> {
    let default = UnitFacts::of(&PackagedService::default().serving_unit()).ok()?;
    if default.is_up() || default.is_enabled {
        return Some(default.name);
    }
    let mut origins = BackupOrigin::read_all(Path::new(ORIGINS_DIR));
    origins.retain(|it| durable::parent(&it.backup) == Path::new(NIGHTLY_BACKUPS));
    let newest = BackupOrigin::newest_first(origins).into_iter().next()?;
    Some(newest.unit? + ".service")
}

impl RunningNode {
    /// The nodes of this release that have a system service of their own.
    fn all() -> Result<Vec<Self>, CtlError> {
        let mut nodes = Vec::new();
        for process in NodeProcess::all() {
            if process.is_legacy || process.listens_on.is_empty() {
                continue;
            }
            let Some(name) = &process.unit else { continue };
            let unit = UnitFacts::of(name)?;
            if unit.is_up() && process.is_purpose_of(unit.main_pid) {
                let instance = match PackagedService::named(name) {
                    Some(service) if !drop_ins::is_own_unit(&unit) => service.instance,
                    _ => None,
                };
                nodes.push(Self {
                    process,
                    has_other_user: unit.user != SERVICE_USER,
                    unit: unit.name,
                    instance,
                });
            }
        }
        Ok(nodes)
    }

    fn backup_unit(&self) -> String {
        let name = self.instance.as_ref().unwrap_or(&self.unit);
        format!("aspen-backup@{name}.service")
    }

    /// The lines that the backup's unit needs in order to be heard in the node's namespaces.
    fn needed_settings(&self) -> String {
        let pid = self.process.pid;
        let mut lines = String::new();
        if self.process.has_own_network {
            lines += &format!("NetworkNamespacePath=/proc/{pid}/ns/net\n");
        }
        // With `PrivateUsers=`, a node without a token recognises only root and its own user.
        let user_map = |process: &str| read_text(format!("/proc/{process}/uid_map").as_ref());
        if self.has_other_user
            && user_map(&pid.to_string()) != user_map("self")
            && self
                .read()
                .is_ok_and(|(settings, _)| settings.http.admin_token.is_none())
        {
            lines += "User=root\nCapabilityBoundingSet=CAP_DAC_OVERRIDE CAP_CHOWN CAP_FOWNER\n";
            lines += "SystemCallFilter=@chown\n";
        }
        lines
    }

    /// Runs its instance of the backup. A failure shows in that unit.
    fn back_up(&self) -> Result<(), CtlError> {
        let unit = self.backup_unit();
        let drop_in = PathBuf::from(format!("/run/systemd/system/{unit}.d/namespaces.conf"));
        let lines = self.needed_settings();
        if !lines.is_empty() {
            let text = format!("[Service]\n{lines}");
            system_files::write_file(&drop_in, text.as_bytes(), 0o644, None)?;
            // systemd forgets a unit that has not failed, and reads its files again at the start.
            let _ = systemctl(&["reset-failed", &unit]);
        }
        if let Err(error) = systemctl(&["start", &unit]) {
            output::stderr_line(&error.to_string());
        }
        if durable::exists(&drop_in) {
            durable::remove(&drop_in)?;
        }
        Ok(())
    }

    /// Writes a configuration with the node's address, token and certificate, for the directory's owner.
    fn describe_in(&self, file: &Path) -> Result<(), CtlError> {
        let (settings, chain) = self.read()?;
        let dir = durable::parent(file);
        let owner = durable::metadata(dir).map_err(CtlError::file("read", dir))?;
        let write = |file: &Path, text: &str| {
            system_files::write_file(file, text.as_bytes(), 0o400, Some(FileOwner::of(&owner)))
        };

        // The configuration may have another address by now, which waits for a restart.
        let addresses = self.process.listens_on.iter().copied();
        let listen = addresses.min_by_key(|it| {
            let is_for_peers = it.port() == settings.cluster.peer_listen.port();
            (*it != settings.http.listen, is_for_peers)
        });
        let listen = listen.unwrap_or(settings.http.listen).to_string();
        let mut values = vec![NewSetting::text("http.listen", &listen)];
        let token = settings.http.admin_token.or(settings.http.token);
        values.extend(token.map(|it| NewSetting::text("http.admin_token", it.reveal())));
        if !chain.is_empty() {
            let copy = dir.join("node.crt");
            write(
                &copy,
                &String::from_iter(chain.iter().map(|der| pem("CERTIFICATE", der))),
            )?;
            // A client does not read the key, but the key's setting turns TLS on.
            values.extend(
                ["http.tls_certificate", "http.tls_key"].map(|key| NewSetting::path(key, &copy)),
            );
        }
        Ok(write(file, &with_settings("", &values)?)?)
    }

    /// The node's settings and certificates.
    fn read(&self) -> Result<(Settings, Vec<CertificateDer<'static>>), CtlError> {
        let root = PathBuf::from(format!("/proc/{}/root", self.process.pid));
        let node = self.clone();
        let new_root = root.clone();
        let read = threads::start("read-as-node", move || node.read_as_node(&new_root))
            .map_err(io::Error::from)
            .and_then(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        read.map_err(CtlError::file("read the node's settings in", &root))
    }

    /// The node's user can name any file in the configuration. So this thread takes on the node's view of the
    /// files and its permissions, for good.
    fn read_as_node(&self, root: &Path) -> io::Result<(Settings, Vec<CertificateDer<'static>>)> {
        let status = Process::new(self.process.pid).and_then(|it| it.status());
        let status = status.map_err(io::Error::other)?;
        unshare(CloneFlags::CLONE_FS)?;
        chroot(root)?;
        chdir(&self.process.launch.directory).or_else(|_| chdir("/"))?;
        setgroups(&Vec::from_iter(
            status.groups.into_iter().map(Gid::from_raw),
        ))?;
        setfsgid(status.fgid.into());
        setfsuid(status.fuid.into());
        let loaded = self.process.launch.load(None).or_else(|error| {
            let unit = &self.unit;
            let reason = Chain(&error);
            output::stderr_line(&format!(
                "Warning: {unit} is asked without its configuration file: {reason}"
            ));
            self.process.launch.load(Some((Path::new("/dev/null"), "")))
        });
        let settings = loaded.map_err(io::Error::other)?.0.settings;
        let chain = match settings.http.tls() {
            Some((file, _)) => certificate::read_chain(file, "http.tls_certificate"),
            None => Ok(Vec::new()),
        };
        Ok((settings, chain.map_err(io::Error::other)?))
    }
}
