//! Whatever a unit holds, each of its settings stays one setting when it is copied into another unit.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    // Few random names are those of a setting that is carried over.
    for start in ["", "[Service]\nBindPaths=", "[Service]\nIPAddressDeny="] {
        aspen::ctl::fuzz_unit_file(&format!("{start}{text}"));
    }
});
