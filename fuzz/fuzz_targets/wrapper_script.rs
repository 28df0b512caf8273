//! Whatever a wrapper script holds, reading it ends, in bounded memory.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod seeds;

/// What a wrapper usually has. Its paths are relative, so they name no file of this machine.
const WRAPPER: &str = r#"set -a; . ./env; set +a
cd "$(dirname "$0")" || exit
export ASPEN_STORAGE_BACKEND=redb DATA=${DATA:-${STATE:-'data'}}
if [ -n "$1" ]; then shift; fi # a comment
RUST_LOG=${LEVEL:-info} exec env nice ./aspen-node --data-dir "$DATA/node-$1" \
"#;

/// That wrapper, with each command line that a legacy node was started with.
fn scripts() -> Vec<String> {
    let lines = seeds::text("tests/fixtures/recorded/settings/command-lines.txt");
    Vec::from_iter(
        lines
            .lines()
            .map(|line| format!("{WRAPPER}{line} \"$@\" >log 2>&1\n")),
    )
}

fuzz_target!(init: seeds::write(scripts()), |script: &str| aspen::internal::ctl::fuzz_wrapper(script));
