//! A power cut leaves any part of the last commit. redb's own recovery is the judge: a source has
//! the rows that it recovers, or is refused because it would roll back.

use super::*;

const PAGE: usize = 4096;
/// The header's byte that names the primary commit.
const FLAGS: usize = 9;

/// The bytes of an open file before and after its last commit, which sets `$rows` rows. If it sets
/// any, it also replaces a snapshot that is verified in pieces.
macro_rules! last_commit {
    ($redb:ident, $path:expr, $rows:expr) => {{
        let database = $redb::Database::create($path).unwrap();
        let [_, before, after] = [(1, 40), (2, 40), (3, $rows)].map(|(round, rows)| {
            let write = database.begin_write().unwrap();
            if rows > 0 {
                let open =
                    |name| write.open_table($redb::TableDefinition::<&str, &[u8]>::new(name));
                open(tables::META).unwrap();
                let (mut snapshots, snapshot) =
                    (open(tables::SNAPSHOTS).unwrap(), vec![round; 1_100_000]);
                snapshots.insert("current", &*snapshot).unwrap();
                let pairs = $redb::TableDefinition::<&str, &str>::new(tables::KV);
                let (mut pairs, value) = (write.open_table(pairs).unwrap(), format!("{round:300}"));
                for row in 0..rows {
                    pairs.insert(&*row.to_string(), &*value).unwrap();
                }
            }
            write.commit().unwrap();
            std::fs::read($path).unwrap()
        });
        (before, after)
    }};
}

/// Loses each page of the commit in turn, and none. Returns how often redb rolls rows back.
fn count_rolled_back(path: &Path, (mut before, after): (Vec<u8>, Vec<u8>)) -> usize {
    before.resize(after.len(), 0);
    std::fs::write(path, &after).unwrap();
    let newest = by_redb::pairs(path).unwrap();
    let pages = (PAGE..after.len()).step_by(PAGE).map(|at| at..at + PAGE);
    let mut lost = Vec::from_iter(pages.filter(|page| before[page.clone()] != after[page.clone()]));
    // One page of the snapshot's middle stands for all.
    lost.dedup_by_key(|page| &after[page.clone()]);
    lost.push(0..0);
    let (file, mut rolled_back) = (File::options().write(true).open(path).unwrap(), 0);
    for page in lost {
        let at = page.start as u64;
        file.write_all_at(&before[page.clone()], at).unwrap();
        for flags in [before[FLAGS], after[FLAGS]] {
            file.write_all_at(&[flags], FLAGS as u64).unwrap();
            let recovered = by_redb::pairs(path).unwrap();
            rolled_back += usize::from(recovered != newest);
            let role = FileRole::StateMachine;
            let live = LockedSource::lock(path, Arc::default()).unwrap();
            for source in [
                checked(path, role),
                sorted(path),
                live.open_page_by_page(role),
            ] {
                match source {
                    Ok(source) => assert!(scan(&source).unwrap() == recovered, "{at}"),
                    Err(SourceError::LastCommitCorrupt { .. }) => {
                        assert!(recovered != newest, "{at}")
                    }
                    Err(error) => panic!("{at}: {error:?}"),
                }
            }
        }
        file.write_all_at(&after[page], at).unwrap();
    }
    rolled_back
}

#[test]
fn a_torn_commit_is_refused_exactly_if_redb_would_roll_its_rows_back() {
    for rows in [0, 5] {
        let dir = common::fixture::quick_scratch();
        let (v2, v3) = (dir.join("2"), dir.join("3"));
        let counts = [
            count_rolled_back(&v2, last_commit!(redb2, &v2, rows)),
            count_rolled_back(&v3, last_commit!(redb4, &v3, rows)),
        ];
        assert_eq!(counts.map(|count| count > 0), [rows > 0; 2]);
    }
}

/// Regression test: the advice was to start the legacy node, which then returns to its snapshot.
#[test]
fn the_command_of_the_refusal_gives_the_rows_that_redb_would_recover() {
    let dir = common::fixture::quick_scratch();
    let (v2, v3) = (dir.join("2"), dir.join("3"));
    for (path, (mut torn, after)) in [
        (&v2, last_commit!(redb2, &v2, 5)),
        (&v3, last_commit!(redb4, &v3, 5)),
    ] {
        // Only the header has reached the disk.
        torn.resize(after.len(), 0);
        torn[..PAGE].copy_from_slice(&after[..PAGE]);
        std::fs::write(path, torn).unwrap();
        let recovered = by_redb::pairs(path).unwrap();
        let refusal = checked(path, FileRole::StateMachine).unwrap_err();
        assert!(matches!(refusal, SourceError::LastCommitCorrupt { .. }));
        let command =
            crate::migration::detect::messages::commands::drop_commit_command(path).unwrap();
        let ran = std::process::Command::new("sh")
            .args(["-c", &command])
            .output();
        assert!(ran.unwrap().status.success());
        let source = checked(path, FileRole::StateMachine).unwrap();
        assert!(scan(&source).unwrap() == recovered);
    }
}

/// The bytes of an open file after each commit. A commit sets or removes a range of long keys, so
/// that trees gain and lose levels.
macro_rules! after_each_commit {
    ($redb:ident, $path:expr, $commits:expr) => {{
        let database = $redb::Database::create($path).unwrap();
        let commits = $commits.iter().enumerate();
        Vec::from_iter(commits.map(|(round, &(first, count, sets))| {
            let write = database.begin_write().unwrap();
            let table = |name| write.open_table($redb::TableDefinition::<&str, &str>::new(name));
            let mut pairs = table(tables::KV).unwrap();
            pairs.insert("round", &*round.to_string()).unwrap();
            for key in (first..first + count).map(|n: u32| format!("{n:0300}")) {
                if sets {
                    drop(pairs.insert(&*key, &*format!("{round:500}")).unwrap())
                } else {
                    drop(pairs.remove(&*key).unwrap())
                }
            }
            drop(pairs);
            let meta = $redb::TableDefinition::<&str, &[u8]>::new(tables::META);
            write.open_table(meta).unwrap();
            write.commit().unwrap();
            std::fs::read($path).unwrap()
        }))
    }};
}

fn open_live(path: &Path) -> Result<Source, SourceError> {
    LockedSource::lock(path, Arc::default())?.open_page_by_page(FileRole::StateMachine)
}

proptest::proptest! {
    #![proptest_config(common::seed::cases(40))]

    /// If the header itself is lost, the commit before is current, and pages of its fallback are
    /// overwritten.
    #[test]
    fn the_changed_pages_tell_whether_redb_would_roll_back(
        commits in proptest::collection::vec((0..100_u32, 0..150_u32, proptest::bool::weighted(0.7)), 3..6),
        losses in proptest::collection::vec(proptest::collection::vec(0..1_000_usize, 0..3), 6),
        is_legacy: bool,
    ) {
        let dir = common::fixture::quick_scratch();
        let path = dir.join("source");
        let mut files = if is_legacy {
after_each_commit!(redb2, &path, commits)
} else {
after_each_commit!(redb4, &path, commits)
};
        let (mut after, mut before) = (files.pop().unwrap(), files.pop().unwrap());
        std::fs::write(&path, &after).unwrap();
        let newest = by_redb::pairs(&path).unwrap();
        // A file grows before its commit, and shrinks after it.
        after.extend(before.get(after.len()..).unwrap_or_default());
        before.resize(after.len(), 0);
        let pages = (0..after.len()).step_by(PAGE).map(|at| at..at + PAGE);
        let written = Vec::from_iter(pages.filter(|it| before[it.clone()] != after[it.clone()]));
        for lost in losses.into_iter().chain([vec![0]]) {
            let mut torn = after.clone();
            for page in lost.iter().map(|n| &written[n % written.len()]) {
                torn[page.clone()].copy_from_slice(&before[page.clone()]);
            }
            std::fs::write(&path, torn).unwrap();
            let recovered = by_redb::pairs(&path).unwrap();
            match open_live(&path) {
                Ok(source) => assert!(scan(&source).unwrap() == recovered),
                Err(SourceError::LastCommitCorrupt { .. }) => assert!(recovered != newest),
                Err(error) => panic!("{error:?}"),
            }
        }
    }
}

#[test]
fn a_live_start_reads_few_pages_of_a_source_that_was_not_closed() {
    let dir = common::fixture::quick_scratch();
    let path = dir.join("source");
    let files = after_each_commit!(redb2, &path, [(0, 2_000, true), (700, 1, true)]);
    std::fs::write(&path, &files[1]).unwrap();
    let source = open_live(&path).unwrap();
    assert!(!source.identity().closed_cleanly);
    assert!(source.overlay().unwrap().bytes_read() < 30 * PAGE as u64);
}
