//! Two of three disks are gone: by the commands in docs/operate/disaster-recovery.md, the
//! third node begins a new cluster with all that it holds, and the others join it.

use common::client::{send_request, until, wait_until_ready};
use common::retrying::clients;
use common::rig::Network;
use common::rig::cluster::{Cluster, IDS, api};

const PAGE: &str = include_str!("../../docs/operate/disaster-recovery.md");

#[test]
fn a_new_cluster_is_formed_from_the_data_of_the_only_surviving_node() {
    Network::run(|network| {
        let cluster = Cluster::legacy(network);
        for id in IDS {
            cluster.configure_sqlite(id);
        }
        cluster.systemctl_all("start");
        for id in IDS {
            cluster.wait_until_caught_up(id);
        }
        let mut clients = clients(3, &IDS.map(api));
        for client in &mut clients {
            client.increment();
        }
        for id in IDS {
            cluster.wait_until_caught_up(id);
        }
        cluster.systemctl("stop", 1);
        cluster.systemctl("stop", 2);
        until(
            || send_request(api(3), "GET", "/readyz", None),
            |response| response.status == 503,
        );
        let left = send_request(api(3), "GET", "/admin/digest", None).json();
        cluster.systemctl("stop", 3);

        let steps = common::manual::steps(PAGE, "Creating a new cluster from a surviving node");
        let [_status, _stop, found, start] = &steps[..] else {
            panic!("too few steps");
        };
        cluster[3].ok(&format!("{found} --yes"));
        cluster[3].ok(start);
        wait_until_ready(api(3));
        for id in [1, 2] {
            // As in "Replacing a member", without a cluster file.
            cluster[id].ok(r"mkdir /root/former; mv /var/lib/aspen/* /root/former
                 sed -i '/^ *\[cluster]/a join = true' /etc/aspen/config.toml");
            cluster.systemctl("start", id);
            cluster[3].ok(&format!("aspenctl members add {id} 10.0.0.{id}:7000"));
        }
        for id in IDS {
            cluster.wait_until_caught_up(id);
            let now = send_request(api(id), "GET", "/admin/digest", None).json();
            for what in ["keys", "checksum"] {
                assert_eq!(now[what], left[what], "{what} on node {id}");
            }
            for client in &clients {
                client.check(api(id));
            }
        }
    });
}
