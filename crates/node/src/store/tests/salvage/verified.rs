//! A salvage of SQLite keeps every row whose own pages are intact, and calls no outdated row verified.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rusqlite::Connection;

use crate::store::tests::faults::PAGE_BYTES;
use crate::store::tests::{Backend, Fixture, contents, entry, file, once, open, set};
use aspen_base::model::entry::{Plain, Request, Transaction};
use aspen_migration::datafile::reader::Source;
use aspen_migration::datafile::reader::salvage::salvage;
use aspen_migration::rows::salvaged::Salvaged;
use aspen_migration::sqlite::vfs::page_checksum::{LOCK_PAGE, seal};

/// The value and the TTL of each key.
type Rows = BTreeMap<String, (String, Option<u32>)>;

fn seeded() -> StdRng {
    let seed = std::env::var("ASPEN_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("ASPEN_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// Writes, deletes most keys, and overwrites some of the rest. So free pages have outdated rows and TTLs.
fn fill(fixture: &Fixture, rng: &mut StdRng) -> PathBuf {
    for round in 0..4 {
        let (mut set, mut delete) = (Vec::new(), Vec::new());
        let present = contents(fixture.store.as_ref());
        for n in 0..600 {
            let key = format!("key {:03}", n * 77 % 600);
            let value =
                format!("{key} of round {round}.").repeat(if n % 50 == 7 { 500 } else { 5 });
            match round {
                1 | 2 if rng.random_bool(0.35) => delete.push(key),
                0 | 3 if round == 0 || present.contains_key(&key) && rng.random() => {
                    set.push((
                        key,
                        value,
                        rng.random_bool(0.8).then(|| rng.random_range(60..9000)),
                    ));
                }
                _ => {}
            }
        }
        let expect = Vec::new();
        let write = Request::Transaction(Transaction {
            expect,
            set,
            delete,
        });
        fixture.store.apply(&[entry(round, write)]).unwrap();
    }
    let key = "absent".to_owned();
    fixture
        .store
        .apply(&[once(4, "once", Plain::Delete { key })])
        .unwrap();
    file(Backend::Sqlite, fixture.dir.path())
}

fn rows_of(fixture: &Fixture) -> Rows {
    let expiries = fixture.store.expiries().unwrap();
    let with_ttl = |(key, value): (String, String)| {
        let ttl = expiries.get(&key).map(|(_, ttl)| *ttl);
        (key, (value, ttl))
    };
    contents(fixture.store.as_ref())
        .into_iter()
        .map(with_ttl)
        .collect()
}

/// The leaf and the overflow pages of each key, and the pages of the TTLs, according to SQLite.
fn pages_of_rows(path: &Path) -> (Vec<(String, Vec<usize>)>, Vec<usize>) {
    let connection = Connection::open(path).unwrap();
    let sql = "
        WITH pages AS MATERIALIZED (SELECT * FROM dbstat WHERE name = 'state_machine_kv'),
        leaves AS (SELECT *, sum(ncell) OVER (ORDER BY path) - ncell AS start FROM pages WHERE pagetype = 'leaf'),
        keys AS (SELECT key, row_number() OVER (ORDER BY rowid) - 1 AS n FROM state_machine_kv)
        SELECT key, pages.pageno FROM keys CROSS JOIN leaves CROSS JOIN pages
        WHERE n - start BETWEEN 0 AND leaves.ncell - 1
          AND (pages.path = leaves.path OR pages.path LIKE printf('%s%03x+%%', leaves.path, n - start))
        UNION ALL SELECT '', pageno FROM dbstat WHERE name = 'aspen_expiry'";
    let mut select = connection.prepare(sql).unwrap();
    let mut rows = select.query([]).unwrap();
    let mut pages = BTreeMap::<String, Vec<usize>>::new();
    while let Some(row) = rows.next().unwrap() {
        let number: u16 = row.get(1).unwrap();
        pages
            .entry(row.get(0).unwrap())
            .or_default()
            .push(usize::from(number) - 1);
    }
    let of_ttls = pages.remove("").unwrap();
    (Vec::from_iter(pages), of_ttls)
}

/// Checks that each verified row is one of `rows`. Also returns their number.
fn checked_salvage(path: &Path, rows: &Rows) -> (Rows, Salvaged, usize) {
    let mut saved = Rows::new();
    let opened = Source::open(path, Default::default());
    let salvaged = salvage(path, opened, &mut |key, value, ttl| {
        assert_eq!(saved.insert(key.into(), (value.into(), ttl)), None);
        Ok(())
    });
    assert!(salvaged.is_ok() || saved.is_empty());
    let salvaged = salvaged.unwrap_or_default();
    let verified = salvaged.verified_of(saved.len() as u64);
    for (key, (value, ttl)) in &saved {
        if verified > 0 && !salvaged.suspect.contains(key) {
            assert_eq!(rows.get(key).map(|row| &row.0), Some(value));
            assert!(
                *ttl == rows[key].1 || ttl.is_none() && !salvaged.has_all_ttls,
                "{key}"
            );
        }
    }
    (saved, salvaged, verified.try_into().unwrap())
}

fn destroy_runs_of_pages(path: &Path, rows: &Rows, page_bytes: usize, rng: &mut StdRng) {
    let (own_pages, ttl_pages) = pages_of_rows(path);
    assert_eq!(own_pages.len(), rows.len());
    let intact = std::fs::read(path).unwrap();
    let count = intact.len() / page_bytes;
    let page_at = |at: usize| {
        usize::from(u16::from_be_bytes([intact[at + 2], intact[at + 3]])).checked_sub(1)
    };
    let trunks = Vec::from_iter(std::iter::successors(page_at(32), |page| {
        page_at(page * page_bytes)
    }));
    for trial in 0..std::env::var_os("ASPEN_TEST_EXHAUSTIVE").map_or(30, |_| 1000) {
        let start = rng.random_range(0..[1, 12, count][trial % 3]);
        let longest = if rng.random() { 6 } else { count };
        let run = start..count.min(start + rng.random_range(1..=longest));
        let mut bytes = intact.clone();
        let destroyed = &mut bytes[run.start * page_bytes..run.end * page_bytes];
        match trial % 2 {
            0 => destroyed.fill(0),
            _ => rng.fill(destroyed),
        }
        std::fs::write(path, bytes).unwrap();
        println!("trial {trial}: pages {run:?} of {path:?}");
        let (saved, salvaged, verified) = checked_salvage(path, rows);
        let survive = |pages: &[usize]| !pages.iter().any(|page| run.contains(page));
        // Without the free list, only a guess tells a row from its outdated copy.
        let is_exact = survive(&trunks);
        for (key, pages) in &own_pages {
            let Some((value, ttl)) = saved.get(key) else {
                assert!(!survive(pages), "{key} is lost");
                let mut lost = salvaged.lost.iter();
                let is_named = lost.any(|it| {
                    it.from.as_ref() <= Some(key) && it.to.as_ref().is_none_or(|to| key <= to)
                });
                assert!(is_named || saved.is_empty(), "{key} is not named");
                continue;
            };
            if is_exact && survive(pages) {
                assert_eq!(*value, rows[key].0);
                assert!(*ttl == rows[key].1 || !survive(&ttl_pages), "{key}");
            }
        }
        assert!(!is_exact || saved.keys().all(|key| rows.contains_key(key)));
        let has_checksums = intact[20] != 0;
        if has_checksums && (is_exact && run.start > 0 || run.end <= 3) {
            assert_eq!(verified, saved.len());
        }
    }
}

#[test]
fn after_any_run_of_pages_is_destroyed_every_row_on_intact_pages_is_kept() {
    let (fixture, mut rng) = (Fixture::new(Backend::Sqlite), seeded());
    let path = fill(&fixture, &mut rng);
    let rows = rows_of(&fixture);
    fixture.store.close().unwrap();
    destroy_runs_of_pages(&path, &rows, PAGE_BYTES, &mut rng);
}

#[test]
fn so_is_every_such_row_of_a_file_that_was_converted_from_redb() {
    let (fixture, mut rng) = (Fixture::new(Backend::Redb), seeded());
    fill(&fixture, &mut rng);
    let path = fixture.empty_file("converted.db");
    fixture.store.write_snapshot(&path).unwrap();
    destroy_runs_of_pages(&path, &rows_of(&fixture), PAGE_BYTES, &mut rng);
}

#[test]
fn so_is_every_such_row_of_a_file_without_page_checksums() {
    let mut rng = seeded();
    for page_bytes in [PAGE_BYTES, 512, 8192] {
        let (backend, dir) = (Backend::Sqlite, tempfile::tempdir().unwrap());
        let schema = format!(
            "PRAGMA page_size = {page_bytes}; {}",
            aspen_migration::sqlite::SCHEMA
        );
        Connection::open(file(backend, dir.path()))
            .unwrap()
            .execute_batch(&schema)
            .unwrap();
        let store = open(backend, dir.path());
        let fixture = Fixture {
            backend,
            dir,
            store,
        };
        let path = fill(&fixture, &mut rng);
        let rows = rows_of(&fixture);
        fixture.store.close().unwrap();
        destroy_runs_of_pages(&path, &rows, page_bytes, &mut rng);
    }
}

/// Salvages a copy of the open database `path` and its write-ahead log, after `fault` has changed them.
fn salvage_copy(
    path: &Path,
    rows: &Rows,
    fault: impl Fn(&mut [u8], &mut [u8]),
) -> (Rows, Salvaged, usize) {
    let dir = tempfile::tempdir().unwrap();
    let names = ["state-machine.db", "state-machine.db-wal"];
    let [mut database, mut wal] =
        names.map(|name| std::fs::read(path.with_file_name(name)).unwrap());
    fault(&mut database, &mut wal);
    std::fs::write(dir.path().join(names[0]), database).unwrap();
    std::fs::write(dir.path().join(names[1]), wal).unwrap();
    checked_salvage(&dir.path().join(names[0]), rows)
}

#[test]
fn a_row_that_a_corrupt_write_ahead_log_supersedes_is_not_verified() {
    let mut fixture = Fixture::new(Backend::Sqlite);
    let path = fill(&fixture, &mut seeded());
    fixture.reopen();
    for (index, key) in (5..8).zip(rows_of(&fixture).keys()) {
        fixture.store.apply(&[set(index, key, "later")]).unwrap();
    }
    let rows = rows_of(&fixture);
    assert_eq!(salvage_copy(&path, &rows, |_, _| {}).2, rows.len());
    for at in [0, 17, 33, 41, 2000, 20_000, 30_000] {
        let (saved, _, verified) = salvage_copy(&path, &rows, |_, wal| wal[at] ^= 1);
        assert_eq!((saved.len(), verified), (rows.len(), 0), "{at}");
    }
}

#[test]
fn what_another_program_has_copied_into_the_write_ahead_log_is_kept_and_not_verified() {
    let fixture = Fixture::new(Backend::Sqlite);
    let path = fill(&fixture, &mut seeded());
    let rows = rows_of(&fixture);
    fixture.store.close().unwrap();
    let other = Connection::open(&path).unwrap();
    let edit = "UPDATE state_machine_kv SET value = 'wrong' WHERE rowid % 20 = 0; VACUUM";
    other.execute_batch(edit).unwrap();
    let (saved, salvaged, verified) = salvage_copy(&path, &rows, |_, _| {});
    assert!(saved.keys().eq(rows.keys()) && salvaged.lost.is_empty());
    assert_eq!((verified, salvaged.corrupt), (0, BTreeSet::new()));
}

#[test]
fn a_page_whose_last_write_the_disk_has_dropped_is_not_verified() {
    let mut fixture = Fixture::new(Backend::Sqlite);
    let path = fill(&fixture, &mut seeded());
    fixture.reopen();
    let earlier = std::fs::read(&path).unwrap();
    let keys = (5..).zip(rows_of(&fixture).into_keys().step_by(2));
    let writes = Vec::from_iter(keys.map(|(index, key)| set(index, &key, "later")));
    fixture.store.apply(&writes).unwrap();
    let rows = rows_of(&fixture);
    fixture.store.close().unwrap();
    let later = std::fs::read(&path).unwrap();
    for (n, page) in earlier.chunks(PAGE_BYTES).enumerate() {
        let mut bytes = later.clone();
        bytes[n * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(page);
        if bytes != later {
            std::fs::write(&path, bytes).unwrap();
            assert!(!checked_salvage(&path, &rows).0.is_empty());
        }
    }
}

/// Lengthens the closed database `path` beyond the lock page. The new pages are free, and mostly holes.
fn grow_beyond_lock_page(path: &Path) {
    const LEAVES_PER_TRUNK: usize = 1_000;
    let file = File::options().read(true).write(true).open(path).unwrap();
    let write = |number: u32, mut page: Vec<u8>| {
        page.resize(PAGE_BYTES, 0);
        seal(number, &mut page);
        let at = u64::from(number - 1) * PAGE_BYTES as u64;
        file.write_all_at(&page, at).unwrap();
    };
    let mut header = vec![0; PAGE_BYTES];
    file.read_exact_at(&mut header, 0).unwrap();
    // The number of pages, the first trunk of the free list, and the number of free pages.
    let [pages, mut trunk, free] =
        [28, 32, 36].map(|at| u32::from_be_bytes(*header[at..].first_chunk().unwrap()));
    let last = LOCK_PAGE + 10;
    let added = Vec::from_iter((pages + 1..=last).filter(|number| *number != LOCK_PAGE));
    file.set_len(u64::from(last) * PAGE_BYTES as u64).unwrap();
    for chunk in added.chunks(LEAVES_PER_TRUNK) {
        let head = [trunk, u32::try_from(chunk.len() - 1).unwrap()];
        let numbers = head.iter().chain(&chunk[1..]);
        trunk = chunk[0];
        write(
            trunk,
            numbers.flat_map(|number| number.to_be_bytes()).collect(),
        );
    }
    let fields = [last, trunk, free + u32::try_from(added.len()).unwrap()].map(u32::to_be_bytes);
    header[28..40].copy_from_slice(fields.as_flattened());
    write(1, header);
}

/// Regression test: the lock page counted as a second corrupt page, so the wrong value was kept.
#[test]
fn the_rows_of_one_corrupt_page_are_known_as_corrupt_in_a_file_above_one_gibibyte() {
    let fixture = Fixture::new(Backend::Sqlite);
    fixture
        .store
        .apply(&[set(0, "key", "right value")])
        .unwrap();
    let rows = rows_of(&fixture);
    fixture.store.close().unwrap();
    let path = file(Backend::Sqlite, fixture.dir.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(11).position(|text| text == b"right value");
    bytes[at.unwrap()] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let corrupt = BTreeSet::from(["key".to_owned()]);
    assert_eq!(checked_salvage(&path, &rows).1.corrupt, corrupt);
    grow_beyond_lock_page(&path);
    assert_eq!(checked_salvage(&path, &rows).1.corrupt, corrupt);
}
