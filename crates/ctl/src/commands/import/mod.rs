//! `aspenctl import`: sets the keys of a file, in memory that does not grow with the file.
//!
//! - `backup`: verifies a backup, and reads its pairs.
//! - `rows`: finds the rows in JSON of any layout.
//! - `survey`: judges what the rows hold, before any is written.
//! - `decode`: turns a row into a key and a value.
//! - `writer`: sorts the pairs, and sends them in batches.
//! - `missing`: writes a batch without overwriting a key.
//!
//! A row that cannot be written, or whose key would lose its lease, is named and skipped, and the import
//! fails after it has written the others. What is no row at all ends the import, after the rows before it.

mod backup;
mod decode;
mod field;
mod missing;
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

use self::backup::ImportedBackup;
use self::decode::{Decoded, RowDecoder};
use self::rows::{ImportFormat, RowsError};
use self::survey::RowSurvey;
use self::writer::Tally;
use super::verify_backup;
use crate::connection::client::Client;
use crate::error::CtlError;
use crate::files::compressed;
use crate::files::spool::{self, InputStream};
use crate::{output, progress};
use aspen_base::fs::durable;
use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;
use aspen_base::protocol::api::requests::Pair;
use aspen_migration::rows::kind::FileKind;
use aspen_migration::sqlite::pair_spool::PairSpool;

/// A pipe with less than this needs no temporary file.
const BUFFER_BYTES: usize = 1 << 20;

/// A file, after the part of it that was read already.
type ImportInput = io::Chain<Cursor<Vec<u8>>, io::Take<File>>;

/// Options of `aspenctl import`.
#[derive(Args, Debug)]
pub(crate) struct ImportOptions {
    /// The file, or a directory for the newest backup in it; - is standard input
    #[arg(value_parser = visible_path())]
    pub(crate) file: PathBuf,
    /// Import only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Never overwrite a key, not even one that is written during the import
    #[arg(long)]
    missing_only: bool,
    /// The format of a JSON file [default: detected from the fields of its rows]
    #[arg(long, ignore_case = true)]
    format: Option<ImportFormat>,
    /// No effect: TTLs are always kept
    #[arg(long = "keep-ttl")]
    _keep_ttl: bool,
}

/// Returns false, which means exit code 1, if the file has no key with the prefix.
#[allow(clippy::disallowed_methods)] // the file may be a pipe, and is only read
pub(crate) fn import(
    client: &Client,
    options: &ImportOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let is_input = standard_stream::is_input(&options.file);
    let (file, name) = if is_input {
        let file = io::stdin().as_fd().try_clone_to_owned();
        (file.map(File::from), PathBuf::from("standard input"))
    } else {
        let path = verify_backup::newest_in(&options.file)?;
        (File::open(&path), path)
    };
    let failed = CtlError::file("read", &name);
    let file = file.map_err(failed)?;
    // Even an empty file is not imported into two clusters.
    client.responding()?;
    let mut start = Vec::new();
    (&file)
        .take(BUFFER_BYTES as u64)
        .read_to_end(&mut start)
        .map_err(failed)?;
    if let Some(what) = compressed::describe(&start) {
        return Err(CtlError::Data(format!("{} {what}", name.display())));
    }
    let tally = if let FileKind::Sqlite | FileKind::Redb = FileKind::of_start(&start) {
        if options.format.is_some() {
            let name = name.display();
            let reason = format!("{name} is a backup, and --format is for JSON; leave it out");
            return Err(CtlError::Usage(reason));
        }
        let verify = |path: &Path| ImportedBackup::verify(path, &name, &options.prefix);
        let is_named = durable::follow(&name).is_ok_and(|it| durable::require_file(&it).is_ok());
        let backup = if is_named && !is_input {
            verify(&name)
        } else {
            // The copy stays readable through its open descriptors.
            InputStream::begun(start, file, &name).as_file(&spool::temporary_place(), verify)
        }?;
        backup.require_no_restore(client)?;
        import_backup(client, options, &backup)?
    } else {
        import_json(client, options, start, file, &name)?
    };
    report(&tally, options, &name, json)
}

fn import_backup(
    client: &Client,
    options: &ImportOptions,
    backup: &ImportedBackup,
) -> Result<Tally, CtlError> {
    let mut skipped = 0;
    let ((), tally) = writer::write(client, backup.has_ttl(), options.missing_only, |add| {
        backup.read(&mut |decoded| pair_or_report(decoded, &mut skipped).map_or(Ok(()), &mut *add))
    })?;
    if tally.expiring > 0 {
        output::stderr_line(&format!(
            "aspenctl: {} will expire after the TTL in the backup, counted from now; until then, a \
             lock among them is held",
            output::keys(tally.expiring)
        ));
    }
    Ok(Tally { skipped, ..tally })
}

/// `start` was read from `file` already.
fn import_json(
    client: &Client,
    options: &ImportOptions,
    start: Vec<u8>,
    file: File,
    name: &Path,
) -> Result<Tally, CtlError> {
    let length = file
        .metadata()
        .ok()
        .filter(|it| it.is_file())
        .map(|it| it.len());
    let (input, survey) = surveyed(start, file, name)?;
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
    // Of several rows with one key the last wins. If it may not overwrite the first, it must be known
    // before that one is written.
    let dir = spool::temporary_dir();
    let spool_failed = CtlError::file("keep the keys in a temporary file in", &dir);
    let last_rows = options.missing_only.then(|| PairSpool::new(&dir));
    let last_rows = last_rows.transpose().map_err(spool_failed)?;
    let mut skipped = 0;
    let bar = progress::bytes(length);
    let (read, tally) = writer::write(client, survey.has_ttl, options.missing_only, |add| {
        let mut take = |decoded| {
            let pair = match decoded {
                Decoded::Pair(pair) => Some(pair),
                other => bar.suspend(|| pair_or_report(other, &mut skipped)),
            };
            match (pair, &last_rows) {
                (None, _) => Ok(()),
                (Some(pair), None) => add(pair),
                (Some(Pair { key, value, ttl }), Some(rows)) => {
                    rows.set(&key, &value, ttl).map_err(spool_failed)
                }
            }
        };
        let input = bar.wrap_read(input);
        let read = read(input, verdict.format, &options.prefix, &mut take);
        if let Err(RowsError::Taking(error)) = read {
            return Err(error);
        }
        if let Some(rows) = last_rows {
            rows.for_each(spool_failed, |pair| {
                add(Pair {
                    key: pair.key.into(),
                    value: pair.value.into(),
                    ttl: pair.ttl,
                })
            })?;
        }
        Ok(read)
    })?;
    bar.finish_and_clear();
    // In other files than exports, such as those of DNS records, that field may not be about the key.
    if tally.expiring > 0 {
        output::stderr_line(&format!(
            "aspenctl: {} will expire after the seconds in the field \"ttl\", counted from now",
            output::keys(tally.expiring)
        ));
    }
    let imported = tally.imported;
    match read {
        Err(RowsError::Taking(error)) => Err(error),
        Err(RowsError::Io(error)) => Err(CtlError::Import {
            imported,
            source: Box::new(CtlError::file("read", name)(error)),
        }),
        Err(RowsError::Invalid(place, reason)) => Err(CtlError::Data(format!(
            "{place} of {} {reason}; the {imported} keys before it are imported",
            name.display()
        ))),
        Ok(()) => Ok(Tally { skipped, ..tally }),
    }
}

/// Prints anything but a pair, and counts it if a row is `skipped`.
fn pair_or_report(decoded: Decoded, skipped: &mut usize) -> Option<Pair> {
    *skipped += usize::from(matches!(decoded, Decoded::Skipped(_)));
    match decoded {
        Decoded::Pair(pair) => return Some(pair),
        Decoded::Note(text) | Decoded::Skipped(text) => {
            output::stderr_line(&format!("aspenctl: {text}"));
        }
    }
    None
}

fn report(
    tally: &Tally,
    options: &ImportOptions,
    name: &Path,
    json: bool,
) -> Result<bool, CtlError> {
    let name = name.display();
    let prefix = &options.prefix;
    let mut text = format!("{} imported", output::keys(tally.imported));
    let mut object = json!({ "imported": tally.imported });
    if options.missing_only {
        text += &format!(", {} already present", tally.existing);
        object["existing"] = tally.existing.into();
    }
    if tally.skipped > 0 {
        return Err(CtlError::Data(format!(
            "skipped {} of the rows of {name}, for the reasons above; {text}",
            tally.skipped
        )));
    }
    if json {
        output::json(&object)?;
    } else {
        output::line(&text)?;
    }
    let is_found = prefix.is_empty() || tally.imported + tally.existing > 0;
    if !is_found {
        output::stderr_line(&format!(
            "aspenctl: no key in {name} begins with {prefix:?}"
        ));
    }
    Ok(is_found)
}

/// Reads all rows of `start` and then of `file`, and returns them ready to be read again. For that, the
/// rows of a pipe rest in a temporary file.
fn surveyed(
    start: Vec<u8>,
    mut file: File,
    name: &Path,
) -> Result<(ImportInput, RowSurvey), CtlError> {
    let failed = CtlError::file("read", name);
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
                        `etcdctl get \"\" --prefix -w json` and `consul kv export` write it, \
                        and backups";

/// Hands the rows of `input` whose keys have the `prefix` to `take`, in their order.
fn read(
    input: impl Read,
    format: ImportFormat,
    prefix: &str,
    take: &mut dyn FnMut(Decoded) -> Result<(), CtlError>,
) -> Result<(), RowsError> {
    let mut decoder = RowDecoder::new(format, prefix, take);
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
        let _ = read(file, verdict.format, "", &mut |decoded| {
            if let Decoded::Pair(pair) = decoded {
                pairs.push((pair.key, pair.value));
            }
            Ok(())
        });
    }
    pairs
}
