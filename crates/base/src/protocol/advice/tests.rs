use super::MissingData::*;
use super::NodeState::*;
use super::*;

/// The commands of `aspenctl` that `text` names, in their order.
fn commands_in(text: &str) -> String {
    let commands = text.split("aspenctl ").skip(1);
    let names = commands.filter_map(|rest| rest.split([' ', '`']).next());
    Vec::from_iter(names).join(" ")
}

fn assert_advice((state, commands, words): (NodeState, &str, &str)) {
    let advice = next_step_on(&state, true);
    assert_eq!(commands_in(&advice), commands, "{state:?}: {advice}");
    assert!(advice.contains(words), "{state:?}: {advice}");
    assert!(!advice.contains("--yes"), "{advice}");
    let without_systemd = next_step_on(&state, false);
    for command in ["aspenctl join", "systemctl"] {
        assert!(!without_systemd.contains(command), "{without_systemd}");
    }
    // A corrupt node refuses to make a backup.
    assert_eq!(
        advice.contains("aspen-backup"),
        state == NoRecentBackup,
        "{advice}"
    );
}

#[test]
fn each_state_gets_only_the_commands_that_work_in_it() {
    let repair = || RepairCommand::Lossless("aspenctl repair --data-dir /data".to_owned());
    let none = || RepairCommand::OnlySalvage("aspenctl repair".to_owned());
    let shell = || "mv a b".to_owned();
    let stopped = |repair, has_other_members| CorruptState {
        repair,
        has_other_members,
    };
    let single = CorruptLogOfSingleNode {
        id: 1,
        command: shell(),
    };
    let legacy_member = LostLegacyMember {
        id: Some(3),
        set_aside: shell(),
    };
    let table = [
        (NoRecentBackup, "", "aspen-backup"),
        (
            ServingCorruptData { repair: repair() },
            "repair",
            "loses no write",
        ),
        (
            ServingCorruptData { repair: none() },
            "repair",
            "No known backup",
        ),
        (
            WaitingForCopy {
                repair: "aspenctl repair".to_owned(),
            },
            "repair",
            "If no member",
        ),
        (
            LostQuorum {
                id: 3,
                data_dir: "/data".to_owned(),
            },
            "new-cluster",
            "Lost quorum",
        ),
        (CorruptAgain, "", "disk and memory"),
        (stopped(repair(), false), "repair", "loses no write"),
        (stopped(repair(), true), "repair", "loses no write"),
        (stopped(none(), false), "repair", "--salvage"),
        (
            stopped(none(), true),
            "join cluster-file",
            "every acknowledged write",
        ),
        (single, "", "node 1, run: mv a b"),
        (CorruptLog, "join cluster-file", "If this is the only node"),
        (CorruptFile, "", "restore it from a backup"),
        (EmptyFile, "", "or remove it"),
        (
            TornCommit {
                drop_commit: shell(),
            },
            "",
            "drop the commit: mv a b",
        ),
        (CorruptBackup, "", "use another backup"),
        (
            LostMember,
            "join cluster-file",
            "/etc/credstore/aspen-node.cluster.toml --replace",
        ),
        (legacy_member, "members members", "members remove 3"),
    ];

    table.into_iter().for_each(assert_advice);
}

#[test]
fn without_systemd_a_member_is_replaced_by_commands_that_need_none() {
    let advice = next_step_on(&LostMember, false);
    assert_eq!(commands_in(&advice), "members members");
    // A fenced node's message has no room for more.
    assert!(advice.len() <= next_step_on(&LostMember, true).len());
}

#[test]
fn so_does_each_state_of_a_corrupt_source() {
    let repair = || "aspenctl repair".to_owned();
    let set_aside = "mv a b".to_owned();
    let keys_lost = LegacyKeysLost {
        repair: repair(),
        restore: "aspenctl restore".to_owned(),
    };
    let table = [
        (CorruptLegacyState { set_aside }, "", ": mv a b"),
        (keys_lost, "restore repair", "--salvage"),
        (
            CorruptLiveSource { repair: repair() },
            "repair",
            "--salvage",
        ),
    ];
    table.into_iter().for_each(assert_advice);
}

#[test]
fn so_does_each_state_of_missing_data() {
    let shell = || "mv a b".to_owned();
    let backup = || NewCluster {
        data: "it".to_owned(),
        restore: "aspenctl restore --from it".to_owned(),
    };
    let mismatch = |wrong_file, members, new_cluster| FilesDoNotFit {
        wrong_file,
        members,
        new_cluster,
    };
    let out_of_order = LegacyLogOutOfOrder {
        id: 3,
        peer: "c:7000".to_owned(),
        applied: 7,
        set_aside: shell(),
        restore: backup().restore,
    };
    let table = [
        (
            out_of_order,
            "members members verify restore",
            "members add 3 c:7000",
        ),
        (
            mismatch(WrongFile::OlderLog, Members::Aspen, Some(backup())),
            "join cluster-file",
            "the newer log back",
        ),
        (
            mismatch(WrongFile::Unknown, Members::Legacy, Some(backup())),
            "restore",
            "as a new member",
        ),
        (
            mismatch(WrongFile::OlderMemorySnapshot, Members::Alone, None),
            "restore",
            "cluster.storage_backend",
        ),
        (
            CopyFitsLog {
                file: "a".to_owned(),
                put_back: shell(),
            },
            "",
            "Run: mv a b",
        ),
        (
            DataElsewhere {
                dir: "a".to_owned(),
                put_back: shell(),
            },
            "",
            "set node.data_dir",
        ),
        (
            OlderCopyLeft {
                data: "a".to_owned(),
                put_back: shell(),
            },
            "",
            "with a: mv a b",
        ),
        (BackupLeft(backup()), "restore", "If nothing newer"),
        (
            RestoredBefore {
                from: "it".to_owned(),
                restore: backup().restore,
            },
            "restore",
            "was restored from it",
        ),
        (NothingLeft, "restore", "correct node.data_dir"),
    ];
    for (data, commands, words) in table {
        assert_advice((Missing(data), commands, words));
    }
}
