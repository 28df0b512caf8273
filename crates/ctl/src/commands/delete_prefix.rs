//! `aspenctl delete --prefix`: lists the keys, and deletes each page with a batch.

use std::io::{self, IsTerminal as _};

use indicatif::ProgressBar;
use serde_json::json;

use super::listing::Listing;
use super::pipeline;
use crate::connection::client::{Client, HttpRequest, encoded};
use crate::error::CtlError;
use crate::{output, progress};
use aspen_base::protocol::api::responses::BatchDone;
use aspen_base::telemetry::Chain;

/// Returns whether any key was deleted.
pub(super) fn run(client: &Client, prefix: &str, yes: bool, json: bool) -> Result<bool, CtlError> {
    let listing = Listing::new(client, prefix, false);
    // `--prefix "$APP/"` is `/` if the variable is not set, and all keys may begin with that.
    let is_suspect = !prefix.contains(char::is_alphanumeric);
    if !yes && (is_suspect || io::stdin().is_terminal()) {
        let count = listing.count()?;
        let question = format!(
            "This deletes {} with the prefix {prefix:?}.",
            output::keys(count)
        );
        if count > 0 && !output::ask_yes_or_no(&question)? {
            let reason =
                "nothing was deleted: the question was not answered with yes (--yes answers it)";
            return Err(CtlError::Transient(reason.to_owned()));
        }
    }
    let bar = progress::keys();
    let done = delete_all(client, &listing, prefix, &bar);
    let deleted = bar.position();
    bar.finish_and_clear();
    done.map_err(|error| CtlError::Partial {
        message: format!(
            "deleting stopped after {deleted} keys; {}: {}",
            error.retry_advice("command"),
            Chain(&error)
        ),
        exit: error.exit(),
    })?;
    match (json, deleted) {
        (true, _) => output::json(&json!({ "prefix": prefix, "deleted": deleted }))?,
        (false, 0) => output::stderr_line(&format!("aspenctl: no key begins with {prefix:?}")),
        (false, _) => output::line(&format!("{} deleted", output::keys(deleted)))?,
    }
    Ok(deleted > 0)
}

/// `bar` counts the deleted keys. No batch is in flight when this function returns.
fn delete_all(
    client: &Client,
    listing: &Listing<'_>,
    prefix: &str,
    bar: &ProgressBar,
) -> Result<(), CtlError> {
    let delete = &|target: &str, keys: &[String]| {
        let body = json!({ "delete": keys }).to_string();
        let done: BatchDone = client.write(HttpRequest::post(target, Some(&body)))?;
        bar.inc(done.deleted);
        Ok::<_, CtlError>(())
    };
    pipeline::run(|pipeline| {
        let mut is_first = true;
        listing.keys(|keys| {
            if keys.is_empty() {
                return Ok(());
            }
            // The node logs the prefix with the first batch, so even an interrupted command leaves its line.
            if std::mem::take(&mut is_first) {
                return delete(&format!("/api/kv?prefix={}", encoded(prefix)), &keys);
            }
            let bytes = keys.iter().map(String::len).sum();
            pipeline.start(bytes, move || delete("/api/kv", &keys))
        })
    })
}
