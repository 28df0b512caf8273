//! Whatever a wrapper script holds, reading it ends, in bounded memory.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|script: &str| aspen::ctl::fuzz_wrapper(script));
