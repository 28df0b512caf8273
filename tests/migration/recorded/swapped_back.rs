//! The legacy program has run on Aspen's directory, on SQLite, and has kept its writes in a new log.

use common::client::{eventually, value};
use common::recorded::Installation;
use common::{convert, read};

use super::{MODES, assert_serves, edit, refusal, rows};

/// The keys with a ttl in `database`.
fn ttls(database: &std::path::Path) -> Vec<String> {
    read::query(database, "SELECT key FROM aspen_expiry ORDER BY key").concat()
}

#[test(slow)]
fn its_log_is_taken_and_only_the_key_that_it_wrote_loses_its_ttl() {
    for mode in MODES {
        let installation = Installation::unpack("swapped-back");
        let launch = || installation.node(1).env("ASPEN_MIGRATION__MODE", mode);
        let mut node = launch().start();
        let address = node.ready();
        // Both keys had the same ttl.
        eventually("ttl/kept has expired", || {
            value(address, "ttl/kept").is_none()
        });
        let mut expected = installation.expected();
        expected.insert("ttl/long".into(), "t".into());
        assert_eq!(rows(address), expected);
        node.stop().with(0);
        assert_eq!(
            ttls(&installation.data(1).join("state-machine.db")),
            ["ttl/long"]
        );
        assert!(
            installation
                .data(1)
                .join("raft-log.redb.set-aside")
                .exists()
        );
        assert_serves(launch, expected);
    }
}

#[test]
fn if_its_log_does_not_reach_back_all_ttls_end() {
    let installation = Installation::unpack("swapped-back");
    let log = installation.data(1).join("raft-log.db");
    edit::put_record(
        &log,
        "raft_meta",
        "last_purged_log_id",
        &edit::numbers(&[1, 1, 200]),
    );
    let ended = installation.node(1).start().ready_then_stop();
    assert!(ended.log.contains("the ttl of 3 keys"), "{ended:?}");
    assert_eq!(
        ttls(&installation.data(1).join("state-machine.db")),
        [""; 0]
    );
}

#[test]
fn a_restore_and_a_conversion_leave_that_ttl_out() {
    let installation = Installation::unpack("swapped-back");
    let source = installation.data(1).join("state-machine.db");
    let [redb, back] = ["copy.redb", "copy.db"].map(|name| installation.dir.join(name));
    for (from, to) in [(&source, &redb), (&redb, &back)] {
        let ran = convert(from, to, &["--full-verify"]);
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    installation
        .shell("aspenctl restore --from data/node-1/state-machine.db --data-dir new --node-id 1");
    for copy in [back, installation.dir.join("new/state-machine.db")] {
        assert_eq!(ttls(&copy), ["ttl/kept", "ttl/long"]);
    }
}

/// Taking the legacy log would drop the writes that Aspen has confirmed.
#[test(slow)]
fn an_older_database_does_not_bring_its_legacy_log_back() {
    let installation = Installation::unpack("sqlite");
    installation.shell("cp -r data/node-1 old");
    installation.shell("mv data/node-1 gone; aspenctl restore --from gone/state-machine.db --data-dir data/node-1 --node-id 1");
    installation.node(1).start().ready_then_stop();
    installation.shell("cp old/state-machine.db* old/raft-log.db data/node-1");
    refusal(&installation, 1, || installation.node(1), 65);
}
