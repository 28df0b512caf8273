//! The power of a cluster's machines fails under load, one machine's or all at
//! once: what was acknowledged on any node is there on every node afterwards.

use common::client::put;
use common::load::{Writer, sleep_up_to, times, under_load, writers};
use common::rig::Network;
use common::rig::cluster::{Cluster, IDS, api};

/// A cluster of both backends, which has run for a moment.
fn cluster(network: &Network) -> Cluster {
    let cluster = Cluster::legacy(network);
    for id in [1, 2] {
        cluster.configure_sqlite(id);
    }
    cluster.systemctl_all("start");
    for id in IDS {
        cluster.wait_until_caught_up(id);
    }
    // The installation is not what is tested.
    cluster.on_all("sync -f /");
    cluster
}

/// Writes for long enough that the concurrent writers get responses too.
fn write_for_a_while() {
    for n in 0..20 {
        put(api(1), "beside", &n.to_string());
    }
    sleep_up_to(1000);
}

/// Two writers on each node, while `disturb` runs.
fn load(writers: &mut [Writer], disturb: impl FnOnce()) {
    let (first, rest) = writers.split_at_mut(2);
    let (second, third) = rest.split_at_mut(2);
    under_load(first, api(1), || {
        under_load(second, api(2), || under_load(third, api(3), disturb));
    });
}

fn check(cluster: &Cluster, writers: &mut [Writer]) {
    for id in IDS {
        cluster.wait_until_caught_up(id);
    }
    for writer in writers {
        for id in IDS {
            writer.check(api(id));
        }
    }
}

#[test]
fn the_power_of_the_leader_is_cut_under_load_and_nothing_acknowledged_is_lost() {
    Network::run(|network| {
        let cluster = cluster(network);
        let mut writers = writers(6, 100);
        for _ in 0..times(1, 3) {
            let leader = cluster.leader(1);
            load(&mut writers, || {
                write_for_a_while();
                cluster.cut_power(&[leader]);
            });
            check(&cluster, &mut writers);
        }
    });
}

#[test]
fn the_power_of_all_nodes_is_cut_under_load_and_nothing_acknowledged_is_lost() {
    Network::run(|network| {
        let cluster = cluster(network);
        let mut writers = writers(6, 100);
        for _ in 0..times(1, 3) {
            load(&mut writers, || {
                write_for_a_while();
                cluster.cut_power(&IDS);
            });
            check(&cluster, &mut writers);
        }
        let acknowledged: u64 = writers.iter().map(|writer| writer.acknowledged).sum();
        assert!(acknowledged > 0);
        IDS.map(api)
            .into_iter()
            .for_each(common::corruption::assert_no_alarm);
    });
}

#[test]
#[cfg(debug_assertions)] // release builds cannot be held
fn the_power_of_all_nodes_is_cut_during_a_live_migration_and_nothing_acknowledged_is_lost() {
    use common::hold::{COPY, SYNC};
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        IDS.into_iter().for_each(|id| cluster.configure_sqlite(id));
        cluster.on_all(&format!(
            "printf '%s\\n' ASPEN_MIGRATION__MODE=live ASPEN_RAFT__LOG_KEEP=1MiB \
             ASPEN_TEST_HOLD_FILE=/etc/hold >/etc/default/aspen-node; printf '{COPY}' >/etc/hold; sync -f /"
        ));
        cluster.systemctl_all("start");
        let mut writers = writers(6, 10_000);
        for is_switched in [false, true] {
            load(&mut writers, || {
                write_for_a_while();
                let mut status = "Ready: redb .*migrating";
                if is_switched {
                    // Not durable: the next start must be able to sync.
                    cluster.on_all(&format!(
                        "printf '{SYNC}' >/run/hold; ln -sf /run/hold /etc/hold"
                    ));
                    status = "Ready: sqlite";
                }
                for id in IDS {
                    cluster[id].wait_until(&format!(
                        "systemctl show -P StatusText aspen-node | grep -q '{status}'"
                    ));
                }
                write_for_a_while();
                cluster.cut_power(&IDS);
            });
            check(&cluster, &mut writers);
        }
    });
}
