//! Makes a state machine for the legacy release, in either backend, and reads it back.
//!
//! It holds only what a legacy node knows: the pairs, the last applied entry and the last
//! membership. A legacy node would not keep the rest up to date. After the next upgrade, an old ttl
//! would then remove a key that was written since.
//!
//! A snapshot in the source is never copied: it is older than the log that goes with the copy. On
//! SQLite, a legacy node makes an intact one at its first start. On redb, the copy gets
//! [a new one](crate::redb::build::legacy_snapshot).

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::datafile::reader::Source;
use crate::model::digest::Digester;
use crate::model::raft_metadata::{LAST_APPLIED, LAST_MEMBERSHIP};
use crate::redb::build::{legacy_snapshot, v2};
use crate::rows::control::CopyControl;
use crate::rows::expected::Expected;
use crate::rows::kind::FileKind;
use crate::rows::metadata::Metadata;
use crate::rows::read_error::SourceError;
use crate::rows::stream::{Feed, ReadSummary};
use crate::rows::write_error::TargetError;
use crate::sqlite::build::{self, Purpose, Unverified};

fn legacy_part(metadata: &Metadata) -> Metadata {
    let mut records = metadata.records.clone();
    records.retain(|name, _| [LAST_APPLIED, LAST_MEMBERSHIP].contains(&&**name));
    Metadata {
        records,
        ..Metadata::default()
    }
}

/// Makes the state machine in the empty `file`, which is at `path`. Returns the file if it is SQLite.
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

/// Compares all of the finished file with the legacy part of `source`. `sqlite` is the result of [`build`].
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

/// The length of a legacy snapshot of the verified `source`, or one byte more. Holds one pair at a time.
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
