//! Whatever a record holds, it is refused or is exactly what is written for it.
#![no_main]

use aspen::format::entry::{Entry, Vote};
use aspen::format::idempotency::IdempotencyRecord;
use aspen::format::raft_metadata;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(entry) = Entry::decode(bytes) {
        let again = Entry::decode(&entry.encode().expect("encodes"));
        assert_eq!(again.expect("decodes"), entry);
    }
    if let Ok(remembered) = IdempotencyRecord::decode(bytes) {
        assert_eq!(remembered.encode().expect("encodes"), bytes);
        // However corrupt, its numbers do not end the node.
        let next = IdempotencyRecord::after(Some(&remembered), "key", 0, remembered.result.clone());
        let _ = next.evicts(&remembered);
    }
    if let Ok(vote) = Vote::decode(bytes) {
        assert_eq!(vote.encode().expect("encodes"), bytes);
    }
    if let Ok(id) = raft_metadata::last_applied(bytes) {
        assert_eq!(
            raft_metadata::encode_last_applied(id).expect("encodes"),
            bytes
        );
    }
    if let Ok(membership) = raft_metadata::membership(bytes) {
        let again = raft_metadata::encode_membership(&membership).expect("encodes");
        assert_eq!(
            raft_metadata::membership(&again).expect("decodes"),
            membership
        );
    }
});
