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
        "runuser -u aspen -- sqlite3 {database} 'DELETE FROM state_machine_kv'"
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
