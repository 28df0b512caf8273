//! Whatever a cluster file holds, it is refused, or means the same after it is written again.
#![no_main]

use libfuzzer_sys::fuzz_target;

/// Valid files with a gap, which `$` marks.
const FRAMES: [&str; 5] = [
    "$",
    "secret = '0123456789abcdef0123456789abcdef'\n$\n[members]\n1 = { peer = 'a:7000' }",
    "secret = '0123456789abcdef0123456789abcdef$'\n[members]\n1 = { peer = 'a:7000' }",
    "secret = '0123456789abcdef0123456789abcdef'\n[members]\n1 = { peer = 'a:7000' }\n$",
    "secret = '0123456789abcdef0123456789abcdef'\n[members]\n1 = { peer = '$:7000' }",
];

fuzz_target!(|bytes: &[u8]| {
    for (before, after) in FRAMES.iter().filter_map(|frame| frame.split_once('$')) {
        aspen::ctl::fuzz_cluster_file(&[before.as_bytes(), bytes, after.as_bytes()].concat());
    }
});
