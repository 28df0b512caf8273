//! What else a legacy cluster can be in when it stops. Each node serves, or is refused with its true
//! cause.

use common::client::{eventually, put, send_request, value};
use common::node::get;

use super::clusters::Members;
use super::{edit, lines_to_copy, refusal, rows};

/// Gives node `id` its peer address, and these initial members.
fn configure(members: &Members, id: u64, listed: &[u64]) {
    let host = &members.host;
    let mut text =
        format!("[cluster]\npeer_listen = \"{host}:700{id}\"\n[cluster.initial_members]\n");
    for n in listed {
        text += &format!("{n} = {{ peer = \"{host}:700{n}\", http = \"{host}:2200{n}\" }}\n");
    }
    members
        .installation
        .shell(&format!("echo '{text}' >>node-{id}.toml"));
}

fn configure_all(members: &Members, ids: &[u64]) {
    ids.iter().for_each(|id| configure(members, *id, ids));
}

/// Each of these nodes has every confirmed write in its own copy, and takes a further one.
fn assert_serve(members: &Members, ids: &[u64]) {
    for id in ids {
        let address = members.address(*id);
        let served = rows(address);
        for (key, expected) in members.installation.expected() {
            assert_eq!(served.get(&key), Some(&expected), "node {id}");
        }
        put(address, "through", &id.to_string());
        assert_eq!(
            value(members.address(ids[0]), "through"),
            Some(id.to_string())
        );
    }
}

fn voters(members: &Members, id: u64) -> Vec<u64> {
    let listed = send_request(members.address(id), "GET", "/admin/members", None).json();
    let all = listed["members"].as_array().unwrap().iter();
    let voters = all.filter(|it| it["voter"] == true);
    voters.map(|it| it["id"].as_u64().unwrap()).collect()
}

#[test]
fn a_voter_that_was_never_reached_gets_the_data_whichever_node_starts_first() {
    for (order, mode) in [([3, 1, 2], "offline"), ([1, 2, 3], "live")] {
        let members = Members::of("voter-never-reached", mode);
        configure_all(&members, &[1, 2, 3]);
        let mut nodes = members.start(&order[..2]);
        if order[2] == 3 {
            // The others agree on the cluster's id first.
            assert_serve(&members, &[1, 2]);
        }
        nodes.extend(members.start(&order[2..]));
        assert_serve(&members, &[1, 2, 3]);
    }
}

#[test(slow)]
fn without_its_members_such_a_voter_waits_and_founds_nothing() {
    let members = Members::of("voter-never-reached", "offline");
    let listen = format!("{}:7003", members.host);
    let launch = || members.launch(3).env("ASPEN_CLUSTER__PEER_LISTEN", &listen);
    assert!(launch().dry_run().out.contains("waits for their leader"));
    members.installation.shell("cp node-3.toml unchanged.toml");
    for _ in 0..2 {
        let mut node = launch().start();
        assert_eq!(get(node.ready(), "/readyz").status, 503);
        assert!(node.stop().with(0).log.contains("never received an entry"));
    }
    // The migration has added the table that `configure` adds.
    members.installation.shell("mv unchanged.toml node-3.toml");
    configure_all(&members, &[1, 2, 3]);
    let _nodes = members.start(&[1, 2, 3]);
    assert_serve(&members, &[1, 2, 3]);
}

#[test]
fn a_member_that_missed_a_change_serves_also_with_the_new_member_alone() {
    for running in [&[1, 3, 4][..], &[3, 4]] {
        let members = Members::of("missed-member-change", "offline");
        configure_all(&members, &[1, 3, 4]);
        let dry_run = members.launch(3).dry_run();
        assert!(
            dry_run.code == 0 && dry_run.out.contains("include 2,"),
            "{dry_run:?}"
        );
        let _nodes = members.start(running);
        assert_serve(&members, running);
        assert_eq!(voters(&members, 3), [1, 3, 4]);
    }
}

#[test(slow)]
fn the_printed_lists_give_a_node_one_address_although_their_members_differ() {
    let members = Members::of("missed-member-change", "offline");
    for id in [1, 3, 4] {
        let message = refusal(&members.installation, id, || members.launch(id), 78);
        assert!(
            message.contains("3 = { peer = \"127.0.0.1:7002\""),
            "{message}"
        );
    }
}

#[test]
fn a_learner_stays_a_learner_and_a_removed_member_is_told_so() {
    let members = Members::of("learner-and-removed", "offline");
    let present = [1, 2, 4, 5];
    configure_all(&members, &present);
    let _nodes = members.start(&present);
    assert_serve(&members, &present);
    assert_eq!(voters(&members, 4), [1, 2, 5]);

    // The data of node 3 does not show its removal, but the others' list does.
    configure(&members, 3, &present);
    let message = refusal(&members.installation, 3, || members.launch(3), 78);
    assert!(
        message.contains("If the cluster has removed this node"),
        "{message}"
    );

    members
        .installation
        .shell("sed -i '/^.cluster.$/,$d' node-3.toml");
    configure(&members, 3, &[1, 2, 3, 4, 5]);
    let _removed = members.start(&[3]);
    eventually("node 3 learns of its removal", || {
        get(members.address(3), "/status").json()["membership"] == "barred"
    });
    let refused = get(members.address(3), "/api/kv/key").json().to_string();
    assert!(refused.contains("it was removed"), "{refused}");
    assert_serve(&members, &present);
}

#[test(slow)]
fn a_node_whose_data_shows_its_removal_is_refused_for_that_and_can_be_added_again() {
    let members = Members::of("missed-member-change", "offline");
    // What node 2 would hold if it had led its own removal.
    members
        .installation
        .shell("cd data; cp node-1/state-machine.redb node-1/raft-log.redb node-2");
    configure_all(&members, &[1, 3, 4]);
    configure(&members, 2, &[1, 3, 4]);
    let message = refusal(&members.installation, 2, || members.launch(2), 78);
    assert!(
        message.contains("the legacy cluster has removed it"),
        "{message}"
    );

    let commands = lines_to_copy(&message);
    let _nodes = members.start(&[1, 3, 4]);
    members.installation.shell(commands[0]);
    let mut node = members.launch(2).env("ASPEN_CLUSTER__JOIN", "true").start();
    node.ready();
    assert_serve(&members, &[1]);
    let add = commands[1].replace("HOST:PORT", &format!("{}:7002", members.host));
    members
        .installation
        .shell(&format!("{add} --endpoint {}", members.address(1)));
    assert_serve(&members, &[1, 2]);
}

#[test(slow)]
fn a_change_of_members_that_was_under_way_is_completed() {
    let members = Members::of("voter-never-reached", "offline");
    for id in [1, 2] {
        edit::append_joint_membership(&members.installation.data(id), [&[1, 2, 3], &[1, 2]]);
    }
    configure_all(&members, &[1, 2, 3]);
    let _nodes = members.start(&[1, 2]);
    assert_serve(&members, &[1, 2]);
    eventually("the change is complete", || voters(&members, 1) == [1, 2]);
}
