//! Corrupts the state machine of a stopped node, as a disk would.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::json;

use crate::client::{put, request_with_retry};

pub const KEY: &str = "balance";
pub const RIGHT: &str = "BALANCE-1000";
/// So many keys are there after [`fill`].
pub const KEYS: usize = 601;

/// Writes [`KEY`], and keys for many pages around it. A start reads the keys of the last batch, so none of
/// those shares a page with [`KEY`].
pub fn fill(address: SocketAddr) {
    for (prefix, numbers) in [("a", 0..KEYS / 2), ("z", 0..40), ("z", 40..KEYS / 2)] {
        let pair = |n| json!({"key": format!("{prefix}{n:03}"), "value": "v".repeat(100)});
        let body = json!({"set": Vec::from_iter(numbers.map(pair))});
        assert_eq!(
            request_with_retry(address, "POST", "/api/kv", Some(&body)).status,
            200
        );
        if prefix == "a" {
            put(address, KEY, RIGHT);
        }
    }
}

fn at_each_value(file: &Path, change: impl Fn(&mut [u8], usize)) {
    let mut bytes = std::fs::read(file).unwrap();
    let places = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(RIGHT.as_bytes()));
    let places: Vec<_> = places.collect();
    assert!(!places.is_empty(), "{file:?}");
    places.into_iter().for_each(|at| change(&mut bytes, at));
    std::fs::write(file, bytes).unwrap();
}

/// Makes the value `BALANCE-9000`.
pub fn flip_bit(file: &Path) {
    at_each_value(file, |bytes, at| bytes[at + 8] ^= 8);
}

/// Zeroes the page that holds the value.
pub fn zero_page(file: &Path) {
    at_each_value(file, |bytes, at| bytes[at / 4096 * 4096..][..4096].fill(0));
}

/// Checks that a scrub passes, and that the node has never reported corruption.
pub fn assert_no_alarm(address: SocketAddr) {
    let scrubbed = request_with_retry(address, "POST", "/admin/scrub", None);
    assert_eq!(scrubbed.status, 200, "{scrubbed:?}");
    let status = request_with_retry(address, "GET", "/status", None).json();
    assert_eq!(status["integrity"]["history"]["findings"], 0, "{status}");
}

/// Makes a backup that no repair finds. A single node may then purge the entries up to it.
pub fn back_up_elsewhere(address: SocketAddr) {
    let dir = crate::fixture::scratch();
    let backup = crate::ctl_at(address, &["backup", dir.to_str().unwrap()]);
    assert_eq!(backup.code, 0, "{backup:?}");
}
