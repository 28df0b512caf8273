//! The container image, with real Podman and Docker Compose. `image.sh` provides an engine, and
//! `image-scenarios.sh` runs the manual's commands for containers as they stand.

use std::collections::BTreeMap;
use std::process::Command;

use common::needs::skip_until_release;
use common::recorded::Installation;

use super::artifacts::target;

/// Runs `scenario` in the directory of a recorded legacy installation, and returns that. `None` without the tools.
fn run(scenario: &str) -> Option<Installation> {
    let tools = target().join("image-tools");
    if !tools.join("base.tar").exists() {
        skip_until_release("podman, Compose and a base image");
        return None;
    }
    if !common::disk::is_root("containers") || !common::has(&["curl", "ip", "openssl"]) {
        return None;
    }
    let installation = Installation::unpack("restarted");
    let status = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/packages/image.sh"
    ))
    .arg(scenario)
    .env("CARGO_TARGET_DIR", target())
    .current_dir(&*installation.dir)
    .status();
    assert!(status.unwrap().success());
    Some(installation)
}

#[test]
fn a_legacy_volume_has_every_key_after_its_migration_and_a_restore() {
    let Some(installation) = run("legacy_volume") else {
        return;
    };
    for export in ["migrated.jsonl", "restored.jsonl"] {
        let mut rows = BTreeMap::new();
        let served = std::fs::read_to_string(installation.dir.join(export)).unwrap();
        for line in served.lines() {
            let row: BTreeMap<String, String> = serde_json::from_str(line).unwrap();
            rows.insert(row["key"].clone(), row["value"].clone());
        }
        assert_eq!(rows, installation.expected(), "{export}");
    }
}

#[test]
fn one_node_outlasts_a_reboot_a_new_image_and_the_loss_of_its_host() {
    run("life_of_one_node");
}

#[test]
fn one_node_keeps_its_data_whichever_step_fails() {
    run("failed_steps_of_one_node");
}

#[test]
fn a_cluster_loses_no_write_in_a_reload_a_reboot_an_upgrade_or_a_replacement() {
    run("life_of_a_cluster");
}

#[test]
fn a_cluster_comes_back_from_a_survivor_or_from_a_backup() {
    run("lost_cluster");
}

#[test]
fn a_second_directory_leaves_the_first_cluster_alone() {
    run("second_directory");
}

#[test]
fn a_cluster_keeps_its_data_whichever_step_of_a_restore_fails() {
    run("failed_steps_of_a_restore");
}

#[test]
fn a_cluster_keeps_its_data_whichever_step_of_a_replacement_fails() {
    run("failed_steps_of_a_replacement");
}

#[test]
fn a_cluster_keeps_its_data_whichever_step_of_a_new_quorum_fails() {
    run("failed_steps_of_a_new_quorum");
}

#[test]
fn a_cluster_keeps_its_data_whichever_step_of_its_other_procedures_fails() {
    run("failed_steps_of_other_procedures");
}
