//! Whatever the pages of a redb file hold, with checksums that fit: the reader that a live migration
//! serves from, with no check beforehand, answers in key order or fails.
#![no_main]

use libfuzzer_sys::fuzz_target;

mod sealed_file;
mod seeds;

fuzz_target!(init: seeds::write(sealed_file::changed_fields()), |bytes: &[u8]| {
    aspen::internal::redb::fuzz_cursor(sealed_file::changed_by(bytes));
});
