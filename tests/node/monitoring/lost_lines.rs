//! Log lines that are lost because the output is blocked are counted. The count is logged when the
//! output accepts lines again.

use std::net::SocketAddr;

use serde_json::json;

use common::client::{Client, until};
use common::fixture::scratch;
use common::node::{get, node_on};

/// How many lines the metrics say were lost.
fn lost(address: SocketAddr) -> u64 {
    let metrics = get(address, "/metrics").body;
    let mut lines = metrics.lines();
    let lost = lines.find_map(|line| line.strip_prefix("aspen_logging_lost_lines_total "));
    lost.unwrap().parse().unwrap()
}

#[test(slow)]
fn lost_lines_are_counted_and_reported_when_the_log_is_read_again() {
    // At trace level, openraft logs many lines for each write.
    const CHATTY: &str = "info,openraft=trace";
    const REASON: &str = " log lines were lost because standard error did not accept them in time; \
                          it accepts lines again";
    let dir = scratch();
    let mut node = node_on(&dir)
        .env("RUST_LOG", CHATTY)
        .with_unread_stderr()
        .start();
    let address = node.ready();
    let (mut client, body) = (Client::new(address), json!({ "value": "v" }));
    let write = || {
        for _ in 0..100 {
            client.request("PUT", "/api/kv/key", Some(&body)).unwrap();
        }
        get(address, "/livez")
    };
    until(write, |_| lost(address) > 0);
    node.read_stderr();
    let reported_count = |status: &serde_json::Value| {
        let events = status["events"].as_array().unwrap().iter();
        let messages = events.filter_map(|event| event["message"].as_str());
        let mut counts = messages.filter_map(|message| message.strip_suffix(REASON));
        counts.next().map(str::to_owned)
    };
    let status = until(
        || get(address, "/status"),
        |response| reported_count(&response.json()).is_some(),
    );
    let count = reported_count(&status.json()).unwrap();
    assert_eq!(count, lost(address).to_string());
    let log = node.stop().with(0).log;
    assert!(log.contains(&format!("{count}{REASON}")));
}
