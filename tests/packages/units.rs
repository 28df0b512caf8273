//! The two units: one node, and several on a host.

use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

/// A unit's settings without comments, and with continuation lines joined.
fn settings(unit: &str) -> Vec<String> {
    let unit = unit.replace("\\\n", " ");
    let lines = unit
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

#[test]
fn the_template_unit_differs_from_the_plain_unit_only_by_instance_names() {
    let one = settings(include_str!("../../systemd/aspen-node.service"));
    let several = settings(include_str!("../../systemd/aspen-node@.service"));
    let mut expected = Vec::new();
    // An instance names its configuration, and so refuses to start without it.
    for line in one.into_iter().filter(|it| !it.starts_with("Assert")) {
        let of_instance = match line.as_str() {
            "Description=Aspen node" => "Description=Aspen node %i".to_owned(),
            "ExecStart=/usr/bin/aspen-node" => {
                "ExecStart=/usr/bin/aspen-node --config /etc/aspen/%i.toml".to_owned()
            }
            "StateDirectory=aspen" | "LogsDirectory=aspen" => format!("{line}-%i"),
            "EnvironmentFile=-/etc/default/aspen-node" => {
                expected.push(line.clone());
                format!("{line}@%i")
            }
            _ => line
                .replace(":aspen-node.", ":aspen-node@%i.")
                .replace("find %S/aspen ", "find %S/aspen-%i ")
                .replace(
                    "aspen-node --check",
                    "aspen-node --config /etc/aspen/%i.toml --check",
                ),
        };
        expected.push(of_instance);
    }
    assert_eq!(several, expected);
}

/// Regression: systemd skipped the backup at 02:30 in the night when summer time begins.
#[test]
fn no_timer_is_due_in_an_hour_that_summer_time_can_skip() {
    for timer in [
        include_str!("../../systemd/aspen-backup.timer"),
        include_str!("../../systemd/aspen-renew.timer"),
    ] {
        let (_, time) = timer.split_once("OnCalendar=*-*-* ").unwrap();
        assert!((4..23).contains(&time[..2].parse::<u8>().unwrap()));
    }
}

#[test]
fn both_units_pass_verification_with_an_exposure_of_at_most_1_3() {
    let Some(host) = Host::installed() else {
        return;
    };
    host.ok("cp /etc/aspen/config.toml /etc/aspen/a.toml");
    for unit in ["aspen-node.service", "aspen-node@a.service"] {
        assert_eq!(
            host.printed(&format!("systemd-analyze verify --man=no {unit}")),
            ""
        );
    }
    for unit in ["aspen-node.service", "aspen-node@.service"] {
        let path = format!("/usr/lib/systemd/system/{unit}");
        host.ok(&format!(
            "systemd-analyze security --offline=true --threshold=13 {path}"
        ));
    }
}

#[test]
fn a_running_node_has_resource_accounting_and_may_not_use_swap() {
    let Some(host) = Host::running() else { return };
    let used = host.property("aspen-node", "CPUUsageNSec");
    assert!(used.parse::<u64>().is_ok_and(|n| n > 0), "{used}");
    for name in ["Memory", "IO", "IP", "Tasks"] {
        assert_eq!(
            host.property("aspen-node", &format!("{name}Accounting")),
            "yes"
        );
    }
    assert_eq!(host.property("aspen-node", "MemorySwapMax"), "0");
}

/// Regression: a reload ran `/bin/kill`, which a minimal Debian lacks.
#[test]
fn a_node_starts_reloads_and_is_upgraded_with_nothing_but_the_dependencies_of_its_package() {
    let Some(host) = Host::boot(Kind::Deb) else {
        return;
    };
    // apt keeps the essential packages, itself, and what these two depend on.
    host.ok("dpkg --unpack /root/this
         apt-mark auto $(apt-mark showmanual)
         apt-mark manual aspen systemd-sysv
         apt-get -y --purge -o APT::AutoRemove::RecommendsImportant=false \\
           -o APT::AutoRemove::SuggestsImportant=false autoremove 2>&1
         test ! -e /bin/kill");
    host.dpkg("--configure -a");
    host.ok("systemctl enable -q --now aspen-node
         systemctl reload aspen-node
         systemctl start aspen-backup");
    let messages = host.dpkg("-i /root/next");
    assert!(!messages.contains("not found"), "{messages}");
    host.ok("aspenctl status");
}
