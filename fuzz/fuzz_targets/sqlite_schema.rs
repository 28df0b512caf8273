//! Whatever is changed in the schema of a state machine in SQLite: it is refused, or means the same.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../tests/migration/corruption/schema_changes.rs"]
mod schema_changes;

fuzz_target!(|changes: &[u8]| {
    let _ = schema_changes::check(changes);
});
