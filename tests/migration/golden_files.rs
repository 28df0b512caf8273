//! The tool converts every kind of legacy file exactly and does not change it. It refuses every
//! other file.
//!
//! `fixtures/golden/README.md` says what the files are and who wrote them.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use common::fixture::{self, Fixture, State};
use common::{contents, convert, convert_in_little_memory, each, listing, read, some};

/// The golden and legacy fixtures whose manifest's `expect` field matches the predicate.
fn expecting(expect: impl Fn(&str) -> bool) -> Vec<Fixture> {
    let mut found = fixture::all("golden");
    found.extend(fixture::all("legacy"));
    found.retain(|fixture| expect(&fixture.manifest.expect));
    found
}

fn name(fixture: &Fixture) -> String {
    fixture.name.clone()
}

/// `database` must hold exactly the state of the manifest, as the shell reads it.
fn assert_holds(database: &Path, state: &State) {
    let integrity = read::query(database, "PRAGMA integrity_check");
    assert_eq!(integrity, [["ok"]]);
    let rows = read::sqlite_table(database, "state_machine_kv");
    state.assert_rows(&rows);
    let metadata = read::sqlite_table(database, "state_machine_meta");
    assert_same_metadata(&metadata, state);
    let snapshots = read::query(database, "SELECT count(*) FROM snapshots");
    assert_eq!(snapshots, [["0"]], "a snapshot is derived data");
}

/// The bytes are what a legacy node encodes, and mean what the manifest says.
fn assert_same_metadata(metadata: &read::Table, state: &State) {
    let expected = state.metadata();
    let expected = expected.iter();
    let expected: read::Table = expected
        .map(|(key, value)| (key.clone().into_bytes(), value.clone()))
        .collect();
    assert_eq!(*metadata, expected);
    if let Some(bytes) = metadata.get(b"last_membership".as_slice()) {
        let decoded = aspen::internal::model::membership(bytes).unwrap();
        let wanted = state.membership.as_ref().unwrap();
        assert_eq!(decoded.membership.configs, wanted.configs);
        let addresses = decoded.membership.nodes.into_iter();
        let addresses: std::collections::BTreeMap<_, _> =
            addresses.map(|(id, node)| (id, node.addr)).collect();
        assert_eq!(addresses, wanted.nodes);
    }
    if let Some(bytes) = metadata.get(b"last_applied_log".as_slice()) {
        let decoded = aspen::internal::model::last_applied(bytes).unwrap();
        let decoded = decoded.map(|id| (id.term, id.node_id, id.index));
        let wanted = state.last_applied.map(|id| (id.term, id.node, id.index));
        assert_eq!(decoded, wanted);
    }
}

/// The digest that a run with `--full-verify` printed.
fn digest(out: &str) -> &str {
    let line = "      Checksum verification: passed (";
    let found = out.lines().find_map(|text| text.strip_prefix(line));
    found.unwrap().strip_suffix(')').unwrap()
}

/// Converts with `--full-verify`, which must succeed, and returns the digest.
fn converted(source: &Path, target: &Path) -> String {
    let run = convert(source, target, &["--full-verify"]);
    assert_eq!(run.code, 0, "{}{}", run.out, run.err);
    let mode = target.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o600);
    digest(&run.out).to_owned()
}

#[test(slow)]
fn all_fixtures_exist_and_match_their_manifests() {
    let count = |expect: &str| expecting(|found| found.starts_with(expect)).len();
    let counts = [count("migrates"), count("opens"), count("refused")];
    assert_eq!(counts, [65, 2, 13]);
    let mut fixtures = expecting(|_| true);
    fixtures.extend(fixture::of_releases());
    each(&fixtures, name, |fixture| {
        let found = contents(&fixture.unpack());
        let files = fixture.manifest.files.iter();
        let promised = files.map(|(name, facts)| (name.clone(), facts.sha256.clone()));
        assert_eq!(found, promised.collect());
    });
}

#[test(slow)]
fn every_legacy_redb_file_becomes_a_sqlite_file_with_the_same_content_and_stays_as_it_was() {
    some(
        16,
        &expecting(|expect| expect == "migrates"),
        name,
        |fixture| {
            let dir = fixture.unpack();
            let before = contents(&dir);
            let target = dir.join("state-machine.db");
            converted(&dir.join("state-machine.redb"), &target);

            let mut after = contents(&dir);
            assert!(after.remove("state-machine.db").is_some());
            assert!(after.remove("aspen.lock").is_some());
            assert_eq!(after, before);
            assert_holds(&target, fixture.state());
        },
    );
}

/// A source that is larger than memory is read in file order, unless it has a huge row.
/// This test makes every source count as larger than memory.
#[test(slow)]
fn a_source_larger_than_memory_gives_the_same_copy_as_a_source_that_fits() {
    some(
        8,
        &expecting(|expect| expect == "migrates"),
        name,
        |fixture| {
            let dir = fixture.unpack();
            let [source, by_redb, sorted] =
                ["state-machine.redb", "by-redb.db", "sorted.db"].map(|name| dir.join(name));
            let digest_by_redb = converted(&source, &by_redb);
            let run = convert_in_little_memory(&source, &sorted, &["--full-verify"]);
            assert_eq!(run.code, 0, "{}{}", run.out, run.err);
            assert_eq!(digest(&run.out), digest_by_redb);
            assert_holds(&sorted, fixture.state());
            let has_huge_row = fixture.name.starts_with("huge");
            let in_key_order = run.out.contains("read in key order");
            assert_eq!(in_key_order, has_huge_row, "{}", run.out);
        },
    );
}

#[test(slow)]
fn a_conversion_to_redb_and_back_to_sqlite_loses_nothing() {
    some(
        8,
        &expecting(|expect| expect == "migrates"),
        name,
        |fixture| {
            let dir = fixture.unpack();
            let (there, back) = (dir.join("there.db"), dir.join("back.redb"));
            let again = dir.join("again.db");
            let first = converted(&dir.join("state-machine.redb"), &there);
            let before = contents(&dir);
            assert_eq!(converted(&there, &back), first);
            assert_eq!(converted(&back, &again), first);

            let mut after = contents(&dir);
            assert!(after.remove("back.redb").is_some() && after.remove("again.db").is_some());
            assert_eq!(after, before);
            let (rows, metadata) = read::redb_tables(&back);
            fixture.state().assert_rows(&rows);
            assert_same_metadata(&metadata, fixture.state());
            assert_holds(&again, fixture.state());
        },
    );
}

#[test]
fn a_legacy_sqlite_file_is_converted_to_redb_with_the_rows_of_its_wal_and_is_unchanged() {
    each(&expecting(|expect| expect == "opens"), name, |fixture| {
        let dir = fixture.unpack();
        let before = contents(&dir);
        let (back, again) = (dir.join("state-machine.redb"), dir.join("again.db"));
        let first = converted(&dir.join("state-machine.db"), &back);
        let sorted = dir.join("sorted.redb");
        let run =
            convert_in_little_memory(&dir.join("state-machine.db"), &sorted, &["--full-verify"]);
        assert_eq!(run.code, 0, "{}{}", run.out, run.err);
        assert_eq!(digest(&run.out), first);
        assert!(!run.out.contains("read in key order"), "{}", run.out);
        std::fs::remove_file(sorted).unwrap();
        let mut after = contents(&dir);
        assert!(after.remove("state-machine.redb").is_some());
        assert!(after.remove("aspen.lock").is_some());
        assert_eq!(after, before);

        assert_eq!(converted(&back, &again), first);
        let (rows, metadata) = read::redb_tables(&back);
        fixture.state().assert_rows(&rows);
        assert_same_metadata(&metadata, fixture.state());
        assert_holds(&again, fixture.state());
    });
}

/// After a kill, the state machine's file may lack entries that the Raft log holds.
#[test(slow)]
fn a_state_machine_of_an_earlier_release_keeps_its_digest_through_a_conversion_and_back() {
    let mut fixtures = fixture::of_releases();
    fixtures.retain(|fixture| {
        let mut files = fixture.manifest.files.keys();
        files.any(|name| name.starts_with("state-machine."))
    });
    some(8, &fixtures, name, |fixture| {
        let dir = fixture.unpack();
        let (there, back) = (dir.join("there"), dir.join("back"));
        let digest = converted(&dir.join(fixture.file()), &there);
        assert_eq!(converted(&there, &back), digest);
        if fixture.manifest.closed == "clean" {
            let promised = fixture.state().checksum.as_deref();
            assert_eq!(promised, Some(digest.as_str()));
        }
    });
}

/// Guards the write-ahead log test above: half of the fixture's rows must be in that log only.
#[test]
fn the_log_of_the_unclean_sqlite_file_holds_rows_that_the_file_lacks() {
    let fixture = fixture::one("golden", "ordinary-sqlite-unclean");
    let dir = fixture.unpack();
    std::fs::remove_file(dir.join("state-machine.db-wal")).unwrap();
    let rows = read::sqlite_table(&dir.join("state-machine.db"), "state_machine_kv");
    assert_ne!(read::rows_sha256(&rows), fixture.state().rows_sha256);
}

#[test(slow)]
fn an_invalid_source_is_refused_and_named_and_no_target_is_created() {
    let refused = expecting(|expect| expect.starts_with("refused"));
    each(&refused, name, |fixture| {
        for options in [[].as_slice(), &["--full-verify"], &["--dry-run"]] {
            let dir = fixture.unpack();
            let before = contents(&dir);
            let source = dir.join(fixture.file());
            let elsewhere = fixture::scratch();
            let run = convert(&source, &elsewhere.join("target"), options);
            assert_eq!(run.code, 65, "{}", run.err);
            let named = source.to_str().unwrap();
            assert!(run.err.starts_with("Error: ") && run.err.contains(named));
            // One line that a person can read, and no key or value of the data.
            assert_eq!(run.err.lines().count(), 1, "{}", run.err);
            assert_eq!(listing(&elsewhere), [""; 0]);
            let mut after = contents(&dir);
            after.remove("aspen.lock");
            assert_eq!(after, before);
        }
    });
}
