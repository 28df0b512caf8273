//! SQLite files whose schema somebody made by hand.

use super::Seeded;
use super::schema_changes::check;

/// A short, seeded run of `fuzz/fuzz_targets/sqlite_schema.rs`.
#[test(slow)]
fn a_changed_schema_is_refused_or_means_the_same_to_sqlite() {
    let (mut seeded, mut refused) = (Seeded(8), 0);
    for _ in 0..1_500 {
        let changes = 1 + seeded.below(2);
        let bytes = (0..1 + 3 * changes).map(|_| u8::try_from(seeded.below(256)).unwrap());
        refused += usize::from(check(&bytes.collect::<Vec<_>>()) == Some(false));
    }
    assert_eq!(check(&[0]), Some(true));
    assert!(refused > 50, "{refused}");
}
