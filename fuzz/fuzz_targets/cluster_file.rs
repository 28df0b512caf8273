//! Whatever a cluster file holds, it is refused, or means the same after it is written again.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod seeds;

/// Valid files with a gap, which `$` marks.
const FRAMES: [&str; 5] = [
    "$",
    "secret = '0123456789abcdef0123456789abcdef'\n$\n[members]\n1 = { peer = 'a:7000' }",
    "secret = '0123456789abcdef0123456789abcdef$'\n[members]\n1 = { peer = 'a:7000' }",
    "secret = '0123456789abcdef0123456789abcdef'\n[members]\n1 = { peer = 'a:7000' }\n$",
    "secret = '0123456789abcdef0123456789abcdef'\n[members]\n1 = { peer = '$:7000' }",
];

/// A file that `aspenctl` wrote, and its lines, which fit into the gaps.
fn recorded() -> Vec<String> {
    let file = seeds::unpacked(seeds::MACHINE, "aspen-node.cluster.toml");
    let file = String::from_utf8(file).expect("text");
    let settings = file.lines().filter(|line| line.contains(" = "));
    Vec::from_iter(settings.chain([file.as_str()]).map(str::to_owned))
}

fuzz_target!(init: seeds::write(recorded()), |bytes: &[u8]| {
    for (before, after) in FRAMES.iter().filter_map(|frame| frame.split_once('$')) {
        aspen::internal::ctl::fuzz_cluster_file(&[before.as_bytes(), bytes, after.as_bytes()].concat());
    }
});
