//! Commands that each node carries out on its own files. They go to one endpoint after another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use clap::Args;
use indicatif::{HumanBytes, ProgressBar};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::connection::client::{Client, HttpRequest};
use crate::connection::discover_members::{MemberReports, status_of};
use crate::error::CtlError;
use crate::{output, progress};
use aspen_base::os::threads;
use aspen_base::protocol::api::corruption::Scrubbed;
use aspen_base::protocol::api::responses::{Compacted, Status};

/// How often a node is asked how far its compaction or its scrub is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Posts to `target` on every endpoint, and prints the fields of the responses.
pub(crate) fn run(client: &Client, target: &str, json: bool) -> Result<bool, CtlError> {
    on_every_endpoint(client.responding()?, json, |endpoint| {
        let done: BTreeMap<String, Value> =
            client.request_with_long_timeout(endpoint, HttpRequest::post(target, None))?;
        if !json {
            output::line(&format!("{:<24}{endpoint}", "node"))?;
            for (name, value) in done.iter().filter(|(_, value)| !value.is_null()) {
                output::line(&format!("{:<24}{value}", name.replace('_', " ")))?;
            }
        }
        Ok(done)
    })
}

/// Compacts the state machine of every endpoint, and names the members that this leaves out.
pub(crate) fn compact(client: &Client, json: bool) -> Result<bool, CtlError> {
    let (mut members, mut asked) = (BTreeSet::new(), BTreeSet::new());
    on_every_endpoint(client.responding()?, json, |endpoint| {
        let status = status_of(client, endpoint)?;
        members.extend(status.members.iter().map(|member| member.id));
        asked.insert(status.node_id);
        let done = compact_with_progress(client, endpoint)?;
        let (before, after) = (done.database_bytes_before, done.database_bytes_after);
        let result = if done.compacted {
            format!("from {} to {}", HumanBytes(before), HumanBytes(after))
        } else {
            "nothing to compact: its state machine is in memory".to_owned()
        };
        if !json {
            output::line(&format!("node {}: {result}", status.node_id))?;
        }
        Ok(done)
    })?;
    let left = Vec::from_iter(&members - &asked);
    if !json && !left.is_empty() {
        let left = output::nodes(&left);
        output::line(&format!(
            "Each member is compacted on its own machine. The other members are: {left}"
        ))?;
    }
    Ok(true)
}

fn compact_with_progress(client: &Client, endpoint: &str) -> Result<Compacted, CtlError> {
    let show = |bar: &ProgressBar, Status { storage, .. }| {
        let unused = storage.reclaimable_bytes.unwrap_or(0);
        bar.set_length(storage.database_bytes.saturating_sub(unused));
        bar.set_position(bar.position().max(storage.compaction_bytes.unwrap_or(0)));
    };
    post_with_progress(
        client,
        endpoint,
        "/admin/compact",
        &progress::bytes(None),
        show,
    )
}

/// Options of `aspenctl scrub`.
#[derive(Args, Debug)]
pub(crate) struct ScrubOptions {
    /// Accept the node's rows as correct, even if a value is wrong; all members then take them. Use it
    /// only if no member has an undamaged copy
    #[arg(long)]
    accept: bool,
    /// Check all members of the cluster, one after another
    #[arg(long, conflicts_with = "accept")]
    all: bool,
}

/// Scrubs every endpoint, and names the members that this leaves out. Fails if one is corrupt.
pub(crate) fn scrub(client: &Client, options: &ScrubOptions, json: bool) -> Result<bool, CtlError> {
    let accept = options.accept;
    if accept && client.endpoints().len() > 1 {
        let reason =
            "--accept is for one node, whose rows the others then take; name it with --endpoint";
        return Err(CtlError::Usage(reason.to_owned()));
    }
    let endpoints = if options.all {
        (MemberReports::of(client)?.all_members(client)?, Vec::new())
    } else {
        client.responding()?
    };
    let target = if accept {
        "/admin/scrub?accept"
    } else {
        "/admin/scrub"
    };
    let mut corrupt = Vec::new();
    let mut members = BTreeSet::new();
    let mut asked = BTreeSet::new();
    on_every_endpoint(endpoints, json, |endpoint| {
        let status = status_of(client, endpoint)?;
        let id = status.node_id;
        members.extend(status.members.iter().map(|member| member.id));
        asked.insert(id);
        let bar = progress::percent().with_message(format!("node {id}"));
        let show = |bar: &ProgressBar, status: Status| {
            let percent = status.integrity.scrub_percent.map_or(0, u64::from);
            bar.set_position(bar.position().max(percent));
        };
        let done: Scrubbed = post_with_progress(client, endpoint, target, &bar, show)?;
        corrupt.extend(done.damage.as_ref().map(|_| id));
        let result = match &done.damage {
            Some(cause) => format!("corrupt: {cause}"),
            None if accept => format!("{} accepted", output::keys(done.keys)),
            None => format!(
                "{} checked in {} ms, no corruption",
                output::keys(done.keys),
                done.milliseconds
            ),
        };
        if !json {
            output::line(&format!("node {id}: {result}"))?;
        }
        Ok(done)
    })?;
    let left = Vec::from_iter(&members - &asked);
    if !json && !accept && !left.is_empty() {
        let left = output::nodes(&left);
        output::line(&format!(
            "Not checked: {left}. Use --all to check every member."
        ))?;
    }
    if !json && accept && corrupt.is_empty() {
        output::line("Make a backup now: an earlier one no longer serves a repair.")?;
    }
    if corrupt.is_empty() {
        return Ok(true);
    }
    let reason = if accept {
        "only rows can be accepted, not corrupt pages. `aspenctl status` says what to do"
    } else {
        "check its disk. `aspenctl status` says what to do, unless it has repaired itself"
    };
    Err(CtlError::Data(format!(
        "corruption was found on {}; {reason}",
        output::nodes(&corrupt)
    )))
}

/// Posts to `target`, and has `show` put the node's status on `bar` until the response comes.
fn post_with_progress<T: DeserializeOwned>(
    client: &Client,
    endpoint: &str,
    target: &str,
    bar: &ProgressBar,
    show: impl Fn(&ProgressBar, Status) + Send,
) -> Result<T, CtlError> {
    let (running, ended) = channel::<()>();
    let done = std::thread::scope(|scope| {
        // Without this thread, the bar only stands still.
        let _ = threads::start_in(scope, "progress", move || {
            let waits = || ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout);
            while !bar.is_hidden() && waits() {
                if let Ok(status) =
                    client.request_with_short_timeout(endpoint, HttpRequest::get("/status"))
                {
                    show(bar, status);
                }
            }
        });
        let _running = running;
        client.request_with_long_timeout(endpoint, HttpRequest::post(target, None))
    });
    bar.finish_and_clear();
    done
}

/// Does `work` on each endpoint, and fails at the end unless it was done on all. With `json`,
/// prints the first result, and all of them under `nodes`.
pub(super) fn on_every_endpoint<T: Serialize>(
    (endpoints, mut failures): (Vec<String>, Vec<CtlError>),
    json: bool,
    mut work: impl FnMut(&str) -> Result<T, CtlError>,
) -> Result<bool, CtlError> {
    let mut nodes = Vec::new();
    for endpoint in endpoints {
        match work(&endpoint) {
            Ok(done) => nodes.push((endpoint, done)),
            Err(error) => failures.push(error),
        }
    }
    let Some((_, first)) = nodes.first() else {
        return Err(CtlError::most_informative(failures));
    };
    if !failures.is_empty() {
        let reason: Vec<_> = failures.iter().map(CtlError::node_message).collect();
        let (done, all, reason) = (nodes.len(), nodes.len() + reason.len(), reason.join("; "));
        return Err(CtlError::Partial {
            message: format!("done on {done} of {all} nodes only: {reason}"),
            exit: CtlError::most_informative(failures).exit(),
        });
    }
    if json {
        let mut report = json!(first);
        report["nodes"] = json!(BTreeMap::from_iter(nodes));
        output::json(&report)?;
    }
    Ok(true)
}
