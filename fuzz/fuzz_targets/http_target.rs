//! Whatever a path or a query holds, it is refused or becomes a key or a page.
#![no_main]

use aspen::internal::{http, input};
use libfuzzer_sys::fuzz_target;

mod seeds;

const TARGETS: [&str; 5] = [
    "config/gr%C3%BCn%2Fblue",
    "prefix=config/&after=config/a+b&limit=10",
    "consistency=stale&max_lag=5",
    "consistency=linearizable",
    "verbose=true",
];

fuzz_target!(init: seeds::write(TARGETS), |text: &str| {
    let _ = input::key(&format!("/api/kv/{text}"));
    let _ = (input::consistency(Some(text)), input::verbose(Some(text)));
    if let Ok((range, _)) = input::range(Some(text)) {
        assert!((1..=http::MAX_PAGE).contains(&range.limit));
    }
});
