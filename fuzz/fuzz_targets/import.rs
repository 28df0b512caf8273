//! Whatever a file holds, an import takes only pairs that a node accepts, and takes them again,
//! unchanged, from their export.
#![no_main]

use aspen::internal::ctl::imported_pairs;
use libfuzzer_sys::fuzz_target;
use serde_json::json;

mod seeds;

/// The same pair as Aspen, etcd and Consul export it: on lines, and in a list.
fn exports() -> Vec<String> {
    let own = json!({ "key": "city", "value": "Köln" });
    let etcd =
        json!({ "key": "Y2l0eQ==", "create_revision": 2, "version": 1, "value": "S8O2bG4=" });
    let consul = json!({ "key": "city", "flags": 0, "value": "S8O2bG4=" });
    let consul_api = json!({ "LockIndex": 0, "Key": "city", "Flags": 0, "Value": "S8O2bG4=" });
    let mut files =
        vec![json!({ "header": { "revision": 2 }, "kvs": [etcd], "count": 1 }).to_string()];
    for row in [own, etcd, consul, consul_api] {
        files.extend([format!("{row}\n{row}\n"), format!("[{row:#}]")]);
    }
    files
}

fuzz_target!(init: seeds::write(exports()), |file: &[u8]| {
    for format in [None, Some("json"), Some("etcd"), Some("consul")] {
        let (pairs, mut export) = (imported_pairs(file, format), String::new());
        for (key, value) in &pairs {
            aspen::internal::model::check_pair(key, value).expect("a node accepts it");
            export += &format!("{}\n", json!({ "key": key, "value": value }));
        }
        assert_eq!(imported_pairs(export.as_bytes(), Some("json")), pairs);
        // Without a format it may doubt them, but never decodes them.
        let guessed = imported_pairs(export.as_bytes(), None);
        assert!(guessed.is_empty() || guessed == pairs);
    }
});
