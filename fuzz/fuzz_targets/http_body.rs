//! Whatever a body holds, it is refused or becomes a write within the limits.
#![no_main]

use aspen::internal::model::Plain;
use aspen::internal::{input, model};
use libfuzzer_sys::fuzz_target;

mod seeds;

/// The bodies that the manual sends with curl, a batch, and two values of `Idempotency-Key`.
fn bodies() -> Vec<String> {
    let manual = seeds::texts("docs/develop", ".md").concat();
    let sent = manual.split("-d '").skip(1);
    let sent = sent.filter_map(|rest| rest.split('\'').next());
    let others = [
        r#"{"set":[{"key":"a","value":"1"},{"key":"b","value":"2","ttl":5}],"delete":["c"]}"#,
        r#"{"value":"new","expect":"old"}"#,
        r#""order \"7\"""#,
        "order-7",
    ];
    Vec::from_iter(sent.chain(others).map(str::to_owned))
}

fuzz_target!(init: seeds::write(bodies()), |bytes: &[u8]| {
    let fits = |key: &str, value: &str| {
        !key.is_empty()
            && key.len() <= model::MAX_KEY_BYTES
            && value.len() <= model::MAX_VALUE_BYTES
    };
    match input::set("k".to_owned(), bytes) {
        Ok(Plain::Set { key, value } | Plain::CompareAndSet { key, value, .. }) => {
            assert!(fits(&key, &value));
        }
        Ok(Plain::Transaction(it)) => {
            assert!(it.set.iter().all(|(key, value, _)| fits(key, value)));
        }
        Ok(other) => panic!("{other}"),
        Err(_) => {}
    }
    if let Ok(key) = input::idempotency_key(bytes) {
        assert!(!key.is_empty() && key.len() <= model::MAX_IDEMPOTENCY_KEY_BYTES);
    }
    match input::batch(bytes) {
        Ok(Plain::Batch { set, delete }) => {
            assert!(set.iter().all(|(key, value)| fits(key, value)));
            assert!(set.len() + delete.len() <= model::MAX_BATCH_KEYS);
        }
        Ok(Plain::Transaction(it)) => {
            assert!(it.set.iter().all(|(key, value, _)| fits(key, value)));
        }
        Ok(other) => panic!("{other}"),
        Err(_) => {}
    }
});
