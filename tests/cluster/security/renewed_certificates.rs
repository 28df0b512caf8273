//! Peer certificates are replaced while the nodes run. After SIGHUP, every new connection uses the
//! new certificate. An invalid certificate is refused.

use std::path::PathBuf;

use common::authority::Authority;
use common::client::{eventually, put, send_request, value, wait_until_ready};
use common::cluster::Cluster;
use common::node::bare_node;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

/// The certificate that a node presents to its peers, or `None` if the handshake with `own` fails.
fn presented(
    cluster: &Cluster,
    id: u64,
    authority: &Authority,
    own: &[PathBuf; 2],
) -> Option<CertificateDer<'static>> {
    let address = cluster.peer_address(id);
    let stream = authority.connect(&address, id, own).ok()?;
    let presented = stream.conn.peer_certificates().unwrap();
    Some(presented[0].clone().into_owned())
}

/// The certificate that a node presents. Retries, because the handshake can time out on a busy
/// machine.
fn wait_for_certificate(
    cluster: &Cluster,
    id: u64,
    authority: &Authority,
    own: &[PathBuf; 2],
) -> CertificateDer<'static> {
    let mut found = None;
    eventually("a node that shows its certificate", || {
        found = presented(cluster, id, authority, own);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn running_nodes_reload_certificates_and_refuse_expired_ones() {
    let authority = Authority::new();
    let mut cluster = Cluster::new(&["sqlite"; 3]);
    let sign = |id: u64, until| authority.sign(&id.to_string(), &[id], until);
    let files: Vec<_> = (1..=3).map(|id| sign(id, 4000)).collect();
    for (id, files) in (1..).zip(&files) {
        cluster.environment = authority.environment(files.clone());
        cluster.start(id);
    }
    put(cluster.address(1), "key", "first");
    let first: Vec<_> = files
        .iter()
        .map(|files| CertificateDer::from_pem_file(&files[0]).unwrap())
        .collect();
    let visitor = authority.sign("visitor", &[9], 4000);
    for (id, first) in (1..).zip(&first) {
        assert_eq!(
            &wait_for_certificate(&cluster, id, &authority, &visitor),
            first
        );
    }

    // Write new keys to the same paths. The nodes keep the old keys until they reload.
    for id in 1..=3 {
        sign(id, 4000);
    }
    let still = wait_for_certificate(&cluster, 1, &authority, &visitor);
    assert_eq!(still, first[0]);
    for (id, files) in (1..).zip(&files) {
        cluster.reload(id);
        let new = CertificateDer::from_pem_file(&files[0]).unwrap();
        eventually("a node that shows its new certificate", || {
            presented(&cluster, id, &authority, &visitor).as_ref() == Some(&new)
        });
    }
    // New connections use the new certificates.
    cluster.environment = authority.environment(files[1].clone());
    cluster.kill(2);
    cluster.start(2);
    wait_until_ready(cluster.address(2));
    put(cluster.address(2), "key", "second");
    assert_eq!(value(cluster.address(3), "key").as_deref(), Some("second"));

    // The others neither accept nor connect to a node with an expired certificate. They serve
    // without that node.
    sign(3, 2021);
    cluster.reload(3);
    eventually("a node that has taken over what is over", || {
        cluster.logged(3, "Reloaded: ") == 2
            && presented(&cluster, 3, &authority, &visitor).is_none()
    });
    for id in [1, 2] {
        cluster.environment =
            authority.environment(files[usize::try_from(id).unwrap() - 1].clone());
        cluster.kill(id);
        cluster.start(id);
    }
    for id in [1, 2] {
        wait_until_ready(cluster.address(id));
        eventually("a word about it", || {
            cluster.logged(id, "certificate expired") > 0
        });
    }
    assert_eq!(
        send_request(cluster.address(3), "GET", "/readyz", None).status,
        503
    );
    put(cluster.address(1), "key", "third");
    let stale = "/api/kv/key?consistency=stale";
    let old = send_request(cluster.address(3), "GET", stale, None).json();
    assert_eq!(old["value"], "second");

    // With a valid certificate the node rejoins, without a restart.
    sign(3, 4000);
    cluster.reload(3);
    wait_until_ready(cluster.address(3));
    assert_eq!(value(cluster.address(3), "key").as_deref(), Some("third"));
}

/// Regression: a second revocation list was ignored. The list of an older authority with the same
/// name made all nodes refuse each other. `--check-config` detected neither case.
#[test]
fn lists_of_revoked_certificates_that_would_not_work_are_refused_before_they_are_used() {
    let (authority, same_name) = (Authority::new(), Authority::new());
    let [certificate, key] = authority.sign("node-1", &[1], 2100);
    let list = authority.ca_file().with_file_name("revoked.crl");
    for (lists, code, words) in [
        (authority.empty_crl(), 0, ""),
        (authority.empty_crl().repeat(2), 78, "two lists"),
        (same_name.empty_crl(), 78, "is not signed by it"),
        (String::new(), 78, "holds no certificate revocation list"),
    ] {
        std::fs::write(&list, lists).unwrap();
        let check = bare_node()
            .arguments(["--check-config"])
            .env("ASPEN_CLUSTER__TLS_CERTIFICATE", &certificate)
            .env("ASPEN_CLUSTER__TLS_KEY", &key)
            .env("ASPEN_CLUSTER__TLS_CA", authority.ca_file())
            .env("ASPEN_CLUSTER__TLS_CRL", &list);
        let ended = check.start().end().with(code);
        assert!(ended.log.contains(words), "{}", ended.log);
    }
}
