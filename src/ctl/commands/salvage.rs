//! Exports what is readable of a damaged state machine, offline.

use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::verify_backup::{self, resolve_path};
use crate::config::visible_path;
use crate::ctl::error::CtlError;
use crate::ctl::files::output_file;
use crate::ctl::{output, progress};
use crate::format::checksum::RowSum;
use crate::format::wire::api::answers::KeyValue;
use crate::statefile::reader::StopScan;

/// Options of `aspenctl salvage`.
#[derive(Args, Debug)]
pub(crate) struct SalvageOptions {
    /// The state machine of a stopped node, or a backup
    #[arg(value_parser = visible_path())]
    source: PathBuf,
    /// The file to create; `aspenctl import` can read it
    #[arg(value_parser = visible_path())]
    file: PathBuf,
}

/// Returns false, which means exit code 1, if keys are lost or a saved row is wrong.
pub(crate) fn salvage(options: &SalvageOptions, json: bool) -> Result<bool, CtlError> {
    let source = verify_backup::open(&resolve_path(&options.source)?)?;
    let expiries = source.expiries().unwrap_or_else(|_| {
        output::stderr_line("aspenctl: the ttls cannot be read, so all keys are saved without one");
        Default::default()
    });
    let (path, bar) = (&options.file, progress::keys());
    let mut sum = RowSum::default();
    let lost = output_file::complete(path, output_file::create(path)?, |file, temporary| {
        let (mut out, mut written) = (BufWriter::new(file), Ok(()));
        let lost = source.salvage(&mut |key, value| {
            sum += RowSum::pair(key, value);
            let ttl = expiries.get(key).map(|(_, ttl)| *ttl);
            let (key, value) = (key.into(), value.into());
            let line = serde_json::to_writer(&mut out, &KeyValue { key, value, ttl });
            written = line
                .map_err(io::Error::from)
                .and_then(|()| out.write_all(b"\n"));
            bar.inc(1);
            StopScan::when(written.is_err())
        })?;
        let flushed = written.and_then(|()| out.flush());
        flushed.map_err(CtlError::file("write to", temporary))?;
        Ok(lost)
    })?;
    let saved = bar.position();
    bar.finish_and_clear();
    if json {
        output::json(&json!({ "exported": saved, "lost": lost }))?;
    } else {
        output::line(&format!("{saved} keys saved in {}", path.display()))?;
        lost.iter()
            .try_for_each(|keys| output::line(&format!("lost: {keys}")))?;
    }
    // With keys missing, the checksum says nothing about the others.
    let is_wrong = lost.is_empty() && source.require_checksum(sum).is_err();
    if is_wrong {
        output::stderr_line(
            "aspenctl: the rows do not match their checksum, so some of the saved data may be \
             wrong; compare it with a backup",
        );
    }
    Ok(lost.is_empty() && !is_wrong)
}
