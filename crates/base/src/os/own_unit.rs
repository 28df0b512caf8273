//! The systemd unit in which this process runs, and what its sandbox hides.

#![allow(clippy::disallowed_methods)] // it reads only /proc and the system's own directories

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::sys::statvfs::FsFlags;

/// The directories that `ProtectHome=` hides.
pub const HOMES: [&str; 3] = ["/home", "/root", "/run/user"];

/// Whether systemd manages this machine.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether this machine forbids what `PrivateUsers=` needs. The kernel then says "No space left on device".
pub fn forbids_user_namespaces() -> bool {
    std::fs::read_to_string("/proc/sys/user/max_user_namespaces").is_ok_and(|it| it.trim() == "0")
}

/// The system service among whose processes this one is, without `.service`. That may also be the
/// service of a login, of cron, or of another supervisor.
pub fn enclosing_service() -> Option<&'static str> {
    static CGROUPS: LazyLock<String> =
        LazyLock::new(|| std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default());
    system_service_in(&CGROUPS)
}

/// Whether systemd has started this very process, for a system service or a user's.
pub(crate) fn is_started_by_systemd() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
}

/// The system service for which systemd has started this very process.
pub fn own_service() -> Option<&'static str> {
    enclosing_service().filter(|_| is_started_by_systemd())
}

/// The service that runs this node and no other. A wrapper script may be the node's parent, so an
/// enclosing service counts if it has the name of a packaged one.
pub fn node_service() -> Option<&'static str> {
    let enclosing = enclosing_service().filter(|unit| unit.split('@').next() == Some("aspen-node"));
    enclosing.or(own_service())
}

/// What systemd has loaded for `service` of the settings that decide who can reach a socket. The result
/// is only for comparisons. `None` if systemd cannot be asked. This waits for another program.
pub fn network_settings(service: &str) -> Option<BTreeSet<String>> {
    const PROPERTIES: &str = "--property=IPAddressAllow,IPAddressDeny,IPIngressFilterPath,\
        IPEgressFilterPath,BPFProgram,RestrictNetworkInterfaces,PrivateNetwork,NetworkNamespacePath,\
        JoinsNamespaceOf,Slice";
    show(&format!("{service}.service"), PROPERTIES).map(|shown| assignments(&shown))
}

/// One `NAME=ITEM` for each item of a list, because systemd prints the items in a changing order.
fn assignments(shown: &str) -> BTreeSet<String> {
    let lists = shown.lines().filter_map(|line| line.split_once('='));
    lists
        .flat_map(|(name, list)| list.split(' ').map(move |item| format!("{name}={item}")))
        .collect()
}

/// Whether systemd holds a descriptor for the next main process of this service, as it does during a
/// restart. This waits for another program.
pub fn has_stored_descriptor() -> bool {
    let shown = enclosing_service().and_then(|name| {
        show(
            &format!("{name}.service"),
            "--property=NFileDescriptorStore",
        )
    });
    shown.is_some_and(|shown| shown.trim() != "NFileDescriptorStore=0")
}

/// The file of `unit`, and its drop-ins in their order. This waits for another program.
pub fn files_of(unit: &str) -> Vec<PathBuf> {
    let Some(shown) = show(unit, "--property=FragmentPath,DropInPaths") else {
        return usual_files_of(unit);
    };
    let value = |name| shown.lines().find_map(|line| line.strip_prefix(name));
    let drop_ins = value("DropInPaths=").and_then(shlex::split);
    let mut files = Vec::from_iter(value("FragmentPath=").map(PathBuf::from));
    files.extend(drop_ins.into_iter().flatten().map(PathBuf::from));
    files
}

/// Without D-Bus, only root can ask systemd. These are the places for the operator's files, and for the
/// drop-ins of all services.
fn usual_files_of(unit: &str) -> Vec<PathBuf> {
    let mut names = vec![unit.to_owned()];
    names.extend(
        unit.split_once('@')
            .map(|(start, _)| format!("{start}@.service")),
    );
    let dirs = ["/etc/systemd/system", "/run/systemd/system"].map(Path::new);
    let own_file = names
        .iter()
        .map(|name| dirs[0].join(name))
        .find(|it| it.exists());
    names.push("service".to_owned());
    let places = names
        .iter()
        .flat_map(|name| dirs.map(|dir| dir.join(format!("{name}.d"))));
    let entries = places.flat_map(std::fs::read_dir).flatten().flatten();
    let mut drop_ins = Vec::from_iter(entries.map(|entry| entry.path()));
    drop_ins.retain(|file| file.extension().is_some_and(|it| it == "conf"));
    drop_ins.sort_by(|a, b| a.file_name().cmp(&b.file_name()));
    own_file.into_iter().chain(drop_ins).collect()
}

fn show(unit: &str, properties: &str) -> Option<String> {
    let output = Command::new("/usr/bin/systemctl")
        .args(["show", properties, "--", unit])
        .env_clear()
        .stdin(Stdio::null())
        .output()
        .ok()?;
    let is_shown = output.status.success();
    is_shown.then(|| String::from_utf8_lossy_owned(output.stdout))
}

/// The outermost service in `/proc/self/cgroup`. A user's own units are all inside `user@UID`.
fn system_service_in(cgroups: &str) -> Option<&str> {
    let mut parts = cgroups.split(['/', '\n']);
    let service = parts.find_map(|part| part.strip_suffix(".service"));
    service.filter(|name| !name.starts_with("user@"))
}

/// Whether `ProtectHome=` hides `dir` from this process. It covers a home with a directory that has no
/// permissions, or with a read-only tmpfs.
pub fn is_in_hidden_home(dir: &Path) -> bool {
    let Some(home) = HOMES.iter().find(|home| dir.starts_with(home)) else {
        return false;
    };
    let is_closed = std::fs::metadata(home).is_ok_and(|home| home.mode() & 0o777 == 0);
    let is_covered = statfs(*home).is_ok_and(|found| {
        found.filesystem_type() == TMPFS_MAGIC && found.flags().contains(FsFlags::ST_RDONLY)
    });
    (is_closed || is_covered) && !dir.exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_an_ip_filter_is_no_change() {
        let filter = assignments("IPAddressAllow=a b\nIPAddressDeny=c\n");
        assert_eq!(filter, assignments("IPAddressAllow=b a\nIPAddressDeny=c\n"));
        assert_ne!(filter, assignments("IPAddressAllow=a\nIPAddressDeny=b c\n"));
    }

    #[test]
    fn a_users_own_unit_is_not_taken_for_the_system_unit_of_that_name() {
        for (cgroups, unit) in [
            ("0::/system.slice/aspen-node.service\n", Some("aspen-node")),
            (
                "2:cpu:/\n1:name=systemd:/a.slice/kv@a.service\n",
                Some("kv@a"),
            ),
            ("0::/user.slice/user@7.service/aspen-node.service\n", None),
            ("0::/\n", None),
        ] {
            assert_eq!(system_service_in(cgroups), unit);
        }
    }
}
