//! Whatever a unit holds, each of its settings stays one setting when it is copied into another unit.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod seeds;

/// The packaged units, a legacy one, and a drop-in that an upgrade wrote.
fn units() -> Vec<Vec<u8>> {
    let dirs = ["systemd", "tests/fixtures/recorded/settings"];
    let units = dirs
        .into_iter()
        .flat_map(|dir| seeds::texts(dir, ".service"));
    let drop_in = seeds::unpacked(seeds::MACHINE, "10-aspenctl-upgrade.conf");
    Vec::from_iter(units.map(String::into_bytes).chain([drop_in]))
}

fuzz_target!(init: seeds::write(units()), |text: &str| {
    // Few random names are those of a setting that is carried over.
    for start in ["", "[Service]\nBindPaths=", "[Service]\nIPAddressDeny="] {
        aspen::internal::ctl::fuzz_unit_file(&format!("{start}{text}"));
    }
});
