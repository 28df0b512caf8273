//! Whatever is changed in the schema of a state machine in SQLite: it is refused, or means the same.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../tests/migration/corruption/schema_changes.rs"]
mod schema_changes;
mod seeds;

/// Each kind of change, at each of the first words of each table.
fn single_changes() -> impl Iterator<Item = [u8; 4]> {
    (0..=u8::MAX).map(|n| [n % 5, n % 17, n % 3, n])
}

fuzz_target!(init: seeds::write(single_changes()), |changes: &[u8]| {
    let _ = schema_changes::check(changes);
});
