//! Commands for keys and their values. They return `false`, which means exit code 1, if there is no
//! such key, or if it does not hold what was expected.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Read as _, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::ProgressBar;
use serde_json::json;

use super::delete_prefix;
use super::listing::{Fields, Listing};
use crate::connection::client::{Client, HttpRequest, key_path};
use crate::error::CtlError;
use crate::files::{output_file, spool};
use crate::{output, progress};
use aspen_base::input::path::visible_path;
use aspen_base::input::{quantity, standard_stream};
use aspen_base::model::limits::{self, MAX_VALUE_BYTES};
use aspen_base::protocol::api::corruption::CORRUPT;
use aspen_base::protocol::api::requests::{Batch, Expectation, Pair, Set};
use aspen_base::protocol::api::responses::{BatchDone, KeyValue, Removed, Written};
use aspen_base::telemetry;

/// The number of keys in one batch of an import. The API's limit is a little higher.
pub(super) const KEYS_PER_REQUEST: usize = 1000;

/// Options of `aspenctl get`.
#[derive(Args, Debug)]
pub(crate) struct GetOptions {
    /// The key
    #[arg(value_parser = crate::parse_key)]
    key: String,
    /// Read from one node, without a majority; the data may be out of date
    #[arg(long)]
    stale: bool,
    /// Print the exact value, without adding a newline
    #[arg(long)]
    raw: bool,
}

/// Options of `aspenctl put`.
#[derive(Args, Debug)]
pub(crate) struct PutOptions {
    /// The key
    #[arg(value_parser = crate::parse_key)]
    key: String,
    /// The value; - reads it from standard input
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Remove the key after so many seconds, unless it is written again
    #[arg(long, value_name = "SECONDS", value_parser = parse_ttl)]
    ttl: Option<u32>,
    /// Only if the key holds this value
    #[arg(long, value_name = "OLD", allow_hyphen_values = true)]
    expect: Option<String>,
    /// Only if the key holds exactly what this file holds; - is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "expect", value_parser = visible_path())]
    pub(crate) expect_file: Option<PathBuf>,
    /// Only if the key does not exist
    #[arg(long, conflicts_with_all = ["expect", "expect_file"])]
    expect_absent: bool,
}

pub(super) fn parse_ttl(text: &str) -> Result<u32, String> {
    limits::check_ttl(quantity::seconds(text)?).map_err(|invalid| invalid.to_string())
}

/// Options of `aspenctl delete`.
#[derive(Args, Debug)]
pub(crate) struct DeleteOptions {
    /// The key
    #[arg(value_parser = crate::parse_key, required_unless_present = "prefix")]
    key: Option<String>,
    /// Delete all keys with this prefix (`list PREFIX` shows them); asks first on a terminal, and always
    /// if the prefix has no letter or digit
    #[arg(long, conflicts_with = "key", value_parser = parse_prefix_to_delete)]
    prefix: Option<String>,
    /// Only if the key holds this value
    #[arg(
        long,
        value_name = "VALUE",
        conflicts_with = "prefix",
        allow_hyphen_values = true
    )]
    expect: Option<String>,
    /// Only if the key holds exactly what this file holds; - is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prefix", "expect"], value_parser = visible_path())]
    pub(crate) expect_file: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

fn parse_prefix_to_delete(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("an empty prefix would delete all keys; is a variable not set?"),
        prefix => Ok(prefix.to_owned()),
    }
}

/// Options of `aspenctl export`.
#[derive(Args, Debug)]
pub(crate) struct ExportOptions {
    /// The file to create; - is standard output
    #[arg(value_parser = visible_path())]
    pub(crate) file: PathBuf,
    /// Export only the keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Read from one node, without a majority; the data may be out of date
    #[arg(long)]
    stale: bool,
}

/// Options of `aspenctl list`.
#[derive(Args, Debug)]
pub(crate) struct ListOptions {
    /// The key prefix; omit it for all keys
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

pub(crate) fn get(client: &Client, options: &GetOptions, json: bool) -> Result<bool, CtlError> {
    if options.raw && json {
        let reason = "--raw prints the value alone; leave out --raw or --json";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    let key = &options.key;
    let mut target = key_path(key);
    if options.stale {
        target += "?consistency=stale";
    }
    let pair: KeyValue<'_> = match client.request(HttpRequest::get(&target)) {
        Err(error) if error.has_code("key_not_found") => return report_missing(key, json),
        answered => answered?,
    };
    if json {
        output::json(&pair)?;
    } else if io::stdout().is_terminal() {
        // A stored value must not control the terminal. A file or pipe gets it unchanged.
        output::line(&pair.value)?;
    } else if options.raw {
        output::raw(&pair.value);
    } else {
        output::raw_line(&pair.value)?;
    }
    output::require_reader()?;
    Ok(true)
}

fn report_conflict(
    client: &Client,
    key: &str,
    expected: Option<&str>,
    json: bool,
) -> Result<bool, CtlError> {
    if json {
        output::json(&json!({ "key": key, "conflict": true }))?;
    }
    output::stderr_line(&format!(
        "aspenctl: {key:?} does not hold what was expected; nothing was changed"
    ));
    if let Some(expected) = expected
        && differs_only_in_final_newlines(client, key, expected)
    {
        output::stderr_line(
            "aspenctl: the values differ only in the newlines at their end, which $(...) removes; \
             save the value with `aspenctl get --raw KEY >FILE`, and use --expect-file FILE",
        );
    }
    Ok(false)
}

/// Asks only the node that has just answered, because a hint is not worth a wait.
fn differs_only_in_final_newlines(client: &Client, key: &str, expected: &str) -> bool {
    let Some(endpoint) = client.by_preference().into_iter().next() else {
        return false;
    };
    let read = client.request_with_short_timeout(&endpoint, HttpRequest::get(&key_path(key)));
    let newlines = ['\r', '\n'];
    read.is_ok_and(|KeyValue { value, .. }| {
        value != expected && value.trim_end_matches(newlines) == expected.trim_end_matches(newlines)
    })
}

fn report_missing(key: &str, json: bool) -> Result<bool, CtlError> {
    if json {
        output::json(&json!({ "key": key, "value": null }))?;
    }
    output::stderr_line(&format!("aspenctl: there is no key {key:?}"));
    Ok(false)
}

pub(crate) fn put(client: &Client, options: &PutOptions, json: bool) -> Result<bool, CtlError> {
    let value = match options.value.as_str() {
        "-" => read_value(Path::new("-"))?,
        given => given.to_owned(),
    };
    let expected = expected_value(options.expect.as_deref(), options.expect_file.as_deref())?;
    let expect = Some(expected.clone()).filter(|old| old.is_some() || options.expect_absent);
    let (key, ttl) = (&options.key, options.ttl);
    let body = json!(Set {
        value,
        expect,
        absent: None,
        ttl
    })
    .to_string();
    let written: Written = match client.write(HttpRequest::post(&key_path(key), Some(&body))) {
        Err(error) if error.has_code("conflict") => {
            return report_conflict(client, key, expected.as_deref(), json);
        }
        answered => answered?,
    };
    if json {
        output::json(&json!(written))?
    } else {
        output::line(&format!("written at index {}", written.index))?
    }
    Ok(true)
}

fn expected_value(text: Option<&str>, file: Option<&Path>) -> Result<Option<String>, CtlError> {
    match file {
        Some(file) => read_value(file).map(Some),
        None => Ok(text.map(str::to_owned)),
    }
}

/// All of a file or of standard input, byte for byte.
#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
fn read_value(path: &Path) -> Result<String, CtlError> {
    let (mut bytes, limit) = (Vec::new(), MAX_VALUE_BYTES as u64 + 1);
    let (source, read) = if standard_stream::is_input(path) {
        let read = io::stdin().take(limit).read_to_end(&mut bytes);
        (Path::new("standard input"), read)
    } else {
        let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
        (path, read)
    };
    read.map_err(CtlError::file("read", source))?;
    let source = source.display();
    if bytes.len() > MAX_VALUE_BYTES {
        return Err(CtlError::Data(format!(
            "{source} is too long: a value has at most {MAX_VALUE_BYTES} bytes"
        )));
    }
    String::from_utf8(bytes).map_err(|error| {
        CtlError::Data(format!(
            "a value is text, and byte {} of {source} is not UTF-8; pass binary data through \
             base64, and UTF-16 or Windows-1252 through iconv",
            error.utf8_error().valid_up_to() + 1
        ))
    })
}

/// Sets and deletes keys, all or none. A batch that has to be sent again is not applied again.
pub(super) fn write_batch(
    client: &Client,
    set: Vec<Pair>,
    delete: Vec<String>,
) -> Result<BatchDone, CtlError> {
    let expect = Vec::new();
    let batch = Batch {
        set,
        delete,
        expect,
    };
    let body = serde_json::to_string(&batch).map_err(|error| CtlError::Data(error.to_string()))?;
    client.write(HttpRequest::post("/api/kv", Some(&body)))
}

/// Has the cluster reach the feature level of TTLs, or fails. A condition needs the same level, and
/// changes no key. `key` is any key that the token may write.
pub(super) fn require_ttls(client: &Client, key: &str) -> Result<(), CtlError> {
    let body = json!({ "expect": [{ "key": key, "absent": true }] }).to_string();
    match client.write::<BatchDone>(HttpRequest::post("/api/kv", Some(&body))) {
        Err(error) if !error.has_code("conflict") => Err(error),
        _ => Ok(()),
    }
}

/// Deletes a key if it holds `value`.
fn delete_if(client: &Client, key: &str, value: &str) -> Result<Removed, CtlError> {
    let (key, value) = (key.to_owned(), Some(value.to_owned()));
    let batch = Batch {
        set: Vec::new(),
        delete: vec![key.clone()],
        expect: vec![Expectation {
            key: key.clone(),
            value: Some(value),
            absent: None,
        }],
    };
    let BatchDone { index, .. } = client.write(HttpRequest::post(
        "/api/kv",
        Some(&json!(batch).to_string()),
    ))?;
    Ok(Removed {
        key,
        deleted: true,
        index,
    })
}

pub(crate) fn delete(
    client: &Client,
    options: &DeleteOptions,
    json: bool,
) -> Result<bool, CtlError> {
    if let Some(prefix) = &options.prefix {
        return delete_prefix::run(client, prefix, options.yes, json);
    }
    let key = options.key.as_deref().unwrap_or_default();
    let target = key_path(key);
    let request = HttpRequest::new("DELETE", &target, None);
    let expected = expected_value(options.expect.as_deref(), options.expect_file.as_deref())?;
    let removed = match &expected {
        Some(value) => delete_if(client, key, value),
        None => client.write(request),
    };
    let removed = match removed {
        Err(error) if error.has_code("conflict") => {
            return report_conflict(client, key, expected.as_deref(), json);
        }
        Err(error) if error.has_code("key_not_found") => return report_missing(key, json),
        answered => answered?,
    };
    if json {
        output::json(&json!(removed))?
    } else {
        output::line(&format!("deleted at index {}", removed.index))?
    }
    Ok(true)
}

/// Escapes `text`, so that a line break in it cannot be mistaken for the end of a line of the list.
pub(super) fn on_one_line(text: &str) -> String {
    telemetry::visible(&text.replace('\\', "\\\\"))
}

pub(crate) fn list(client: &Client, options: &ListOptions, json: bool) -> Result<bool, CtlError> {
    let listing = Listing::new(client, &options.prefix, options.stale);
    if options.count {
        let count = listing.count()?;
        if json {
            output::json(&json!({ "count": count }))?;
        } else {
            output::raw_line(&count.to_string())?;
        }
        return Ok(true);
    }
    let fields = if options.keys_only {
        Fields::Key
    } else if json {
        Fields::All
    } else {
        Fields::KeyAndValue
    };
    let dir = spool::temporary_dir();
    let bar = ProgressBar::hidden();
    let mut out = BufWriter::new(io::stdout().lock());
    listing.at_one_moment(fields, &dir, &bar, |pair| {
        let key = &pair.key;
        let written = match fields {
            Fields::Key if json => output::write_json(&mut out, &json!({ "key": key })),
            Fields::Key => writeln!(out, "{}", on_one_line(key)),
            Fields::KeyAndValue => {
                writeln!(out, "{}\t{}", on_one_line(key), on_one_line(&pair.value))
            }
            Fields::All => output::write_json(&mut out, &pair),
        };
        written.map_err(CtlError::Output)
    })?;
    out.flush().map_err(CtlError::Output)?;
    Ok(true)
}

/// Writes the pairs of one moment as JSON lines. A file appears whole or not at all.
pub(crate) fn export(
    client: &Client,
    options: &ExportOptions,
    json: bool,
) -> Result<bool, CtlError> {
    let (path, prefix) = (&options.file, options.prefix.as_deref().unwrap_or_default());
    let write = |out: &mut dyn Write, path: &Path, spool_dir: &Path| {
        let mut out = BufWriter::new(out);
        let mut count = 0_u64;
        let failed = CtlError::file("write to", path);
        let listing = Listing::new(client, prefix, options.stale);
        listing.at_one_moment(Fields::All, spool_dir, &progress::keys(), |pair| {
            count += 1;
            output::write_json(&mut out, &pair).map_err(failed)
        })?;
        out.flush().map_err(failed)?;
        Ok::<_, CtlError>(count)
    };
    let count = if standard_stream::is_output(path) {
        let name = Path::new("standard output");
        write(&mut io::stdout().lock(), name, &spool::temporary_dir())?
    } else {
        // The operator has chosen this disk for the keys.
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        let file = output_file::create(path)?;
        output_file::complete(path, file, |file, temporary| write(file, temporary, dir))?
    };
    if let Some(corruption) = known_corruption(client) {
        return Err(CtlError::Data(format!(
            "warning: {count} keys were exported, but some may be wrong or missing. On the node \
             that served them, {corruption}"
        )));
    }
    if json {
        output::json(&json!({ "exported": count }))?
    } else {
        output::stderr_line(&format!("{} exported", output::keys(count)))
    }
    Ok(true)
}

/// The corruption that the node which has answered last knows of. Without an intact member, it
/// serves wrong values as they are. This asks `/health`, because not every token may read `/status`.
fn known_corruption(client: &Client) -> Option<String> {
    let preferred = client.by_preference();
    let endpoint = preferred.first().or(client.endpoints().first())?;
    let response = client.send(endpoint, HttpRequest::get("/health")).ok()?;
    let body = response.into_body().read_to_vec().ok()?;
    let health: serde_json::Value = serde_json::from_slice(&body).ok()?;
    let check = &health["checks"]["data"];
    let problem = check["message"].as_str()?;
    // The previous release has only the words.
    (check["corrupt"] == true || problem.starts_with(CORRUPT)).then(|| problem.to_owned())
}
