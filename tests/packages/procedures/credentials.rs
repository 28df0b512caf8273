//! Tokens, secrets and certificates change while the nodes serve.

use common::rig::Machine;

use super::clusters::{TOKEN, VIA, members, on_machines, run, voters};
use super::interruptions::steps_of;
use super::legacy_node::{self, refused};
use super::repeated::changes;
use crate::packages::artifacts::Kind;
use crate::packages::host::Host;

const CURL: &str = "curl -s -o /dev/null -w '%{http_code}\\n' --cacert /etc/aspen-api/ca.crt";
const CERTIFICATE: &str = "/etc/aspen-api/node.crt";
const PROCESS: &str = "systemctl show -P MainPID aspen-node";

/// What each of three members answers to `token`.
pub(super) fn status_with(machine: &Machine, token: &str) -> String {
    let fetch = format!("{CURL} -H 'Authorization: Bearer {token}' https://10.0.0.$n:8080/api/kv");
    machine.ok(&format!("for n in 1 2 3; do {fetch}; done | xargs"))
}

/// Runs `procedure` while a client without retries writes to each member. No request may fail.
fn without_a_failed_request(machine: &Machine, token: &str, procedure: impl FnOnce()) {
    let write = format!(
        "{CURL} -H 'Authorization: Bearer {token}' --json '{{\"value\":\"v\"}}' -X PUT https://10.0.0.$n:8080/api/kv/k"
    );
    machine.write(
        "/root/client",
        format!(
            "until test -e /root/enough; do for n in 1 2 3; do {write}; done; done >/root/answers"
        ),
    );
    machine.ok("rm -f /root/enough /root/answers; systemd-run -q --unit client sh /root/client");
    machine.wait_until("test -s /root/answers");
    procedure();
    machine.ok("touch /root/enough");
    machine.wait_until("! systemctl is-active client");
    assert_eq!(machine.ok("sort -u /root/answers"), "200");
}

/// The command that has waited for its response must not replace the new token.
fn begin_rotation_while_another_asks(machine: &Machine) {
    let asking = format!("aspenctl rotate token {}", VIA.replace(" --yes", ""));
    let script = format!(
        r#"cd /root; {{ until grep -qs 'Go on' asked; do sleep 0.1; done; aspenctl rotate token {VIA} >other 2>&1; echo y; }} |
           script -qfec "{asking}" asked"#
    );
    refused(machine, &script, 78);
    assert!(
        machine
            .ok("cat /root/other")
            .contains("aspen-node.http.second_token")
    );
    let asked = machine.ok("cat /root/asked");
    assert!(
        asked.contains("changed it meanwhile") && !asked.contains("[1/"),
        "{asked}"
    );
}

#[test]
fn credentials_are_rotated_without_a_restart_or_a_failed_request() {
    on_machines(3, |machines| {
        // On a busy machine, an election would leave a write unconfirmed.
        for machine in machines {
            machine.ok("echo ASPEN_RAFT__ELECTION_TIMEOUT_MS=2500 >>/etc/default/aspen-node");
        }
        let first = &machines[0];
        run(
            first,
            "aspenctl cluster-file cluster.toml 1=10.0.0.1 2=10.0.0.2 3=10.0.0.3",
        );
        run(first, &format!("aspenctl join cluster.toml {VIA}"));
        assert!(!changes(
            first,
            &format!("aspenctl join /root/cluster.toml {VIA}")
        ));
        let processes = || Vec::from_iter(machines.iter().map(|machine| machine.ok(PROCESS)));
        let former_processes = processes();
        let old = first.ok(&format!("cat {TOKEN}"));
        without_a_failed_request(first, &old, || {
            begin_rotation_while_another_asks(first);
            for round in 1..=3 {
                let killed = format!(
                    "ASPEN_TEST_CRASH_AT='step {round}' aspenctl rotate secret {VIA} || exit $?"
                );
                refused(first, &format!("{{ {killed}; }}"), 137);
            }
            run(first, &format!("aspenctl rotate secret {VIA}"));
        });
        let new = machines[2].ok("cat /etc/credstore/aspen-node.http.second_token");
        without_a_failed_request(first, &new, || {
            run(
                first,
                &format!("aspenctl rotate token {VIA}; aspenctl rotate token --finish {VIA}"),
            );
        });
        assert_eq!(status_with(first, &old), "401 401 401");
        assert_eq!(processes(), former_processes);
        // Neither a reload nor a restart brings an old value back.
        machines[1].ok("systemctl reload aspen-node");
        machines[2].reboot();
        assert_eq!(members(first), voters([1, 2, 3]));
        assert_eq!(status_with(first, &old), "401 401 401");
        assert_eq!(status_with(first, &new), "200 200 200");
        for machine in machines {
            let without_history = "grep -v '^history'";
            run(
                machine,
                &format!(
                    "aspenctl cluster-file now.toml; test \"$({without_history} now.toml)\" = \"$({without_history} /etc/credstore/aspen-node.cluster.toml)\""
                ),
            );
        }

        // A deliberate change in a current file is applied, and the file before it is refused.
        first.ok(
            r#"cd /root; sed -E 's/^(token|admin_token|secret) = "/&x/' now.toml >edited.toml"#,
        );
        assert!(
            run(first, &format!("aspenctl join edited.toml {VIA}"))
                .contains("another cluster.secret")
        );
        assert_eq!(status_with(first, &new), "401 401 401");
        assert_eq!(status_with(first, &format!("x{new}")), "200 200 200");
        for file in ["now.toml", "cluster.toml"] {
            let printed = refused(first, &format!("aspenctl join /root/{file} {VIA}"), 78);
            assert!(
                printed.contains("aspenctl cluster-file current.toml"),
                "{printed}"
            );
        }
        machines[1].ok("systemctl restart aspen-node");
        assert_eq!(members(first), voters([1, 2, 3]));
    });
}

#[test]
fn a_rotation_that_is_killed_before_any_step_ends_when_it_is_run_again() {
    let Some(host) = Host::running() else { return };
    assert!(refused(&host, "aspenctl rotate token --yes", 78).contains("has none"));
    run(
        &host,
        "aspenctl cluster-file one.toml 1=127.0.0.1; aspenctl join one.toml --yes",
    );
    for step in common::seed::sample(1, 1..=steps_of(&host, "rotate admin-token").len()) {
        let old = host.ok("cat /etc/credstore/aspen-node.http.admin_token");
        for command in [
            "rotate admin-token",
            "rotate admin-token --finish",
            "rotate secret",
        ] {
            let killed =
                format!("ASPEN_TEST_CRASH_AT='step {step}' aspenctl {command} --yes || exit $?");
            refused(&host, &format!("{{ {killed}; }}"), 137);
            host.ok(&format!("aspenctl status; aspenctl {command} --yes 2>&1"));
        }
        assert_eq!(
            host.ok(&format!(
                "{CURL} -H 'Authorization: Bearer {old}' https://localhost:8080/status"
            )),
            "401"
        );
    }
    host.ok("! ls /etc/credstore/*second*");
    host.ok("systemctl restart aspen-node; aspenctl status");
    host.ok("echo ASPEN_HTTP__TOKEN=the-token-in-a-variable >/etc/default/aspen-node");
    assert!(refused(&host, "aspenctl rotate token --yes", 78).contains("ASPEN_HTTP__TOKEN"));
}

#[test]
fn the_stored_tokens_are_in_force_after_a_reload_and_where_systemd_passes_no_credentials() {
    let Some(host) = Host::running() else { return };
    let backup = "curl -s -o /dev/null -w '%{http_code}' localhost:8080/admin/backup";
    for (user, status) in [("root", "200"), ("aspen", "200"), ("nobody", "403")] {
        assert_eq!(host.ok(&format!("runuser -u {user} -- {backup}")), status);
    }
    let file = "/etc/credstore/aspen-node.http.admin_token";
    let store = |token: &str| {
        host.ok(&format!(
            "umask 077; mkdir -p /etc/credstore; echo {token} >{file}"
        ))
    };
    let gets = |token: &str, status: u16| {
        format!("test $({backup} -H 'Authorization: Bearer {token}') = {status}")
    };
    let [leaked, new] = ["the-token-that-has-leaked", "the-token-that-replaces-it"];
    // The second is what the images of LXC and Incus have.
    for drop_in in ["ProcSubset=pid", "LoadCredential="] {
        host.write(
            "/run/systemd/system/service.d/zzz.conf",
            format!("[Service]\n{drop_in}\n"),
        );
        host.ok(&format!(
            "rm -f {file}; systemctl daemon-reload; systemctl restart aspen-node"
        ));
        assert_eq!(host.ok(backup), "200");
        store(leaked);
        host.ok("systemctl restart aspen-node; systemctl start aspen-backup");
        host.ok(&format!("{}; {}", gets(leaked, 200), gets(new, 401)));
        store("");
        host.ok(&format!(
            "if systemctl reload aspen-node; then false; fi; {}",
            gets("", 401)
        ));
        store(new);
        host.ok("systemctl reload aspen-node");
        host.wait_until(&gets(new, 200));
        host.ok(&gets(leaked, 401));
        host.ok(&format!("rm {file}; systemctl reload aspen-node"));
        host.wait_until(&gets(new, 401));
    }
    // A token that cannot be passed on keeps the node from serving without it.
    host.ok(&format!(
        "ln -s /nowhere {file}; if systemctl restart aspen-node; then false; fi"
    ));
    assert_eq!(host.property("aspen-node", "ExecMainStatus"), "78");
    assert_eq!(host.property("aspen-node", "ActiveState"), "failed");
    assert_eq!(
        host.ok("systemctl stop aspen-node; ls /run/aspen-credentials"),
        ""
    );
}

#[test]
fn in_an_own_unit_a_credential_is_in_force_or_the_start_or_reload_fails() {
    let Some(host) = Host::running() else { return };
    host.ok("useradd -r kv; install -d -o kv /srv/kv; mkdir -p -m 700 /etc/credstore; cd /etc/credstore
         (umask 077; echo the-token-that-has-leaked >kv.token)
         openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=kv \
           -addext basicConstraints=CA:false -keyout - 2>/dev/null | install -o kv -m 600 /dev/stdin /srv/kv.pem");
    host.write(
        "/etc/systemd/system/kv.service",
        "[Service]\nType=notify\nUser=kv\nLoadCredential=http.admin_token:kv.token\n\
         Environment=ASPEN_CONFIG=/dev/null ASPEN_HTTP__TLS_CERTIFICATE=/srv/kv.pem ASPEN_HTTP__TLS_KEY=/srv/kv.pem\n\
         ExecStart=/usr/bin/aspen-node --data-dir /srv/kv --http-addr 127.0.0.1:8090\n\
         ExecReload=kill -HUP $MAINPID\nExecReload=/usr/bin/aspen-node --check-config\n",
    );
    let accepts = |token: &str| {
        format!("curl -skf -H 'Authorization: Bearer {token}' https://localhost:8090/status")
    };
    let back_up = "systemctl start aspen-backup; cd /var/backups/aspen
         ls aspen-*.db kv.service/aspen-*.db || { journalctl -u 'aspen-backup*' >&2; false; }; rm -r *";
    host.ok("systemctl start kv; echo the-token-that-replaces-it >/etc/credstore/kv.token");
    // The backup has the token that is in force.
    host.ok(back_up);
    refused(&host, "systemctl reload kv", 1);
    host.wait_until("systemctl show -P StatusText kv | grep 'not reloaded: .*http.admin_token'");

    // As in the images of LXC and Incus.
    host.write(
        "/run/systemd/system/service.d/zzz.conf",
        "[Service]\nLoadCredential=\n",
    );
    for bus in ["true", "systemctl mask --runtime --now dbus.socket dbus"] {
        let restart = format!("{bus}; systemctl daemon-reload; systemctl restart kv");
        refused(&host, &restart, 1);
        assert_eq!(host.property("kv", "ExecMainStatus"), "78");
    }
    let page = include_str!("../../../docs/operate/security.md");
    host.write(
        "/etc/systemd/system/kv.service.d/credentials.conf",
        common::manual::block(page, "[Service]\nExecStartPre=+"),
    );
    host.ok("systemctl daemon-reload; systemctl restart kv");
    host.ok(&accepts("the-token-that-replaces-it"));
    host.ok("echo the-third-token-of-the-node >/etc/credstore/kv.token; systemctl reload kv");
    host.wait_until(&accepts("the-third-token-of-the-node"));
    host.ok(back_up);
}

#[test]
fn an_upgraded_node_on_all_addresses_rotates_its_admin_token_and_can_be_secured() {
    let Some(host) = legacy_node::machine(Kind::Deb) else {
        return;
    };
    let node = legacy_node::usual_with(&host, "Environment=ASPEN_HTTP_ADDR=0.0.0.0:8080");
    assert!(node.ctl("upgrade").contains("Make an admin token"));
    node.ctl("rotate admin-token");
    node.ctl("rotate admin-token --finish");
    run(
        &host,
        "aspenctl cluster-file node.toml 1=127.0.0.1; aspenctl join node.toml --yes",
    );
    assert_eq!(
        host.ok(&format!("{CURL} https://localhost:8080/status")),
        "401"
    );
    node.assert_exports_rows("");
}

/// Signs the node's certificate again with the cluster's CA, so that it expires in so many `days`.
/// `variables` are for the signing program.
pub(super) fn let_expire_in(machine: &Machine, days: u32, variables: &str) {
    machine.ok(&format!(
        r#"cd /root; sed -n 's/^ca_key = "\(.*\)"/\1/p' cluster.toml | base64 -d | openssl pkey -inform der -out ca.key
           {variables} openssl req -x509 -key /etc/aspen-api/node.key -CA /etc/aspen-api/ca.crt -CAkey ca.key -days {days} -out short.crt \
             -subj '/CN=Aspen member' -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:db1
           cat short.crt /etc/aspen-api/ca.crt >{CERTIFICATE}; systemctl reload aspen-node"#
    ));
}

fn assert_renewal_reaches_the_node(machine: &Machine) {
    let is_renewed = "openssl s_client -connect 127.0.0.1:8080 </dev/null 2>&1 | openssl x509 -checkend 50000000";
    let make_due = || {
        // systemd allows only five starts in ten seconds.
        machine.ok("systemctl reset-failed");
        let_expire_in(machine, 30, "");
        machine.wait_until(&format!("! {is_renewed}"));
    };
    make_due();
    refused(
        machine,
        "{ ASPEN_TEST_CRASH_AT='step 2' aspenctl renew || exit $?; }",
        137,
    );
    machine.ok(&format!("systemctl start aspen-renew; {is_renewed}"));
    make_due();
    machine.ok("sed -i.before '/^listen/s/:8080/:8099/' /etc/aspen/config.toml");
    let printed = refused(machine, "aspenctl renew --if-due", 75);
    assert!(printed.contains("systemctl restart"), "{printed}");
    machine.ok("aspenctl renew --if-due --dry-run | grep 'has to be loaded'
         mv /etc/aspen/config.toml.before /etc/aspen/config.toml");
    make_due();
    // As at a boot, the node starts the timer.
    machine.ok("systemctl stop aspen-node aspen-renew.timer; systemctl start aspen-node");
    machine.wait_until(is_renewed);
    machine.wait_until(
        "test $(systemctl show -P ActiveState aspen-renew) = inactive && aspenctl status",
    );
}

fn assert_an_interrupted_via_stops_waiting(machine: &Machine) {
    // Only a command that has work to do needs the lock.
    machine.ok("mv /etc/aspen-api/ca.crt /root");
    machine.ok("systemd-run -q --unit holder flock /run/aspenctl.lock sleep infinity");
    machine.wait_until("! flock -n /run/aspenctl.lock true");
    machine.ok(&format!("systemd-run -q --unit via -p KillSignal=SIGINT -p StandardError=file:/root/via aspenctl join /root/cluster.toml {VIA}"));
    machine.wait_until("grep 'db1: Waiting for another aspenctl' /root/via");
    machine.ok("systemctl stop via");
    machine.wait_until("! grep -qsx aspenctl /proc/[0-9]*/comm");
    machine.ok("systemctl stop holder; mv /root/ca.crt /etc/aspen-api");
}

#[test]
fn certificates_cover_the_machine_and_renew_themselves_unless_they_are_the_operators() {
    on_machines(2, |machines| {
        let [first, second] = machines else {
            unreachable!()
        };
        // Each machine knows itself as Debian has it, and the other by IPv6 only.
        for (machine, own, other) in [(first, 1, 2), (second, 2, 1)] {
            machine.ok(&format!("printf '127.0.1.1 db{own} db{own}.\\nfd00::{other} db{other} db{other}.\\n' >>/etc/hosts"));
            machine.add_address(&format!("fd00::{own}/64"));
        }
        first.ok("sed -i 's/^10.0.0.\\(.\\)/&,db\\1,db\\1./' /root/.ssh/known_hosts");
        run(first, "aspenctl cluster-file cluster.toml 1=db1 2=db2.");
        first.ok(r#"sed -i 's/names = .*/names = ["lb.example.org"]/' /root/cluster.toml"#);
        run(
            first,
            &format!("aspenctl join cluster.toml {VIA}; aspenctl status"),
        );
        let assert_covers = |hosts: &[&str]| {
            for host in hosts {
                let fetch = format!("{CURL} --connect-to ::10.0.0.1: 'https://{host}:8080/livez'");
                assert_eq!(second.ok(&fetch), "200", "{host}");
            }
        };
        assert_covers(&["db1", "10.0.0.1", "[fd00::1]", "lb.example.org"]);

        let certificate = || first.ok(&format!("cat {CERTIFICATE}"));
        let renew = || {
            first.ok("systemctl is-active aspen-renew.timer; systemctl start aspen-renew || { journalctl -u aspen-renew >&2; false; }")
        };
        let process = first.ok(PROCESS);
        let former = certificate();
        renew();
        assert_eq!(certificate(), former);
        let_expire_in(first, 30, "");
        first.wait_until("aspenctl status");
        renew();
        first.wait_until("openssl s_client -connect 127.0.0.1:8080 </dev/null 2>&1 | openssl x509 -checkend 50000000");
        first.add_address("10.0.1.1/32");
        renew();
        first.wait_until("aspenctl status");
        assert_covers(&["db1", "10.0.0.1", "10.0.1.1", "[fd00::1]", "lb.example.org"]);
        assert_eq!(first.ok(PROCESS), process);
        assert_renewal_reaches_the_node(first);
        assert_an_interrupted_via_stops_waiting(first);

        first.ok(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3 -subj /CN=mine \
             -addext basicConstraints=CA:false -keyout /root/own.key -out {CERTIFICATE} 2>&1
             cat /root/own.key >/etc/aspen-api/node.key; systemctl reload aspen-node"
        ));
        first.wait_until("aspenctl members");
        let own = certificate();
        renew();
        assert!(
            run(
                first,
                &format!("aspenctl renew; aspenctl join cluster.toml {VIA}")
            )
            .contains("of your own, which stays")
        );
        assert_eq!(certificate(), own);
    });
}
