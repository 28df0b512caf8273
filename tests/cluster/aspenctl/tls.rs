//! Whom `aspenctl` trusts, and what it says of those whom it does not.

use std::path::Path;
use std::process::{Command, Output};

use nix::sys::signal::Signal;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use crate::common::fixture::scratch;
use crate::common::node::{bare_node, free_address, node_on};

use super::again::until_printed;
use super::{PROGRAM, fed, offline, printed, text};

/// Writes a new certificate, in which no address is, and its key.
fn certify(dir: &Path, is_ca: IsCa) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["node-1.example.org".to_owned()]).unwrap();
    params.is_ca = is_ca;
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(dir.join("tls.crt"), certificate.pem()).unwrap();
    std::fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
}

#[track_caller]
fn refused(output: &Output, why: &str) {
    assert_eq!(printed(output, 69), "");
    assert!(text(output).contains(why), "{output:?}");
}

#[test]
fn the_node_on_this_machine_is_trusted_by_the_certificate_that_its_configuration_names() {
    let dir = scratch();
    let (config, address) = (dir.join("config.toml"), free_address());
    let file = |name: &str| dir.join(name).display().to_string();
    let text = format!(
        "[node]\ndata_dir = \"{}\"\n[http]\nlisten = \"{address}\"\ntls_certificate = \"{}\"\n\
         tls_key = \"{}\"\ntoken = \"the-token-of-clients\"\nadmin_token = \"the-token-of-admins\"\n",
        file("data"),
        file("tls.crt"),
        file("tls.key"),
    );
    std::fs::write(&config, text).unwrap();
    certify(&dir, IsCa::NoCa);
    let mut node = bare_node().config(&config).start();
    node.ready();
    let local = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAM);
        // What is set for the tests is no setting of a node.
        command.env_clear().env("ASPEN_CONFIG", &config);
        fed(command.args(arguments), "")
    };
    printed(&local(&["put", "key", "value"]), 0);
    printed(&local(&["backup", &file("backup.db")]), 0);
    printed(&local(&["status"]), 0);

    // Whoever names the node has to trust it by other means.
    let endpoint = format!("--endpoint=https://{address}");
    refused(&offline(&[&endpoint, "get", "key"]), "--cacert");
    let plain = format!("--endpoint=http://{address}");
    refused(&offline(&[&plain, "get", "key"]), "name it with https://");

    // No other certificate will do, until the node has the new one, too. This one is like those
    // that `openssl req -x509` makes.
    certify(&dir, IsCa::Ca(BasicConstraints::Unconstrained));
    refused(&local(&["get", "key"]), "systemctl reload aspen-node");
    node.signal(Signal::SIGHUP);
    until_printed(|| local(&["get", "key"]), 0, "value");
    let authority = format!("--cacert={}", file("tls.crt"));
    let named = offline(&[&endpoint, &authority, "get", "key"]);
    refused(&named, "basicConstraints = CA:false");
    let ended = node.stop().with(0);
    let warning = "is that of an authority: many clients refuse it";
    assert!(ended.log.contains(warning), "{ended:?}");
}

#[test]
fn a_node_without_tls_is_not_said_to_be_away_when_it_is_asked_for_it() {
    let dir = scratch();
    let mut node = node_on(&dir.join("data")).start();
    let endpoint = format!("--endpoint=https://{}", node.ready());
    refused(&offline(&[&endpoint, "status"]), "name it with http://");
    node.stop().with(0);
}
