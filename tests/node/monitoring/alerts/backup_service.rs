//! The packaged backup unit under a real systemd, as node_exporter sees it.

use common::{find, has};

use super::recording::Recording;
use crate::packages::host::Host;

const EXPORTER: &str = "prometheus-node-exporter";
/// In the machine's own network.
const ADDRESS: &str = "127.0.0.1:9100";

fn start_exporter(host: &Host) {
    let program = std::fs::read(find(EXPORTER).unwrap()).unwrap();
    host.write("/root/exporter", program);
    host.ok(&format!(
        "chmod 755 /root/exporter
         systemd-run -q /root/exporter --web.listen-address {ADDRESS} --collector.disable-defaults --collector.systemd"
    ));
    host.wait_until(&format!("curl -sf {ADDRESS}/metrics"));
}

fn record(host: &Host) -> Recording {
    let metrics = host.ok(&format!("curl -sSf {ADDRESS}/metrics"));
    Recording::of_exporter("node", ADDRESS.parse().unwrap(), &metrics)
}

#[test]
fn a_nightly_backup_that_cannot_begin_fires_until_one_succeeds() {
    if !has(&["promtool", EXPORTER]) {
        return;
    }
    let Some(host) = Host::running() else { return };
    start_exporter(&host);
    host.ok("aspenctl put key value; chmod 500 /var/backups/aspen");
    assert!(!host.run("systemctl start aspen-backup").status.success());
    record(&host).assert_fired(&["AspenBackupServiceFailed"], "no access");

    // Regression: a reboot made `aspenctl status` forget the failure.
    host.reboot();
    host.wait_until("aspenctl health");
    let status = host.printed("runuser -u nobody -- aspenctl status");
    assert!(
        status.contains("nightly backup on this machine has failed"),
        "{status}"
    );
    start_exporter(&host);

    host.ok("chmod 700 /var/backups/aspen; systemctl start aspen-backup; aspenctl status");
    record(&host).assert_fired(&[], "the next backup");
}
