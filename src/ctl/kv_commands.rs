//! Commands for keys and their values. `get` and `delete` return `false`, which means exit code 1,
//! if there is no such key.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, IsTerminal as _, Read, Write};
use std::path::Path;

use clap::Args;
use serde_json::json;

use super::client::{Client, HttpRequest, encoded};
use super::error::CtlError;
use super::{output, output_file, progress};
use crate::format::api::answers::{BatchDone, KeyValue, Page, Removed, Written};
use crate::format::api::requests::{self, Pair, Set};
use crate::format::limits;
use crate::telemetry;

/// The maximum number of keys in one request: the API's limit for a page of a list. The batches of
/// an import use it, too; the API's limit for a batch is a little higher.
const KEYS_PER_REQUEST: usize = 1000;
/// The maximum bytes of keys and values in one batch of an import: an eighth of the API's limit, so
/// that no other client waits long. A larger pair is sent in a batch of its own.
const BATCH_BYTES: usize = 1 << 20;

/// Options of `aspenctl list`.
#[derive(Args, Debug)]
pub(super) struct ListOptions {
    /// What the keys begin with
    #[arg(default_value = "")]
    prefix: String,
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with = "keys_only")]
    count: bool,
    /// Read from one node, without a majority; the data may be out of date
    #[arg(long)]
    stale: bool,
}

fn key_path(key: &str) -> String {
    format!("/api/kv/{}", encoded(key))
}

pub(super) fn get(client: &Client, key: &str, stale: bool, json: bool) -> Result<bool, CtlError> {
    let mut target = key_path(key);
    if stale {
        target += "?consistency=stale";
    }
    let pair: KeyValue<'_> = match client.ask(HttpRequest::get(&target)) {
        Err(error) if is_missing(&error) => return report_missing(key, json),
        answered => answered?,
    };
    match json {
        true => output::json(&pair)?,
        // A stored value must not control the terminal. A file or pipe gets it unchanged.
        false if io::stdout().is_terminal() => output::line(&pair.value)?,
        false => output::raw_line(&pair.value)?,
    }
    Ok(true)
}

fn is_missing(error: &CtlError) -> bool {
    matches!(error, CtlError::Refused { code, .. } if code == "key_not_found")
}

fn report_missing(key: &str, json: bool) -> Result<bool, CtlError> {
    if json {
        output::json(&json!({ "key": key, "value": null }))?;
    }
    output::stderr_line(&format!("aspenctl: there is no key {key:?}"));
    Ok(false)
}

pub(super) fn put(client: &Client, key: &str, value: &str, json: bool) -> Result<bool, CtlError> {
    let mut read = String::new();
    let value = match value {
        "-" => {
            let from_input = io::stdin().lock().read_to_string(&mut read);
            from_input.map_err(CtlError::file("read", Path::new("standard input")))?;
            &read
        }
        given => given,
    };
    let (value, expect) = (value.to_owned(), None);
    let body = json!(Set { value, expect });
    let written: Written = client.write(HttpRequest::post(&key_path(key), Some(&body)))?;
    match json {
        true => output::json(&json!(written))?,
        false => output::line(&format!("written at index {}", written.index))?,
    }
    Ok(true)
}

pub(super) fn delete(client: &Client, key: &str, json: bool) -> Result<bool, CtlError> {
    let request = HttpRequest {
        method: "DELETE",
        target: &key_path(key),
        body: None,
    };
    let removed: Removed = match client.write(request) {
        Err(error) if is_missing(&error) => return report_missing(key, json),
        answered => answered?,
    };
    match json {
        true => output::json(&json!(removed))?,
        false => output::line(&format!("deleted at index {}", removed.index))?,
    }
    Ok(true)
}

/// Calls `take` for every pair whose key begins with `prefix`, page by page. A `stale` read needs
/// only one node, not a majority. Returns the number of pairs.
fn for_each_pair(
    client: &Client,
    prefix: &str,
    stale: bool,
    mut take: impl FnMut(KeyValue<'_>) -> Result<(), CtlError>,
) -> Result<u64, CtlError> {
    let (mut after, mut count) = (None::<String>, 0);
    loop {
        let mut page = format!(
            "/api/kv?limit={KEYS_PER_REQUEST}&prefix={}",
            encoded(prefix)
        );
        if stale {
            page += "&consistency=stale";
        }
        if let Some(after) = &after {
            page += &format!("&after={}", encoded(after));
        }
        let page: Page<'_> = client.ask(HttpRequest::get(&page))?;
        for pair in page.pairs {
            count += 1;
            take(pair)?;
        }
        match page.next {
            Some(next) => after = Some(next.into_owned()),
            None => return Ok(count),
        }
    }
}

/// Escapes `text`, so that a line break in it cannot be mistaken for the end of a line of the list.
fn on_one_line(text: &str) -> String {
    telemetry::visible(&text.replace('\\', "\\\\"))
}

pub(super) fn list(client: &Client, options: &ListOptions, json: bool) -> Result<bool, CtlError> {
    let print = |pair: KeyValue<'_>| match (options.keys_only, json) {
        _ if options.count => Ok(()),
        (true, true) => output::json(&json!({ "key": pair.key })),
        (true, false) => output::raw_line(&on_one_line(&pair.key)),
        (false, true) => output::json(&pair),
        (false, false) => {
            let (key, value) = (on_one_line(&pair.key), on_one_line(&pair.value));
            output::raw_line(&format!("{key}\t{value}"))
        }
    };
    let count = for_each_pair(client, &options.prefix, options.stale, |pair| {
        print(pair)?;
        output::require_reader()
    })?;
    match (options.count, json) {
        (true, true) => output::json(&json!({ "count": count }))?,
        (true, false) => output::line(&count.to_string())?,
        (false, _) => {}
    }
    Ok(true)
}

/// Writes all pairs as JSON lines. A file appears whole or not at all.
pub(super) fn export(
    client: &Client,
    path: &Path,
    stale: bool,
    json: bool,
) -> Result<bool, CtlError> {
    let write = |out: &mut dyn Write, path: &Path| {
        let mut out = BufWriter::new(out);
        let failed = CtlError::file("write to", path);
        let bar = progress::keys();
        let count = for_each_pair(client, "", stale, |pair| {
            bar.inc(1);
            let line = serde_json::to_vec(&pair).map_err(io::Error::from);
            let written = line.and_then(|mut line| {
                line.push(b'\n');
                out.write_all(&line)
            });
            written.map_err(failed)
        })?;
        out.flush().map_err(failed)?;
        bar.finish_and_clear();
        Ok::<_, CtlError>(count)
    };
    let count = if path == Path::new("-") {
        write(&mut io::stdout().lock(), Path::new("standard output"))?
    } else {
        let file = output_file::create(path)?;
        output_file::complete(path, file, |file, temporary| write(file, temporary))?
    };
    // If the keys go to standard output, the summary goes to standard error.
    match json && path != Path::new("-") {
        true => output::json(&json!({ "exported": count }))?,
        false => output::stderr_line(&format!("{count} keys exported")),
    }
    Ok(true)
}

/// Sets every pair of a file of JSON lines, in batches. A batch that has to be sent again is not
/// applied again. A pair that breaks the limits for writes, as legacy data may, is reported and
/// skipped. The import then fails after it has written the other pairs.
#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
pub(super) fn import(client: &Client, path: &Path, json: bool) -> Result<bool, CtlError> {
    let (reader, length): (Box<dyn Read>, _) = match path == Path::new("-") {
        true => (Box::new(io::stdin()), None),
        false => {
            let file = File::open(path).map_err(CtlError::file("read", path))?;
            // A pipe has no length.
            let length = file.metadata().map_or(0, |metadata| metadata.len());
            (Box::new(file), (length > 0).then_some(length))
        }
    };
    // Even an empty file is not imported into two clusters.
    client.answering()?;
    let bar = progress::bytes(length);
    let reader = bar.wrap_read(reader);
    let (mut batch, mut imported, mut skipped) = (ImportBatch::default(), 0, 0_u64);
    let mut send = |batch: &mut ImportBatch| {
        let sent = batch.send(client);
        imported += sent.map_err(|error| CtlError::Import {
            imported,
            source: Box::new(error),
        })?;
        Ok::<_, CtlError>(imported)
    };
    for (number, line) in (1_u64..).zip(BufReader::new(reader).split(b'\n')) {
        let line = line.map_err(CtlError::file("read", path))?;
        if line.trim_ascii().is_empty() {
            continue;
        }
        let KeyValue { key, value } = match serde_json::from_slice(&line) {
            Ok(pair) => pair,
            Err(error) => {
                // The lines before this one are valid.
                let imported = send(&mut batch)?;
                return Err(CtlError::Data(format!(
                    "line {number} of {} is not {{\"key\":..,\"value\":..}}: {error}; the {imported} \
                     keys before it are imported",
                    path.display()
                )));
            }
        };
        if let Err(invalid) = limits::check_pair(&key, &value) {
            skipped += 1;
            let why = format!("aspenctl: line {number} cannot be imported: {invalid}");
            bar.suspend(|| output::stderr_line(&why));
            continue;
        }
        let (key, value) = (key.into_owned(), value.into_owned());
        let pair = Pair { key, value };
        if !batch.has_space_for(&pair) {
            send(&mut batch)?;
        }
        batch.add(pair);
    }
    let imported = send(&mut batch)?;
    bar.finish_and_clear();
    if skipped > 0 {
        return Err(CtlError::Data(format!(
            "{skipped} lines of {} are not imported, for the reasons above; the other {imported} keys are",
            path.display()
        )));
    }
    match json {
        true => output::json(&json!({ "imported": imported }))?,
        false => output::line(&format!("{imported} keys imported"))?,
    }
    Ok(true)
}

/// Pairs that are written in one request. The API refuses a key that occurs twice.
#[derive(Default)]
struct ImportBatch {
    pairs: std::collections::BTreeMap<String, String>,
    bytes: usize,
}

impl ImportBatch {
    fn has_space_for(&self, pair: &Pair) -> bool {
        let bytes = self.bytes + pair.key.len() + pair.value.len();
        self.pairs.is_empty()
            || (self.pairs.len() < KEYS_PER_REQUEST
                && bytes <= BATCH_BYTES
                && !self.pairs.contains_key(&pair.key))
    }

    fn add(&mut self, pair: Pair) {
        self.bytes += pair.key.len() + pair.value.len();
        self.pairs.insert(pair.key, pair.value);
    }

    /// Writes the pairs and empties the batch. Returns how many were written.
    fn send(&mut self, client: &Client) -> Result<usize, CtlError> {
        if self.pairs.is_empty() {
            return Ok(0);
        }
        let Self { pairs, .. } = std::mem::take(self);
        let pairs = pairs.into_iter();
        let body = json!(requests::Batch {
            set: pairs.map(|(key, value)| Pair { key, value }).collect(),
            delete: Vec::new(),
        });
        let done: BatchDone = client.write(HttpRequest::post("/api/kv", Some(&body)))?;
        Ok(done.set)
    }
}
