//! A certificate or key that cannot be used is refused with its own cause, by both listeners.

use std::path::Path;
use std::process::Command;

use common::authority::Authority;
use common::fixture::scratch;
use common::has;
use common::node::{node_on, reserved_address};

/// Runs a shell script in `dir`.
fn run(dir: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Regression: the advice was to use the certificate's key, or to put a key into the file.
#[test(slow)]
fn an_unsupported_key_a_reversed_chain_and_an_encrypted_key_are_named() {
    if !has(&["openssl"]) {
        return;
    }
    let authority = Authority::new();
    let [certificate, key] = authority.files("own");
    let files = certificate.parent().unwrap();
    let new = "openssl req -x509 -nodes -subj /CN=own -keyout own.key -out own.crt -newkey";
    let p521 = format!("{new} ec -pkeyopt ec_paramgen_curve:secp521r1");
    let convert = |how: &str| format!("openssl pkey {how} -in own.key -out new; mv new own.key");
    for (script, cause) in [
        (p521.clone(), "is an ECDSA P-521 key"),
        (
            format!("{p521}; {}", convert("-traditional")),
            "is an ECDSA P-521 key",
        ),
        (
            format!("{new} rsa:1024"),
            "of a type or size that Aspen does not support",
        ),
        (convert("-aes256 -passout pass:secret"), "is encrypted"),
        (
            convert("-traditional -aes256 -passout pass:secret"),
            "is encrypted",
        ),
        (
            "cat ca own.crt >new; mv new own.crt".to_owned(),
            "is in reverse order",
        ),
    ] {
        authority.sign("own", &[1], 2100);
        run(files, &script);
        let dir = scratch();
        let for_clients = node_on(&dir)
            .env("ASPEN_HTTP__TLS_CERTIFICATE", &certificate)
            .env("ASPEN_HTTP__TLS_KEY", &key);
        let for_peers = node_on(&dir)
            .env("ASPEN_CLUSTER__TLS_CERTIFICATE", &certificate)
            .env("ASPEN_CLUSTER__TLS_KEY", &key)
            .env("ASPEN_CLUSTER__TLS_CA", authority.ca_file());
        for launch in [for_clients, for_peers] {
            let ended = launch.start().end().with(78);
            assert!(ended.log.contains(cause), "{script}: {ended:?}");
        }
    }
}

/// Makes `ca.crt`, whose key is on P-521, and `own.crt` with `own.key` for node 1 on the loopback address.
fn sign_with_p521(dir: &Path) {
    let new = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve";
    run(
        dir,
        &format!(
            "{new}:secp521r1 -subj /CN=ca -keyout ca.key -out ca.crt
             {new}:prime256v1 -subj /CN=own -keyout own.key -out own.crt -CA ca.crt -CAkey ca.key \
               -addext subjectAltName=DNS:node-1.aspen,IP:127.0.0.1 -addext basicConstraints=CA:false \
               -addext extendedKeyUsage=serverAuth,clientAuth"
        ),
    );
}

#[test]
fn a_ca_whose_key_is_not_supported_is_named() {
    if !has(&["openssl"]) {
        return;
    }
    let dir = scratch();
    sign_with_p521(&dir);
    let mut node = node_on(&dir.join("data"))
        .env("ASPEN_HTTP__TLS_CERTIFICATE", dir.join("own.crt"))
        .env("ASPEN_HTTP__TLS_KEY", dir.join("own.key"))
        .env("ASPEN_CLUSTER__PEER_LISTEN", reserved_address().to_string())
        .env("ASPEN_CLUSTER__TLS_CERTIFICATE", dir.join("own.crt"))
        .env("ASPEN_CLUSTER__TLS_KEY", dir.join("own.key"))
        .env("ASPEN_CLUSTER__TLS_CA", dir.join("ca.crt"))
        .start();
    let endpoint = format!("--endpoint=https://{}", node.ready());
    let ca = format!("--cacert={}", dir.join("ca.crt").display());
    let refused = common::ctl(&[&endpoint, &ca, "get", "key"]);
    assert!(refused.err.contains("ECDSA P-521"), "{}", refused.err);
    let ended = node.stop().with(0);
    assert!(ended.log.contains("ECDSA P-521"), "{ended:?}");
}
