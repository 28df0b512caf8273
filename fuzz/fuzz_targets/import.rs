//! Whatever a file holds, an import takes only pairs that a node accepts, and takes them again,
//! unchanged, from their export.
#![no_main]

use aspen::ctl::imported_pairs;
use libfuzzer_sys::fuzz_target;
use serde_json::json;

fuzz_target!(|file: &[u8]| {
    for format in [None, Some("json"), Some("etcd"), Some("consul")] {
        let (pairs, mut export) = (imported_pairs(file, format), String::new());
        for (key, value) in &pairs {
            aspen::format::limits::check_pair(key, value).expect("a node accepts it");
            export += &format!("{}\n", json!({ "key": key, "value": value }));
        }
        assert_eq!(imported_pairs(export.as_bytes(), Some("json")), pairs);
        // Without a format it may doubt them, but never decodes them.
        let guessed = imported_pairs(export.as_bytes(), None);
        assert!(guessed.is_empty() || guessed == pairs);
    }
});
