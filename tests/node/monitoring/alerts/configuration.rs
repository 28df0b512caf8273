//! Reloads that the node refuses, or cannot apply.

use common::ctl_at;

use super::*;

const REFUSED: &str = "aspen_config_reload_refused";
const RESTART_NEEDED: &str = "aspen_config_restart_needed";

/// Regression: only the journal told of either, and `/readyz?restart` passed before a start that failed.
#[test(slow)]
fn a_refused_reload_and_a_pending_restart_show_in_the_status_and_fire() {
    if !has(&["promtool"]) {
        return;
    }
    let mut cluster = Cluster::slow_to_elect(&["sqlite"; 3]).started();
    let address = cluster.address(1);
    let reload = |cluster: &mut Cluster, [of_cluster, of_http]: [&str; 2]| {
        cluster.settings = [of_cluster.to_owned(), of_http.to_owned()];
        cluster.configure(1, &cluster.members());
        cluster.reload(1);
    };
    let wait_until_it_may_restart = || {
        eventually("a safe restart", || {
            get(address, "/readyz?restart").status == 200
        });
    };
    let assert_refused = |reason: &str| {
        wait_for(address, REFUSED, |it| it > 0.0);
        let status = ctl_at(address, &["status"]);
        assert_eq!(status.code, 1, "{}", status.out);
        for words in ["! node 1 has refused its last reload", reason] {
            assert!(status.out.contains(words), "{}", status.out);
        }
        assert!(!status.out.contains("needs a restart"), "{}", status.out);
        let restart = get(address, "/readyz?restart&verbose");
        assert_eq!(restart.status, 503);
        assert!(restart.body.contains("reload was refused"), "{restart:?}");
        assert!(!restart.body.contains(reason), "{restart:?}");
        wait_until_ready(address);
    };
    wait_until_it_may_restart();

    reload(&mut cluster, ["", "max_connections = \"many\"\n"]);
    assert_refused("max_connections");
    Recording::of(&[address])
        .idle(6)
        .assert_fired(&["AspenReloadRefused"], "a typo");

    reload(&mut cluster, ["sqlite.pool_size = 3\n", ""]);
    wait_for(address, REFUSED, |it| it < 1.0);
    wait_until_it_may_restart();
    eventually("a status without a problem", || {
        let status = ctl_at(address, &["status"]);
        let note = "(node 1 needs a restart to apply changes to [cluster]";
        status.code == 0 && status.out.contains(note)
    });
    let status: Value = serde_json::from_str(&ctl_at(address, &["status", "--json"]).out).unwrap();
    assert_eq!(status["members"][0]["restart_needed"], json!(["[cluster]"]));
    wait_until_led(address);
    Recording::of(&[address])
        .idle(31)
        .assert_fired(&["AspenRestartNeeded"], "a larger pool");

    // Only the next start would use these files.
    let files = "tls_certificate = \"/dev/null/tls.crt\"\ntls_key = \"/dev/null/tls.key\"\n";
    let with_ca = format!("{files}tls_ca = \"/dev/null/ca.crt\"\n");
    for settings in [["", files], [with_ca.as_str(), ""]] {
        reload(&mut cluster, settings);
        assert_refused("cannot read the certificate");
        reload(&mut cluster, ["", ""]);
        wait_for(address, REFUSED, |it| it < 1.0);
        assert_eq!(value_of(address, RESTART_NEEDED), Some(0.0));
    }
}
