//! Whatever the pages of a redb file hold, with checksums that fit: the file is
//! migrated or refused, in the time that its length allows.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod sealed_file;

fuzz_target!(|bytes: &[u8]| {
    let dir = tempfile::tempdir().expect("a directory");
    let _ = sealed_file::migrate(dir.path(), &sealed_file::changed_by(bytes));
});
