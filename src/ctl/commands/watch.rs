//! `aspenctl watch`: follows changes by long polls, on whichever node answers.

use clap::Args;

use super::keys::{key_path, on_one_line};
use super::listing::Listing;
use crate::ctl::connection::client::{Client, HttpRequest, encoded};
use crate::ctl::error::CtlError;
use crate::ctl::output;
use crate::format::wire::api::answers::KeyValue;
use crate::format::wire::api::watch::{ChangedKey, Changes, PATH};

/// How long a poll waits: less than the silence after which the client asks another node.
pub(crate) const POLL_SECONDS: u64 = 1;

/// Options of `aspenctl watch`.
#[derive(Args, Debug)]
pub(crate) struct WatchOptions {
    /// The key prefix; omit it for all keys
    #[arg(default_value = "")]
    prefix: String,
    /// Watch exactly this key instead of a prefix
    #[arg(long, value_parser = crate::ctl::parse_key, conflicts_with = "prefix")]
    key: Option<String>,
    /// Begin with the changes after this index [default: now]
    #[arg(long, value_name = "INDEX")]
    after: Option<u64>,
    /// First print a put for each key that exists
    #[arg(long, conflicts_with = "after")]
    initial: bool,
}

/// A position among the changes of some keys.
pub(super) struct ChangeFeed<'a> {
    client: &'a Client,
    target: String,
    after: u64,
}

impl<'a> ChangeFeed<'a> {
    /// `filter` is `prefix` or `key`.
    pub(super) fn from_now(client: &'a Client, filter: &str, text: &str) -> Result<Self, CtlError> {
        let target = format!("{PATH}?{filter}={}", encoded(text));
        let now: Changes = match client.ask(HttpRequest::get(&format!("{target}&wait=0"))) {
            Err(CtlError::Refused {
                endpoint,
                status: 404,
                ..
            }) => {
                return Err(CtlError::Precondition(format!(
                    "{endpoint} cannot watch keys: that needs release 0.3.0 or later"
                )));
            }
            answered => answered?,
        };
        Ok(Self {
            client,
            target,
            after: now.index,
        })
    }

    /// The next changes; none if there was none for [`POLL_SECONDS`].
    pub(super) fn poll(&mut self) -> Result<Vec<ChangedKey>, CtlError> {
        let target = format!("{}&after={}&wait={POLL_SECONDS}", self.target, self.after);
        let Changes { index, changes } = self.client.ask_patiently(HttpRequest::get(&target))?;
        self.after = index;
        Ok(changes)
    }
}

/// The key as it is now, if it exists.
pub(super) fn current(client: &Client, key: &str) -> Result<Option<KeyValue<'static>>, CtlError> {
    match client.ask(HttpRequest::get(&key_path(key))) {
        Err(error) if error.has_code("key_not_found") => Ok(None),
        read => read.map(Some),
    }
}

pub(crate) fn watch(client: &Client, options: &WatchOptions, json: bool) -> Result<bool, CtlError> {
    let print = |change: ChangedKey| {
        let (index, key) = (change.index, on_one_line(&change.key));
        match &change.value {
            _ if json => output::json(&change),
            Some(value) => {
                output::raw_line(&format!("{index}\tput\t{key}\t{}", on_one_line(value)))
            }
            None => output::raw_line(&format!("{index}\tdelete\t{key}")),
        }?;
        output::require_reader()
    };
    let mut feed = match &options.key {
        Some(key) => ChangeFeed::from_now(client, "key", key)?,
        None => ChangeFeed::from_now(client, "prefix", &options.prefix)?,
    };
    feed.after = options.after.unwrap_or(feed.after);
    let print_pair = |pair: KeyValue<'_>| {
        let (key, value, index) = (pair.key.into(), Some(pair.value.into()), feed.after);
        print(ChangedKey { key, value, index })
    };
    match &options.key {
        _ if !options.initial => {}
        Some(key) => current(client, key)?.map_or(Ok(()), print_pair)?,
        None => Listing::new(client, &options.prefix, false)
            .pairs(|pairs| pairs.into_iter().try_for_each(print_pair))
            .map(drop)?,
    }
    while !output::is_closed() {
        feed.poll()?.into_iter().try_for_each(print)?;
    }
    Ok(true)
}
