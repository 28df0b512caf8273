//! Which certificates `aspenctl` trusts, and its messages about the others.

use std::path::Path;
use std::process::{Command, Output};

use nix::sys::signal::Signal;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

use common::cluster::Cluster;
use common::fixture::scratch;
use common::node::{bare_node, node_on, reserved_address};

use super::retry::until_printed;
use super::{offline, printed, run_with_input, text};
use common::paths::ctl_program;

/// Writes a new certificate, which names no IP address, and its key.
fn write_certificate(dir: &Path, is_ca: IsCa) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["node-1.example.org".to_owned()]).unwrap();
    params.is_ca = is_ca;
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(dir.join("tls.crt"), certificate.pem()).unwrap();
    std::fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
}

#[track_caller]
fn assert_refused(output: &Output, reason: &str) {
    assert_eq!(printed(output, 69), "");
    assert!(text(output).contains(reason), "{output:?}");
}

#[test]
fn the_authorities_of_the_system_are_trusted_unless_others_are_named() {
    let [dir, other] = [scratch(), scratch()];
    let address = reserved_address();
    let certified = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| dir.join(name));
    std::fs::write(&certificate, certified.cert.pem()).unwrap();
    std::fs::write(&key, certified.signing_key.serialize_pem()).unwrap();
    let mut node = bare_node()
        .env("ASPEN_DATA_DIR", dir.join("data"))
        .env("ASPEN_HTTP_ADDR", address.to_string())
        .env("ASPEN_HTTP__TLS_CERTIFICATE", &certificate)
        .env("ASPEN_HTTP__TLS_KEY", &key)
        .start();
    node.ready();
    let put = |options: &[&str]| {
        let mut command = Command::new(ctl_program());
        command.env("SSL_CERT_FILE", &certificate);
        command.arg(format!("--endpoint=https://{address}"));
        run_with_input(command.args(options).args(["put", "key", "value"]), "")
    };
    printed(&put(&[]), 0);
    write_certificate(&other, IsCa::Ca(BasicConstraints::Unconstrained));
    let named = format!("--cacert={}", other.join("tls.crt").display());
    assert_refused(&put(&[&named]), "--cacert");
}

#[test]
fn the_node_on_this_machine_is_trusted_by_the_certificate_that_its_configuration_names() {
    let dir = scratch();
    let (config, address) = (dir.join("config.toml"), reserved_address());
    let file = |name: &str| dir.join(name).display().to_string();
    let text = format!(
        "[node]\ndata_dir = \"{}\"\n[http]\nlisten = \"{address}\"\ntls_certificate = \"{}\"\n\
         tls_key = \"{}\"\ntoken = \"the-token-of-clients\"\nadmin_token = \"the-token-of-admins\"\n",
        file("data"),
        file("tls.crt"),
        file("tls.key"),
    );
    std::fs::write(&config, text).unwrap();
    write_certificate(&dir, IsCa::NoCa);
    let mut node = bare_node().config(&config).start();
    node.ready();
    let local = |arguments: &[&str]| {
        let mut command = Command::new(ctl_program());
        // The test's environment variables must not count as settings of the node.
        command.env_clear().env("ASPEN_CONFIG", &config);
        run_with_input(command.args(arguments), "")
    };
    printed(&local(&["put", "key", "value"]), 0);
    printed(&local(&["backup", &file("backup.db")]), 0);
    printed(&local(&["status"]), 0);

    // With an explicit endpoint, the certificate in the configuration is not trusted.
    let endpoint = format!("--endpoint=https://{address}");
    assert_refused(&offline(&[&endpoint, "get", "key"]), "--cacert");
    let plain = format!("--endpoint=http://{address}");
    assert_refused(
        &offline(&[&plain, "get", "key"]),
        "start its URL with https://",
    );

    // After the file is replaced, the command fails until the node has reloaded it. The new
    // certificate is like those of `openssl req -x509`.
    write_certificate(&dir, IsCa::Ca(BasicConstraints::Unconstrained));
    assert_refused(&local(&["get", "key"]), "systemctl reload aspen-node");
    node.signal(Signal::SIGHUP);
    until_printed(|| local(&["get", "key"]), 0, "value");
    let authority = format!("--cacert={}", file("tls.crt"));
    let named = offline(&[&endpoint, &authority, "get", "key"]);
    assert_refused(&named, "basicConstraints = CA:false");
    let ended = node.stop().with(0);
    let warning = "is that of an authority: many clients refuse it";
    assert!(ended.log.contains(warning), "{ended:?}");
}

#[test]
fn https_to_a_node_without_tls_fails_with_the_advice_to_use_http() {
    let dir = scratch();
    let mut node = node_on(&dir.join("data")).start();
    let endpoint = format!("--endpoint=https://{}", node.ready());
    assert_refused(
        &offline(&[&endpoint, "status"]),
        "start its URL with http://",
    );
    node.stop().with(0);
}

/// Regression test: on a member, `status` showed dashes for the others, and `digest` failed.
#[test(slow)]
fn a_member_trusts_the_others_by_its_own_certificate_or_by_the_ca_in_its_chain() {
    for has_one_for_all in [true, false] {
        let dir = scratch();
        let ca_key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::default();
        ca.distinguished_name
            .push(rcgen::DnType::CommonName, "The CA");
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
        let issuer = rcgen::Issuer::new(ca, ca_key);
        write_certificate(&dir, IsCa::NoCa);
        let peers = [reserved_address(), reserved_address()];
        let apis = [reserved_address(), reserved_address()];
        let config_of = |id: usize| dir.join(format!("{id}.toml"));
        let nodes = [1, 2].map(|id: usize| {
            let mut name = dir.join("tls").display().to_string();
            if !has_one_for_all {
                name += &id.to_string();
                let key = KeyPair::generate().unwrap();
                let params = CertificateParams::new([apis[id - 1].ip().to_string()]).unwrap();
                let chain = params.signed_by(&key, &issuer).unwrap().pem() + &ca_pem;
                std::fs::write(format!("{name}.crt"), chain).unwrap();
                std::fs::write(format!("{name}.key"), key.serialize_pem()).unwrap();
            }
            let line = |at: usize| format!("{{ peer = '{}', http = '{}' }}", peers[at], apis[at]);
            let text = format!(
                "[node]\nid = {id}\ndata_dir = '{}/data-{id}'\n[http]\nlisten = '{}'\n\
                 tls_certificate = '{name}.crt'\ntls_key = '{name}.key'\n[cluster]\npeer_listen = '{}'\n\
                 [cluster.initial_members]\n1 = {}\n2 = {}\n",
                dir.display(),
                apis[id - 1],
                peers[id - 1],
                line(0),
                line(1),
            );
            std::fs::write(config_of(id), text).unwrap();
            bare_node().config(&config_of(id)).start()
        });
        let digest = || {
            let mut command = Command::new(ctl_program());
            command.env_clear().env("ASPEN_CONFIG", config_of(1));
            run_with_input(command.arg("digest"), "")
        };
        assert!(until_printed(digest, 0, "").contains("same"));
        drop(nodes);
    }
}

#[test(slow)]
fn status_names_each_certificate_that_has_expired_or_is_not_valid_yet_and_how_to_renew_it() {
    let dir = scratch();
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let issuer = rcgen::Issuer::new(ca, ca_key);
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    // The last one to start is the node on this machine.
    for (id, from, until) in [(3, 2200, 2202), (2, 2020, 2022), (1, 2019, 2021)] {
        let host = cluster.peer_address(id).replace(":7000", "");
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([host.clone()]).unwrap();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        let chain = params.signed_by(&key, &issuer).unwrap().pem() + &ca_pem;
        let name = dir.join(id.to_string()).display().to_string();
        std::fs::write(format!("{name}.crt"), chain).unwrap();
        std::fs::write(format!("{name}.key"), key.serialize_pem()).unwrap();
        cluster.settings[1] = format!(
            "listen = '{host}:8080'\ntls_certificate = '{name}.crt'\ntls_key = '{name}.key'\n"
        );
        cluster.start(id);
    }
    let config = cluster.configure(1, &cluster.members());
    let local = |arguments: &[&str]| {
        let mut command = Command::new(ctl_program());
        command.env_clear().env("ASPEN_CONFIG", &config);
        run_with_input(command.args(arguments), "")
    };
    // The local node stays usable, so that the operator can repair it.
    printed(&local(&["put", "key", "value"]), 0);

    let report = printed(&local(&["status"]), 1);
    for problem in [
        "! node 1 has a certificate that expired at 2021-01-01T00:00:00Z",
        "! node 2 has a certificate that expired at 2022-01-01T00:00:00Z",
        "! node 3 has a certificate that is not valid before 2200-01-01T00:00:00Z",
    ] {
        let line = report.lines().find(|line| line.starts_with(problem));
        let line = line.unwrap_or_else(|| panic!("no {problem:?} in {report}"));
        for advice in ["clock", "aspenctl renew", "systemctl reload aspen-node"] {
            assert!(line.contains(advice), "{line}");
        }
    }
    assert!(!report.contains("could not be asked"), "{report}");

    let endpoint = format!("--endpoint=https://{}", cluster.address(2));
    let refused = offline(&[&endpoint, "get", "key"]);
    assert_refused(&refused, "aspenctl renew");
    assert!(!text(&refused).contains("--cacert"), "{refused:?}");
}
