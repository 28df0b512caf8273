//! Makes a state machine for the legacy release, in either backend, and reads it back.
//!
//! The copy holds only what a legacy node knows: the pairs, the last applied entry and the last
//! membership. A legacy node would not keep anything else up to date. For example, a TTL that was left
//! in the file would, after the next upgrade, remove a key that the legacy node has rewritten since.
//!
//! A snapshot in the source is never copied: it is older than the log that goes with the copy. On
//! SQLite, a legacy node makes a correct snapshot at its first start. On redb, the copy gets [a new
//! snapshot](crate::redb::build::legacy_snapshot).

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::datafile::reader::Source;
use crate::redb::build::{legacy_snapshot, v2};
use crate::rows::control::CopyControl;
use crate::rows::expected::Expected;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::stream::{Feed, ReadSummary};
use crate::rows::write_error::TargetError;
use crate::sqlite::build::{self, Purpose, Unverified};
use aspen_base::model::digest::Digester;
use aspen_base::model::raft_metadata::{LAST_APPLIED, LAST_MEMBERSHIP};

fn legacy_part(metadata: &Metadata) -> Metadata {
    let mut records = metadata.records.clone();
    records.retain(|name, _| [LAST_APPLIED, LAST_MEMBERSHIP].contains(&&**name));
    Metadata {
        records,
        ..Metadata::default()
    }
}

/// Builds the state machine in the empty `file`, which is at `path`. For SQLite, returns the unverified
/// copy, which [`verify`] needs; for redb, returns `None`.
pub(crate) fn build(
    kind: FileKind,
    path: &Path,
    file: &File,
    feed: Feed,
    metadata: &Metadata,
    stop: &Arc<AtomicBool>,
) -> Result<Option<Unverified>, TargetError> {
    let metadata = &legacy_part(metadata);
    match kind {
        FileKind::Sqlite => {
            let pairs = feed.pairs_only();
            build::build(path, Purpose::StateMachine, pairs, metadata, stop).map(Some)
        }
        _ => v2::build(path, file, feed, metadata, stop).map(|()| None),
    }
}

/// Compares the whole finished file with the part of `source` that a legacy node knows. `sqlite` is the
/// result of [`build()`].
pub(crate) fn verify(
    sqlite: Option<Unverified>,
    path: &Path,
    file: &File,
    source: Expected<'_>,
    control: &CopyControl<'_>,
) -> Result<(), TargetError> {
    let expected = Expected {
        read: &ReadSummary {
            idempotency_digest: Digester::default().finish(),
            sample: Vec::new(),
            ..*source.read
        },
        metadata: &legacy_part(source.metadata),
    };
    match sqlite {
        Some(copy) => copy.verify(expected, control),
        None => v2::verify(path, file, expected, control),
    }
}

/// The length that a legacy snapshot of the verified `source` would have, or one byte more. Scans the
/// source, with only one pair in memory at a time.
pub(crate) fn snapshot_length(source: &Source) -> Result<u64, SourceError> {
    let mut bytes = legacy_snapshot::Encoder::new(&source.metadata()?.records)
        .finish()
        .len() as u64;
    let mut pair = Vec::new();
    source.scan(&mut |key, value| {
        pair.clear();
        legacy_snapshot::push_pair(&mut pair, key, value);
        bytes += pair.len() as u64;
        Ok(())
    })?;
    Ok(bytes)
}
