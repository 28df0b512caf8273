//! The text of `aspen-node --check-config`.

use super::*;

#[test]
fn the_report_is_the_configuration_itself_with_origins() {
    let mut given = Given::file("[cluster]\nstorage_backend = \"redb\"\n[cluster.initial_members]\n10 = { peer = \"b:1\", http = \"b:2\" }\n2 = { peer = \"a:1\", http = \"a:2\" }\n")
        .env("ASPEN_STORAGE_BACKEND", "sqlite")
        .env("ASPEN_LOG__FILE", "/tmp/a \"b\".log");
    given.overrides.node_id = Some("2".into());
    let loaded = given.load().unwrap();
    let report = loaded.report();
    let path = given.path().display().to_string();
    let expected = r##"# The configuration is valid. File: FILE
node.id                         = 2                # command line --node-id
node.data_dir                   = "./data/node-2"  # default
http.listen                     = "127.0.0.1:8080" # default
http.insecure                   = false            # default
http.open_keys                  = false            # default
http.max_connections            = 2048             # default
cluster.storage_backend         = "sqlite"         # environment ASPEN_STORAGE_BACKEND
cluster.peer_listen             = "127.0.0.1:7000" # default
cluster.join                    = false            # default
cluster.sqlite.pool_size        = 10               # default
cluster.initial_members.2.peer  = "a:1"            # file FILE line 5
cluster.initial_members.2.http  = "a:2"            # file FILE line 5
cluster.initial_members.10.peer = "b:1"            # file FILE line 4
cluster.initial_members.10.http = "b:2"            # file FILE line 4
raft.log_keep                   = 268435456        # default
raft.election_timeout_ms        = 1000             # default
raft.heartbeat_ms               = 150              # default
raft.compare_seconds            = 86400            # default
migration.mode                  = "offline"        # default
migration.share_percent         = 50               # default
migration.backup                = "auto"           # default
migration.keep_backups          = 3                # default
migration.verify                = "full"           # default
log.filter                      = "info"           # default
log.format                      = "auto"           # default
log.file                        = '/tmp/a "b".log' # environment ASPEN_LOG__FILE
# http.tls_certificate is not set: The certificate for TLS, with its chain, as PEM; http.tls_key is its private key.
# http.tls_key is not set: The private key of http.tls_certificate, as PEM.
# http.token is not set: The token for all paths but /, /health, /livez, /readyz and /admin; 16 to 128 characters.
# http.admin_token is not set: The token that /admin needs. All other requests accept it too, and it closes the keys.
# http.second_token is not set: Accepted like http.token, during a token rotation.
# http.second_admin_token is not set: Accepted like http.admin_token, during a token rotation.
# cluster.secret is not set: The shared secret of the cluster, 32 to 128 characters, the same on all nodes.
# cluster.second_secret is not set: Nodes with this secret are accepted too, during a secret rotation.
# cluster.tls_certificate is not set: The certificate shown to peers, with its chain, as PEM; must be valid for node-ID.aspen.
# cluster.tls_key is not set: The private key of cluster.tls_certificate, as PEM.
# cluster.tls_ca is not set: The certificate authorities that signed the nodes' certificates, as PEM.
# cluster.tls_crl is not set: Certificate revocation lists, at most one for each authority, as PEM.
# raft.scrub_seconds is not set: Seconds between scrubs of this node's data; by default raft.compare_seconds. 0 means never.
# Note: cluster.storage_backend is "sqlite" by environment ASPEN_STORAGE_BACKEND, although file FILE line 2 says "redb"
"##;
    assert_eq!(report.replace(&path, "FILE"), expected);
    assert_eq!(Given::file(report).settings(), loaded.settings);

    let unset = Given::nothing().load().unwrap().report();
    assert!(unset.starts_with("# The configuration is valid. No file was read.\n"));
    assert!(
        unset.contains("\n# log.file is not set: A file to which the text log is also written.\n")
    );
    assert!(unset.contains("\n# cluster.initial_members is not set: "));
}
