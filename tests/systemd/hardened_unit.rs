//! The main job in an operator's own unit, whose filter kills the process at a call that it does not allow.

use std::collections::BTreeMap;

use common::paths::all_programs;
use common::recorded::{self, Installation};
use common::rig::Machine;

const DATA: &str = "/var/lib/aspen/data/node-1";
const HARDENING: &str = "\
    Type=notify\nRestart=no\nProtectSystem=strict\nReadWritePaths=/etc/aspen /var/lib/aspen\n\
    ProtectHome=yes\nPrivateTmp=yes\nPrivateDevices=yes\nProtectClock=yes\nProtectProc=invisible\n\
    ProtectKernelTunables=yes\nProtectControlGroups=yes\nNoNewPrivileges=yes\nRestrictNamespaces=yes\n\
    RestrictRealtime=yes\nRestrictSUIDSGID=yes\nLockPersonality=yes\nMemoryDenyWriteExecute=yes\n\
    RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX\nSystemCallArchitectures=native\n\
    SystemCallFilter=@system-service\n";
/// A copy of a file, and the rewritten configuration, should get the owner of the original.
const WITHOUT_CHOWN: &str = "SystemCallFilter=~@privileged @resources\nProcSubset=pid\n\
    Environment=ASPEN_MIGRATION__BACKUP=copy\n";
const AS_ROOT: &str = "User=root\nStateDirectory=\n";

#[test]
fn one_restart_migrates_and_the_node_survives_a_scrub_a_backup_and_a_compaction() {
    let Some(machine) = Machine::boot(&all_programs()) else {
        return;
    };
    let recording = Installation::unpack("young");
    for name in common::listing(&recording.data(1)) {
        let content = std::fs::read(recording.data(1).join(&name)).unwrap();
        machine.write(&format!("/root/recorded/{name}"), content);
    }
    machine.ok("useradd --system aspen");
    let unit = std::fs::read_to_string(recorded::file("settings/legacy.service")).unwrap();
    // With `StateDirectory=`, the default directory is not the legacy one.
    let unit = unit.replace("=redb", &format!("=sqlite ASPEN_DATA_DIR={DATA}")) + HARDENING;
    for (lines, owner) in [
        (String::new(), "aspen"),
        (WITHOUT_CHOWN.to_owned(), "aspen"),
        (AS_ROOT.to_owned(), "aspen"),
        (format!("{WITHOUT_CHOWN}{AS_ROOT}"), "root"),
    ] {
        machine.write("/etc/systemd/system/kv.service", format!("{unit}{lines}"));
        machine.write(
            "/etc/aspen/config.toml",
            "[cluster]\nstorage_backend = \"sqlite\"\n",
        );
        machine.ok(&format!(
            "rm -rf {DATA}; mkdir -p {DATA}; cp /root/recorded/* {DATA}
             chown -R aspen: /var/lib/aspen; chown -R aspen:daemon /etc/aspen
             systemctl daemon-reload; systemctl restart kv || {{ journalctl -u kv; false; }}
             aspenctl scrub; aspenctl compact; grep -q migrated /etc/aspen/config.toml
             systemd-run -q --wait -P -p SystemCallFilter=@system-service \
                 -p 'SystemCallFilter=~@privileged @resources' aspenctl backup {DATA}/backup.db"
        ));
        let mut rows = BTreeMap::new();
        for line in machine.ok("aspenctl export -").lines() {
            let row: BTreeMap<String, String> = serde_json::from_str(line).unwrap();
            rows.insert(row["key"].clone(), row["value"].clone());
        }
        assert_eq!(rows, recording.expected(), "{lines}");
        let ended = machine.ok(&format!(
            "systemctl stop kv; systemctl show -P Result kv
             stat -c %U {DATA}/state-machine.db; stat -c %U:%G /etc/aspen/config.toml"
        ));
        assert_eq!(ended, format!("success\n{owner}\naspen:daemon"), "{lines}");
    }
    println!("{}", machine.ok("journalctl -u kv -o cat"));
}
