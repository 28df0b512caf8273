//! The settings that other programs see.

use super::*;
use crate::config::sections::{HttpSection, LogSection};

const SECRET: &str = "cluster.secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"";

fn released(given: &Given) -> Loaded {
    load(&given.overrides, given.environment.clone(), &given.path()).unwrap()
}

#[test]
fn other_programs_get_the_values_of_the_node_and_ignore_keys_without_a_field() {
    let given = Given::file(
        "log = { filter = 'debug', format = 'json', file = '/tmp/log' }
         [http]
         listen = '127.0.0.1:1'
         insecure = true
         max_connections = 2
         tls_certificate = 'c'
         tls_key = 'k'
         token = '0123456789abcdef-1'
         second_token = '0123456789abcdef-2'
         admin_token = '0123456789abcdef-3'
         second_admin_token = '0123456789abcdef-4'
         clients.shop.token = '0123456789abcdef-5'",
    );
    let mut own = given.load().unwrap();
    let loaded = released(&given);
    assert_eq!(loaded.file, Some(given.path()));
    assert_eq!(loaded.report(), own.report());
    assert_eq!(LogSection::from(&loaded.settings.log), own.settings.log);
    assert!(own.settings.http.clients.remove("shop").is_some());
    assert_eq!(HttpSection::from(&loaded.settings.http), own.settings.http);
}

#[test]
fn other_programs_agree_with_the_node_on_protection_and_on_what_needs_a_restart() {
    let loaded = [
        "",
        "node.id = 2",
        "http.insecure = true",
        "http.max_connections = 2",
        "cluster.storage_backend = 'redb'",
        SECRET,
        &SECRET.replace("b6", "6b"),
        "cluster = { tls_certificate = 'c', tls_key = 'k', tls_ca = 'a', tls_crl = 'r' }",
        "raft.heartbeat_ms = 200",
        "migration.share_percent = 10",
        "migration.verify = 'sample'",
        "log = { filter = 'debug', format = 'json', file = '/tmp/log' }",
    ]
    .map(|text| released(&Given::file(text)));
    for old in &loaded {
        let own = &old.config.settings;
        let cluster = &old.settings.cluster;
        assert_eq!(cluster.protection(), own.cluster.protection());
        assert_eq!(cluster.pool_descriptors(), own.cluster.pool_descriptors());
        for new in &loaded {
            assert_eq!(
                old.settings.changes_that_need_a_restart(&new.settings),
                own.changes_that_need_a_restart(&new.config.settings)
            );
        }
    }
}
