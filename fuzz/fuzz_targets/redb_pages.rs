//! Whatever the pages of a redb file hold, with checksums that fit: the file is
//! migrated or refused, in the time that its length allows.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod sealed_file;
mod seeds;

/// A migration is slow, and all seeds would leave no time to fuzz.
fn some_changed_fields() -> impl Iterator<Item = Vec<u8>> {
    let all = sealed_file::changed_fields().into_iter().enumerate();
    all.filter_map(|(n, seed)| (seed.len() == 1 || n % 5 == 0).then_some(seed))
}

fuzz_target!(init: seeds::write(some_changed_fields()), |bytes: &[u8]| {
    let dir = tempfile::tempdir().expect("a directory");
    let _ = sealed_file::migrate(dir.path(), &sealed_file::changed_by(bytes));
});
