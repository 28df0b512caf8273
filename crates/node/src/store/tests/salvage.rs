//! A salvage saves or names every key, whichever page is corrupt, and admits a wrong value.

mod verified;

use std::collections::BTreeMap;
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::faults::{PAGE_BYTES, entries};
use super::{Fixture, contents, file, set};
use aspen_base::config::values::Backend;
use aspen_base::model::entry::{Entry, Payload, Request};
use aspen_migration::datafile::reader::Source;
use aspen_migration::datafile::reader::salvage::salvage;
use aspen_migration::sqlite::vfs::page_checksum;

type Rows = BTreeMap<String, String>;

/// A page has up to 37 of these rows.
const ROWS_OF_A_PAGE: usize = 40;

/// Leaves large values, and free pages that hold deleted keys and former values.
fn fill(fixture: &Fixture) -> Rows {
    let mut entries = entries();
    entries.push(set(1200, "large", &"é".repeat(6000)));
    entries.push(set(1201, &"long key".repeat(400), "v"));
    let deleted = (0..1000).filter(|n| n % 4 != 0 && *n < 500);
    let delete = deleted.map(|n| format!("key {n:04}")).collect();
    entries.push(Entry {
        payload: Payload::Normal(Request::Batch {
            set: Vec::new(),
            delete,
        }),
        ..set(1202, "", "")
    });
    entries.extend((0..50).map(|n| set(1203 + n, &format!("key {:04}", n * 4), "changed")));
    for batch in entries.chunks(300) {
        fixture.store.apply(batch).unwrap();
    }
    contents(fixture.store.as_ref())
}

/// Returns how many keys are lost; `None` if the file cannot be read at all.
fn check(path: &Path, rows: &Rows, fault: &str) -> Option<usize> {
    let mut saved = Rows::new();
    let opened = Source::open(path, Default::default());
    let salvaged = salvage(path, opened, &mut |key, value, _| {
        assert_eq!(saved.insert(key.into(), value.into()), None, "{fault}");
        Ok(())
    });
    let salvaged = salvaged.ok()?;
    let is_named = |key: &String| {
        let mut ranges = salvaged.lost.iter();
        ranges.any(|it| it.from.as_ref() <= Some(key) && it.to.as_ref().is_none_or(|to| key <= to))
    };
    let missing: Vec<_> = rows.keys().filter(|it| !saved.contains_key(*it)).collect();
    for key in &missing {
        assert!(
            is_named(key),
            "{fault}: {key:?} is not in {:?}",
            salvaged.lost
        );
    }
    let wrong = saved.iter().filter(|(key, it)| rows.get(*key) != Some(*it));
    // A redb file that is cut off may have only the former version of a leaf.
    let may_be_outdated = fault.contains("end at") && fault.contains(".redb");
    let wrong = wrong.filter(|(key, _)| !(may_be_outdated && is_named(key)));
    let wrong = wrong.filter(|(key, _)| !salvaged.suspect.contains(*key));
    assert!(
        wrong.count() <= usize::from(!salvaged.pages_confirm_rest),
        "{fault}"
    );
    assert!(
        saved == *rows || salvaged.matches_checksum != Some(true),
        "{fault}"
    );
    Some(missing.len())
}

#[test]
fn a_fault_in_any_page_costs_at_most_the_keys_of_that_page_and_these_are_named() {
    let rounds = std::env::var_os("ASPEN_TEST_EXHAUSTIVE").map_or(1, |_| 30);
    let seed = std::env::var("ASPEN_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    for fixture in Fixture::on_disk() {
        let rows = fill(&fixture);
        fixture.store.close().unwrap();
        let path = file(fixture.backend, fixture.dir.path());
        let is_sqlite = path.ends_with("state-machine.db");
        let intact = std::fs::read(&path).unwrap();
        assert_eq!(check(&path, &rows, "none"), Some(0));
        let is_used = |at: &usize| intact[*at..][..PAGE_BYTES].iter().any(|byte| *byte != 0);
        let pages: Vec<_> = (0..intact.len())
            .step_by(PAGE_BYTES)
            .filter(is_used)
            .collect();
        for page in pages.iter().cycle().take(rounds * pages.len()) {
            for kind in ["page", "sector", "bit", "end"] {
                let mut bytes = intact.clone();
                let at = page + rng.random_range(0..PAGE_BYTES);
                match kind {
                    "page" => bytes[*page..][..PAGE_BYTES].fill(0),
                    "sector" => bytes[at / 512 * 512..][..512].fill(0),
                    "bit" => bytes[at] ^= 1 << rng.random_range(0..8),
                    _ => bytes.truncate(page + PAGE_BYTES),
                }
                std::fs::write(&path, bytes).unwrap();
                let fault = format!("seed {seed}, {kind} at {at} of {path:?}");
                let lost = check(&path, &rows, &fault);
                // Without their parent, leaves of redb do not tell which of two versions of a row is
                // current. `fill` leaves two versions of many.
                let most = if is_sqlite {
                    ROWS_OF_A_PAGE
                } else {
                    rows.len() / 4
                };
                if kind != "end" {
                    assert!(lost.is_some_and(|it| it <= most), "{fault}: {lost:?}");
                }
            }
        }
    }
}

#[test]
fn leaves_of_redb_that_have_one_version_are_saved_whole_without_the_page_above_them() {
    let mut fixtures = Fixture::on_disk().into_iter();
    let fixture = fixtures
        .find(|it| it.store.backend() == Backend::Redb)
        .unwrap();
    fixture.store.apply(&entries()).unwrap();
    let rows = contents(fixture.store.as_ref());
    fixture.store.close().unwrap();
    let path = file(fixture.backend, fixture.dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let branches = bytes.chunks_mut(PAGE_BYTES).filter(|page| page[0] == 2);
    assert!(branches.map(|page| page.fill(0)).count() > 0);
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(check(&path, &rows, "the branches"), Some(0));
    bytes[..PAGE_BYTES].fill(0);
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(check(&path, &rows, "the header too"), Some(0));
}

#[test]
fn the_commits_in_the_write_ahead_log_are_saved_even_if_the_header_is_lost() {
    let fixture = Fixture::on_disk().into_iter().next().unwrap();
    let mut rows = fill(&fixture);
    fixture.store.checkpoint().unwrap();
    fixture.store.apply(&[set(1253, "late", "kept")]).unwrap();
    rows.insert("late".into(), "kept".into());
    let copy = tempfile::tempdir().unwrap();
    for name in ["state-machine.db", "state-machine.db-wal"] {
        std::fs::copy(fixture.dir.path().join(name), copy.path().join(name)).unwrap();
    }
    let path = copy.path().join("state-machine.db");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[..PAGE_BYTES].fill(0);
    std::fs::write(&path, bytes).unwrap();
    assert_eq!(check(&path, &rows, "the header"), Some(0));
}

/// A file with `reserved` bytes in each page, as another program makes it. Half of its values overflow.
fn with_reserved_bytes(path: &Path, reserved: u8) -> Rows {
    let open = || rusqlite::Connection::open(path).unwrap();
    open()
        .execute_batch("PRAGMA page_size = 4096; VACUUM")
        .unwrap();
    let mut empty = std::fs::read(path).unwrap();
    empty[20] = reserved;
    empty[105..107].copy_from_slice(&(4096 - u16::from(reserved)).to_be_bytes());
    std::fs::write(path, empty).unwrap();
    let connection = open();
    connection
        .execute_batch(&format!("BEGIN; {}", aspen_migration::sqlite::SCHEMA))
        .unwrap();
    let rows = Rows::from_iter((0..100).map(|n| (format!("key {n}"), "value".repeat(n * 17))));
    for row in &rows {
        connection
            .execute("INSERT INTO state_machine_kv VALUES (?1, ?2)", row)
            .unwrap();
    }
    connection.execute_batch("COMMIT").unwrap();
    rows
}

#[test]
fn reserved_bytes_cost_no_key_even_if_the_header_is_wrong() {
    type Fault = fn(&mut [u8]);
    let faults: [(u8, Fault); 6] = [
        (8, |_| {}),
        (32, |_| {}),
        (0, |file| file[20] ^= 16),
        (8, |file| file[20] ^= 16),
        (0, |file| file[..PAGE_BYTES].fill(0)),
        (8, |file| file[..PAGE_BYTES].fill(0)),
    ];
    for (case, (reserved, fault)) in faults.into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state-machine.db");
        let rows = with_reserved_bytes(&path, reserved);
        let mut bytes = std::fs::read(&path).unwrap();
        fault(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(check(&path, &rows, "the header"), Some(0), "case {case}");
    }
}

#[test]
fn page_checksums_name_every_wrong_value_and_few_others() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state-machine.db");
    let rows = with_reserved_bytes(&path, page_checksum::RESERVED_BYTES.try_into().unwrap());
    let mut intact = std::fs::read(&path).unwrap();
    for (number, page) in (1..).zip(intact.chunks_mut(PAGE_BYTES)) {
        page_checksum::seal(number, page);
    }
    for at in (0..intact.len()).step_by(PAGE_BYTES + 37) {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        check(&path, &rows, &format!("bit at {at}")).unwrap();
        let opened = Source::open(&path, Default::default());
        let salvaged = salvage(&path, opened, &mut |_, _, _| Ok(())).unwrap();
        assert!(
            salvaged.pages_confirm_rest && salvaged.suspect.len() <= 10,
            "{at}"
        );
    }
}

#[test]
fn no_value_is_suspect_if_the_rows_match_their_checksum() {
    let fixture = Fixture::on_disk().into_iter().next().unwrap();
    fill(&fixture);
    fixture.store.close().unwrap();
    let path = file(fixture.backend, fixture.dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let usable = PAGE_BYTES - usize::from(bytes[20]);
    // As another program leaves the pages that it writes.
    for page in bytes.chunks_mut(PAGE_BYTES).step_by(2) {
        page[usable..].fill(7);
    }
    std::fs::write(&path, bytes).unwrap();
    let opened = Source::open(&path, Default::default());
    let salvaged = salvage(&path, opened, &mut |_, _, _| Ok(())).unwrap();
    assert!(salvaged.suspect.is_empty() && salvaged.lost.is_empty());
}
