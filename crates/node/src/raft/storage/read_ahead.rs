//! Bounds the memory of committed entries that wait for the state machine.
//!
//! openraft reads up to 1,024 entries ahead, whatever their size, in addition to up to 1,024 that it is
//! applying. Behind a slow or locked state machine, large writes would take gigabytes. So the log gives
//! openraft a placeholder for a large write, and the state machine reads that write again when its turn
//! comes. Placeholders only pass through `entries_stream`, which openraft calls for no other purpose than
//! to apply entries.

use std::io;

use openraft::EntryPayload;

use super::read_entries::read_entries;
use crate::raft::types::{RaftEntry, to_log_id};
use crate::raft::watch::history::CHANGE_OVERHEAD_BYTES;
use crate::store::disk_reserve::key_count;
use aspen_base::model::entry::Request;
use aspen_migration::raft_log::Log;

/// The largest write that waits in memory: 2,048 of them take 64 MiB.
const MAX_WAITING_BYTES: usize = 32 << 10;

/// Stands in for a large write. A real write that equals the placeholder is harmless: it is only read
/// twice.
const PLACEHOLDER: Request = Request::SetMulti { pairs: Vec::new() };

/// About how much memory a write takes. Small keys take much more than their own bytes.
pub(super) fn bytes_in_memory(request: &Request) -> usize {
    request.bytes() + CHANGE_OVERHEAD_BYTES * key_count(request)
}

/// The entry, with a placeholder if its write is large.
pub(super) fn without_large_write(mut entry: RaftEntry) -> RaftEntry {
    if let EntryPayload::Normal(request) = &mut entry.payload
        && bytes_in_memory(request) > MAX_WAITING_BYTES
    {
        *request = PLACEHOLDER;
    }
    entry
}

/// Replaces a placeholder with the real write from the log. A committed entry stays in the log until it is
/// applied, so the write is still there.
pub(super) async fn with_write(entry: RaftEntry, log: &Log) -> io::Result<RaftEntry> {
    if !matches!(&entry.payload, EntryPayload::Normal(request) if *request == PLACEHOLDER) {
        return Ok(entry);
    }
    let id = to_log_id(&entry.log_id);
    match read_entries(log, id.index..id.index + 1, u64::MAX)
        .await?
        .pop()
    {
        Some(whole) if whole.log_id == entry.log_id => Ok(whole),
        _ => Err(io::Error::other(format!(
            "the committed entry {id} is not in the Raft log"
        ))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::TryStreamExt as _;
    use openraft::RaftLogReader as _;

    use super::*;
    use crate::raft::storage::log_storage::LogStore;
    use crate::raft::types::to_entry;
    use aspen_base::model::entry::{Entry, Payload};
    use aspen_base::model::raft_metadata::LogId;

    #[tokio::test]
    async fn large_writes_wait_in_the_log_and_are_applied_whole() {
        let dir = tempfile::tempdir().unwrap();
        let log = Log::open(&dir.path().join("raft-log.redb"), None).unwrap();
        let mut store = LogStore::new(log.clone(), 1);
        let mut written = Vec::new();
        for (index, bytes) in (0..).zip([1, 1 << 20, 1 << 20, 1 << 20, 1]) {
            let entry = Entry {
                log_id: LogId::of(1, 1, index),
                payload: Payload::Normal(Request::Set {
                    key: index.to_string(),
                    value: "v".repeat(bytes),
                }),
            };
            store.begin(entry.clone()).await.unwrap();
            written.push(entry);
        }
        let waiting: Vec<_> = store
            .entries_stream(0..5)
            .await
            .try_collect()
            .await
            .unwrap();
        let mut applied = Vec::new();
        for entry in waiting {
            let EntryPayload::Normal(request) = &entry.payload else {
                panic!("{entry} is no write");
            };
            assert!(bytes_in_memory(request) <= MAX_WAITING_BYTES);
            applied.push(to_entry(with_write(entry, &log).await.unwrap()));
        }
        assert!(applied == written);
    }
}
