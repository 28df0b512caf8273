//! The node's configuration file, in the sandbox of its unit.

use aspen::internal::events;
use common::rig::node::Node;

const FILE: &str = "/etc/aspen/config.toml";

/// Regression: `PrivateUsers=yes` maps no third user or group, so a new file cannot get them.
#[test]
fn a_migration_is_recorded_in_a_file_that_others_own_or_may_read() {
    for change in [
        "chgrp adm",
        "chown daemon:aspen $F; chmod 660",
        // systemd sets access lists itself, so the machine needs no `setfacl`.
        "echo \"a+ $F - - - - user:daemon:r\" | systemd-tmpfiles --create -; test -e",
    ] {
        let Some(node) = Node::legacy() else { return };
        node.configure_sqlite();
        node.ok(&format!("F={FILE}; {change} $F"));
        let access = || {
            node.ok(&format!(
                "ls -l {FILE} | cut -d' ' -f1-4; ls -A -I 'cluster-id-*' /etc/aspen"
            ))
        };
        let before = access();
        assert!(!before.starts_with("-rw-r----- 1 aspen aspen"), "{before}");
        node.ok("systemctl restart aspen-node");
        node.assert_migrated();
        assert_eq!(access(), before);
    }
}

#[test]
fn a_warning_names_the_sandbox_if_that_keeps_a_migration_from_being_recorded() {
    let Some(node) = Node::legacy() else { return };
    node.configure_sqlite();
    let before = node.ok(&format!(
        "chgrp adm {FILE}; ln {FILE} /etc/copy; cat {FILE}"
    ));
    node.ok("systemctl restart aspen-node");
    let warnings = node.events(events::CONFIG_NOT_REWRITTEN);
    let message = warnings[0]["MESSAGE"].as_str().unwrap();
    assert!(message.contains("PrivateUsers="), "{message}");
    assert!(message.contains("hard link"), "{message}");
    assert_eq!(node.ok(&format!("cat {FILE}")), before);
}
