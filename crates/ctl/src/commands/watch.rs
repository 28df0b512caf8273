//! `aspenctl watch`: prints the changes of keys.

use std::time::Duration;

use aspen_client::{Change, Event, Watch};
use clap::Args;

use super::keys::on_one_line;
use crate::connection::client::Client;
use crate::error::CtlError;
use crate::output;
use aspen_base::protocol::api::watch::ChangedKey;

pub(crate) use aspen_client::internal::POLL_SECONDS;

/// Options of `aspenctl watch`.
#[derive(Args, Debug)]
pub(crate) struct WatchOptions {
    /// The key prefix; omit it for all keys
    #[arg(default_value = "")]
    prefix: String,
    /// Watch exactly this key instead of a prefix
    #[arg(long, value_parser = crate::parse_key, conflicts_with = "prefix")]
    key: Option<String>,
    /// Begin with the changes after this index [default: now]
    #[arg(long, value_name = "INDEX")]
    after: Option<u64>,
    /// First print a put for each key that exists
    #[arg(long, conflicts_with = "after")]
    initial: bool,
}

pub(crate) fn watch(client: &Client, options: &WatchOptions, json: bool) -> Result<bool, CtlError> {
    let print = |index: u64, key: String, value: Option<String>| {
        let shown = on_one_line(&key);
        match &value {
            _ if json => output::json(&ChangedKey {
                key,
                value,
                ttl: None,
                index,
            }),
            Some(value) => {
                output::raw_line(&format!("{index}\tput\t{shown}\t{}", on_one_line(value)))
            }
            None => output::raw_line(&format!("{index}\tdelete\t{shown}")),
        }?;
        output::require_reader()
    };
    let client = client.library();
    let mut watch = begin(&client, options)?;
    match &options.key {
        _ if !options.initial => {}
        Some(key) => {
            if let Some(value) = client.get(key)? {
                print(watch.index(), key.clone(), Some(value))?;
            }
        }
        None => {
            for entry in client.list(&options.prefix) {
                let entry = entry?;
                print(watch.index(), entry.key, Some(entry.value))?;
            }
        }
    }
    while !output::is_closed() {
        if let Some(Event { index, changes, .. }) = watch.poll(Duration::from_secs(POLL_SECONDS))? {
            for Change { key, value, .. } in changes {
                print(index, key, value)?;
            }
        }
    }
    Ok(true)
}

fn begin(client: &aspen_client::Client, options: &WatchOptions) -> Result<Watch, CtlError> {
    let watch = match &options.key {
        Some(key) => client.watch_key(key),
        None => client.watch(&options.prefix),
    }?;
    let index = options.after.unwrap_or(watch.index());
    Ok(watch.after(index))
}
