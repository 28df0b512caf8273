//! Carries the files for the legacy release from one member to another, as a stream.
//!
//! The stream has the Raft log and then the state machine, each behind its length in 8 bytes.

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use super::{data, files};
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::via::RemoteMachines;
use crate::fs::durable;
use crate::fs::names::{self, DataDir};
use crate::statefile::reader::{FileRole, Source};

/// Writes the files to standard output, whether they are in place yet or not.
pub(in crate::ctl::machine) fn send(dir: &DataDir) -> Result<(), CtlError> {
    let mut out = io::stdout().lock();
    for name in [names::LEGACY_SQLITE_LOG, names::STATE_MACHINE_SQLITE] {
        let mut path = data::staging_dir(dir).path().join(name);
        if !durable::exists(&path) {
            path = dir.path().join(name);
        }
        let sent = durable::open(&path).and_then(|mut file| {
            out.write_all(&file.metadata()?.len().to_le_bytes())?;
            io::copy(&mut file, &mut out)?;
            out.flush()
        });
        sent.map_err(CtlError::file("send", &path))?;
    }
    Ok(())
}

/// Reads the files from standard input. The swap is due once both are there and verified.
pub(super) fn receive(dir: &DataDir) -> Result<(), CtlError> {
    let new = data::empty_staging_dir(dir)?;
    for (target, role) in [
        (new.legacy_sqlite_log(), FileRole::RaftLog),
        (new.sqlite(), FileRole::StateMachine),
    ] {
        let temporary = names::temporary(&target);
        receive_file(&temporary)?;
        Source::open(&temporary, Arc::default())?.check_integrity(role)?;
        files::rename(&temporary, &target)?;
    }
    Ok(())
}

fn receive_file(path: &Path) -> Result<(), CtlError> {
    let mut file = durable::create_new(path)?;
    let mut input = io::stdin().lock();
    let mut length = [0; 8];
    let received = input.read_exact(&mut length).and_then(|()| {
        let length = u64::from_le_bytes(length);
        if io::copy(&mut input.take(length), &mut file)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    });
    received.map_err(CtlError::file("receive", path))?;
    Ok(durable::fsync(&file, path)?)
}

/// Stops the `targets`, and gives them the files of `source`, or of the one that has applied most.
///
/// A member confirms a write only after it has applied it, and a clean stop makes that durable. So that
/// member has every confirmed write, and entries that it has not applied were never confirmed.
pub(super) fn share(
    machines: &RemoteMachines,
    source: Option<u64>,
    targets: &[u64],
) -> Result<(), CtlError> {
    let stopped = machines.run(targets, "rollback --stage stop")?;
    let source = match source {
        Some(source) => source,
        None => {
            if let Some((id, _)) = stopped
                .iter()
                .find(|(_, it)| it["result"]["is_closed"] != true)
            {
                return Err(CtlError::Data(format!(
                    "node {id} has not stopped cleanly, so confirmed writes may be only in its Raft log. \
                     Go forward with aspenctl upgrade --cluster first"
                )));
            }
            let best = stopped
                .iter()
                .max_by_key(|(_, it)| it["result"]["applied"].as_u64());
            let best = best.map_or(0, |(id, _)| *id);
            machines.run(&[best], "rollback --stage convert")?;
            best
        }
    };
    for target in targets.iter().filter(|id| **id != source) {
        machines.pipe(
            (source, "rollback --stage send"),
            (*target, "rollback --stage receive"),
        )?;
    }
    Ok(())
}
