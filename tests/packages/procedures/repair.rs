//! `aspenctl repair` on the packaged service.

use super::legacy_node::{self, USUAL_DIR};
use crate::packages::artifacts::Kind;

#[test]
fn a_migrated_service_is_repaired_from_its_nightly_backup_whether_it_runs_or_cannot_start() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let mut node = legacy_node::usual(&host, "aspen-node", "restarted");
    host.ok("systemctl start aspen-backup; systemctl disable -q --now aspen-backup.timer");
    node.ctl("upgrade");
    host.ok("systemctl is-enabled aspen-backup.timer; systemctl is-active aspen-backup.timer");
    assert!(node.ctl("repair").contains("nothing to do"));
    host.ok("systemctl start aspen-backup");
    node.write("after-backup");

    let database = format!("{USUAL_DIR}/state-machine.db");
    host.ok(&format!(
        "aspenctl checkpoint; runuser -u aspen -- sqlite3 {database} 'DELETE FROM state_machine_kv'"
    ));
    assert!(node.ctl("repair").contains("/var/backups/aspen/"));
    node.assert_upgraded();
    host.wait_until("systemctl show -P StatusText aspen-node | grep 'aspenctl repair has rebuilt'");

    node.write("after-repair");
    host.ok(&format!(
        "systemctl stop aspen-node; dd if=/dev/zero of={database} bs=100 count=1 conv=notrunc
         if systemctl start aspen-node; then exit 1; fi; journalctl --sync"
    ));
    host.ok("eval \"$(journalctl -u aspen-node -o cat | grep -o 'aspenctl repair --data-dir [^ ]*' | tail -n 1) --yes\"");
    node.assert_upgraded();

    // A restore takes the same directory, and names the backup that it has chosen.
    host.ok("aspenctl backup /var/backups/aspen/a-later-one.db");
    let printed = node.ctl("restore --from /var/backups/aspen --replace");
    assert!(printed.contains("/var/backups/aspen/a-later-one.db"));
    node.assert_upgraded();

    // No backup fits the new cluster. Page 3 is the root of the index, so every key is still readable.
    host.ok(&format!(
        "aspenctl checkpoint; dd if=/dev/zero of={database} bs=4096 seek=2 count=1 conv=notrunc"
    ));
    assert!(
        node.ctl("repair --salvage")
            .contains("serves the kept keys")
    );
    node.assert_upgraded();
}

#[test]
fn a_live_migration_with_a_corrupt_source_is_repaired_as_an_export_advises() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual(&host, "kv", "snapshotted");
    host.write(
        "/etc/systemd/system/aspen-node.service.d/test.conf",
        "[Service]\nEnvironment=ASPEN_TEST_HOLD_FILE=/var/lib/aspen/hold\n",
    );
    host.write("/var/lib/aspen/hold", "convert state-machine.redb");
    host.ok("systemd-run -q --unit upgrading aspenctl upgrade --live --yes");
    host.wait_until("journalctl -u upgrading | grep 'serves while it migrates. If'");
    let source = format!("{}/state-machine.redb", node.dir);
    host.ok(&format!(
        "aspenctl put new kept
         key=$(aspenctl list --keys-only | sed -n 100p)
         grep -Foba \"$key\" {source} | cut -d: -f1 | while read -r at; do
           printf X | dd of={source} bs=1 seek=$at conv=notrunc; done
         rm /var/lib/aspen/hold"
    ));
    host.wait_until("systemctl is-failed upgrading");
    let advice = host.ok("aspenctl export - 2>&1 >/dev/null || true");
    let command = advice.split('`').nth(1).expect(&advice);
    let printed = host.ok(&format!("{command} --yes"));
    assert!(printed.contains("serves, with every write"), "{printed}");
    host.ok("aspenctl export - && aspenctl upgrade --yes && aspenctl status");
    assert_eq!(host.ok("aspenctl get new"), "kept");
}
