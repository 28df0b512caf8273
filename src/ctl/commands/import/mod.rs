//! `aspenctl import`: sets the keys of a file, in memory that does not grow with the file.
//!
//! - `rows`: finds the rows in JSON of any layout.
//! - `survey`: judges what the rows hold, before any is written.
//! - `decode`: turns a row into a key and a value.
//! - `writer`: sorts the pairs, and sends them in batches.
//!
//! A row that cannot be written, or whose key would lose its lease, is named and skipped, and the import
//! fails after it has written the others. What is no row at all ends the import, after the rows before it.

mod decode;
mod field;
mod rows;
mod survey;
#[cfg(test)]
mod tests;
mod writer;

use std::fs::File;
use std::io::{self, Cursor, Read, Seek as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use self::decode::{Decoded, RowDecoder};
use self::rows::{ImportFormat, RowsError};
use self::survey::RowSurvey;
use self::writer::SortingWriter;
use crate::ctl::connection::client::Client;
use crate::ctl::error::CtlError;
use crate::ctl::files::spool;
use crate::ctl::{output, progress};
use crate::input::path::visible_path;
use crate::input::standard_stream;

/// A pipe with less than this needs no temporary file.
const BUFFER_BYTES: usize = 1 << 20;

/// A file, after the part of it that was read already.
type ImportInput = io::Chain<Cursor<Vec<u8>>, io::Take<File>>;

/// Options of `aspenctl import`.
#[derive(Args, Debug)]
pub(crate) struct ImportOptions {
    /// The file; - is standard input
    #[arg(value_parser = visible_path())]
    pub(crate) file: PathBuf,
    /// The format of the file [default: detected from the fields of its rows]
    #[arg(long, ignore_case = true)]
    format: Option<ImportFormat>,
    /// No effect: TTLs are always kept
    #[arg(long = "keep-ttl")]
    _keep_ttl: bool,
}

#[allow(clippy::disallowed_methods)] // the file may be a pipe, and is only read
pub(crate) fn import(
    client: &Client,
    options: &ImportOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let path = options.file.as_path();
    let (file, name) = if standard_stream::is_input(path) {
        (
            io::stdin().as_fd().try_clone_to_owned().map(File::from),
            Path::new("standard input"),
        )
    } else {
        (File::open(path), path)
    };
    let file = file.map_err(CtlError::file("read", name))?;
    let length = file
        .metadata()
        .ok()
        .filter(|it| it.is_file())
        .map(|it| it.len());
    // Even an empty file is not imported into two clusters.
    client.responding()?;
    let (input, survey) = surveyed(file, name)?;
    let refusal = |reason: &str| {
        CtlError::Data(format!(
            "nothing is imported, because {} {reason}",
            name.display()
        ))
    };
    match length {
        _ if !survey.is_blank => {}
        // The export of no keys is such a file.
        Some(_) => output::stderr_line(&format!("aspenctl: warning: {} is empty", name.display())),
        None => return Err(refusal("is empty; has the command before the pipe failed?")),
    }
    let verdict = survey
        .verdict(options.format)
        .map_err(|reason| refusal(&reason))?;
    if let Some(note) = verdict.note {
        output::stderr_line(&format!("aspenctl: {note}"));
    }
    let bar = progress::bytes(length);
    let mut writer = SortingWriter::new(client, survey.has_ttl);
    let mut skipped = 0_u64;
    let mut expiring = 0_u64;
    let read = read(bar.wrap_read(input), verdict.format, &mut |decoded| {
        let text = match decoded {
            Decoded::Pair(pair) => {
                expiring += u64::from(pair.ttl.is_some());
                return writer.add(pair);
            }
            Decoded::Note(text) => text,
            Decoded::Skipped(text) => {
                skipped += 1;
                text
            }
        };
        bar.suspend(|| output::stderr_line(&format!("aspenctl: {text}")));
        Ok(())
    });
    if let Err(RowsError::Taking(error)) = read {
        return Err(error);
    }
    let imported = writer.flush()?;
    bar.finish_and_clear();
    // In other files than exports, such as those of DNS records, that field may not be about the key.
    if expiring > 0 {
        output::stderr_line(&format!(
            "aspenctl: {} will expire after the seconds in the field \"ttl\", counted from now",
            output::keys(expiring)
        ));
    }
    let file = name.display();
    match read {
        Err(RowsError::Taking(error)) => Err(error),
        Err(RowsError::Io(error)) => Err(CtlError::Import {
            imported,
            source: Box::new(CtlError::file("read", name)(error)),
        }),
        Err(RowsError::Invalid(place, reason)) => Err(CtlError::Data(format!(
            "{place} of {file} {reason}; the {imported} keys before it are imported"
        ))),
        Ok(()) if skipped > 0 => Err(CtlError::Data(format!(
            "skipped {skipped} of the rows of {file}, for the reasons above; {} imported",
            output::keys(imported)
        ))),
        Ok(()) if json => output::json(&json!({ "imported": imported })).map(|()| true),
        Ok(()) => output::line(&format!("{} imported", output::keys(imported))).map(|()| true),
    }
}

/// Reads all rows of `file`, and returns it ready to be read again. For that, the rows of a pipe rest in
/// a temporary file.
fn surveyed(mut file: File, name: &Path) -> Result<(ImportInput, RowSurvey), CtlError> {
    let failed = CtlError::file("read", name);
    let mut start = Vec::new();
    (&file)
        .take(BUFFER_BYTES as u64)
        .read_to_end(&mut start)
        .map_err(failed)?;
    if start.len() < BUFFER_BYTES {
        // A terminal or a named pipe may give more after its end, which the survey has not seen.
        let found = survey(&start[..]);
        return Ok((Cursor::new(start).chain(file.take(0)), found));
    }
    if file.stream_position().is_err() {
        let mut spool = spool::create(&spool::temporary_place())?;
        let copy = spool.file.try_clone();
        let failed = CtlError::file("save the input as", &spool.path);
        io::copy(&mut file, &mut spool.file)
            .and_then(|_| spool.file.rewind())
            .map_err(failed)?;
        file = copy.map_err(failed)?;
    }
    let rest = file.stream_position().map_err(failed)?;
    let found = survey(start.chain(&file));
    file.seek(io::SeekFrom::Start(rest)).map_err(failed)?;
    Ok((Cursor::new(start).chain(file.take(u64::MAX)), found))
}

/// Of the rows up to the first fault. The import meets that fault again, and reports it.
fn survey(input: impl Read) -> RowSurvey {
    let mut survey = RowSurvey::default();
    let read = rows::read(input, &mut |row| {
        survey.add(&row);
        Ok(())
    });
    survey.is_blank = read.is_ok_and(|file| !file.has_json);
    survey
}

/// Added to the error about a file that has no valid row.
const ACCEPTED: &str = "import reads uncompressed JSON in UTF-8, as `aspenctl export`, \
                        `etcdctl get \"\" --prefix -w json` and `consul kv export` write it";

/// Hands the rows of `input` to `take`, in their order.
fn read(
    input: impl Read,
    format: Option<ImportFormat>,
    take: &mut dyn FnMut(Decoded) -> Result<(), CtlError>,
) -> Result<(), RowsError> {
    let mut decoder = RowDecoder::new(format, take);
    let mut has_rows = false;
    let read = rows::read(input, &mut |row| {
        has_rows = true;
        decoder.add(row)
    });
    match read {
        Err(error @ RowsError::Taking(_)) => Err(error),
        Err(RowsError::Invalid(place, reason)) if !has_rows => {
            Err(RowsError::Invalid(place, format!("{reason}; {ACCEPTED}")))
        }
        read => {
            let is_partial = read.as_ref().is_ok_and(|file| file.is_partial);
            decoder.finish(is_partial).map_err(RowsError::Taking)?;
            read.map(drop)
        }
    }
}

/// The pairs that an import of `file` would write, with this value of `--format`.
#[cfg(feature = "fuzzing")]
pub fn imported_pairs(file: &[u8], format: Option<&str>) -> Vec<(String, String)> {
    let given = format.and_then(|name| clap::ValueEnum::from_str(name, false).ok());
    let mut pairs = Vec::new();
    if let Ok(verdict) = survey(file).verdict(given) {
        let _ = read(file, verdict.format, &mut |decoded| {
            if let Decoded::Pair(pair) = decoded {
                pairs.push((pair.key, pair.value));
            }
            Ok(())
        });
    }
    pairs
}
