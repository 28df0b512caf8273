//! Whatever a watch asks for and a change holds, the response is one event with the right data.
#![no_main]

use aspen::internal::raft::KeyChange;
use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};

mod seeds;

/// A query, a `Last-Event-ID`, and keys with a value and its padding.
type Input<'a> = (&'a str, &'a [u8], Vec<(String, Option<String>, bool)>);

/// An [`Input`] has its texts and flags in front, and the lengths of the texts at its end, backwards.
fn watches() -> impl Iterator<Item = Vec<u8>> {
    let watches = [
        ("prefix=config/&wait=5", "", false),
        ("key=color&after=3", "", true),
        ("prefix=", "6", false),
    ];
    watches.into_iter().map(|(query, id, is_long)| {
        let (key, value) = ("config/color", "grün\r\n\"blue\"");
        let mut input = format!("{query}{id}\x01{key}\x01{value}").into_bytes();
        input.extend([u8::from(is_long), 0]);
        input.extend([value, key, id, query].map(|it| u8::try_from(it.len()).expect("short")));
        input
    })
}

fuzz_target!(init: seeds::write(watches()), |input: Input<'_>| {
    let (query, last_event_id, changes) = input;
    let changes = changes
        .into_iter()
        .take(4)
        .map(|(key, value, is_long)| KeyChange {
            index: 7,
            key,
            // A long value is sent in pieces of 16 KiB.
            value: value.map(|it| "x".repeat(usize::from(is_long) * 16_380) + &it),
            ttl: None,
        });
    let changes = Vec::from_iter(changes);
    let event = aspen::internal::http::watch_event(query, last_event_id, &changes);
    let fields = event.strip_suffix("\n\n").expect("an empty line ends it");
    let mut lines = Vec::from_iter(fields.split(['\r', '\n']));
    let is_error = lines[0] == "event: error";
    lines.retain(|line| !["event: error", "event: progress"].contains(line));
    let data = lines[0].strip_prefix("data: ").expect("data comes first");
    let data: Value = serde_json::from_str(data).expect("one line of JSON");
    if is_error {
        assert!(lines.len() == 1 && data["error"]["code"].is_string());
    } else {
        let sent = changes
            .iter()
            .map(|it| json!({ "key": it.key, "value": it.value, "index": 7 }));
        assert_eq!(data["changes"], Value::from_iter(sent));
        assert_eq!(lines[1..], [format!("id: {}", data["index"])]);
    }
});
