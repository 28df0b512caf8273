//! redb files whose pages the fuzzer has changed, with checksums that fit.

use std::sync::LazyLock;

#[path = "../../../tests/migration/corruption/redb_pages.rs"]
#[allow(dead_code)]
mod redb_pages;

pub(crate) use redb_pages::migrate;
use redb_pages::{PAGE, Pages};

use crate::seeds;

/// What the generated files lack: Raft's metadata, a commit that a kill interrupted, redb's own
/// tables, and keys that are not ASCII.
const FIXTURES: [&str; 5] = [
    "legacy/unclean",
    "golden/joint-redb-4.6-clean",
    "golden/ordinary-redb-4.6-unclean",
    "golden/quick-repair-redb-4.6-unclean",
    "golden/unicode-redb-4.6-clean",
];
const BRANCH: u8 = 2;

/// Makes a state machine with the release `$redb`.
macro_rules! made_by {
    ($redb:ident) => {{
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("state-machine.redb");
        let database = $redb::Database::create(&path).expect("a database");
        let write = database.begin_write().expect("a transaction");
        {
            let rows = $redb::TableDefinition::<&str, &str>::new("sm_kv");
            let mut rows = write.open_table(rows).expect("a table");
            for n in 0..2_000 {
                let (key, value) = (format!("key-{n:06}"), format!("value {n}"));
                rows.insert(&*key, &*value).expect("a row");
            }
            let meta = $redb::TableDefinition::<&str, &[u8]>::new("sm_meta");
            write.open_table(meta).expect("a table");
        }
        write.commit().expect("a commit");
        drop(database);
        std::fs::read(path).expect("the database")
    }};
}

/// State machines of formats 2 and 3, and where their pages are.
static WHOLE: LazyLock<Vec<(Pages, Vec<usize>)>> = LazyLock::new(|| {
    let fixtures = FIXTURES.map(|name| seeds::unpacked(name, "state-machine.redb"));
    let files = [made_by!(redb2), made_by!(redb)]
        .into_iter()
        .chain(fixtures);
    Vec::from_iter(files.map(|bytes| {
        let mut whole = Pages(bytes);
        let pages = whole.seal();
        let dir = tempfile::tempdir().expect("a directory");
        let keys = migrate(dir.path(), &whole.0).expect("unchanged, it is migrated");
        assert!(keys > 0);
        (whole, pages)
    }))
});

/// Inputs for [`changed_by`]: each file as it is, and with one wrong byte in a field of a page. Random
/// changes would mostly hit the text of a row, or unused space.
pub(crate) fn changed_fields() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for (first, (whole, pages)) in (0..).step_by(2).zip(WHOLE.iter()) {
        inputs.extend([vec![first], vec![first | 1]]);
        let mut pages = Vec::from_iter(pages.iter().map(|at| &whole.0[*at..][..PAGE]).enumerate());
        // Most pages are full leaves of rows, and one of those is enough. The lists of tables and the
        // metadata are in the leaves with the fewest pairs.
        pages.sort_by_key(|(_, page)| (page[0] != BRANCH, count(page)));
        let fullest = pages.pop();
        for (number, page) in pages.into_iter().take(5).chain(fullest) {
            for at in fields(page).into_iter().filter(|at| *at < PAGE) {
                let ([a, b, ..], [c, d, ..]) = (number.to_le_bytes(), at.to_le_bytes());
                inputs.extend(seeds::wrong_values(page[at]).map(|it| vec![first, a, b, c, d, it]));
            }
        }
    }
    inputs
}

fn count(page: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([page[2], page[3]]))
}

/// Where a page has its kind, its count, and what describes its first child or its last pair.
fn fields(page: &[u8]) -> Vec<usize> {
    let (count, mut fields) = (count(page), vec![0, 2]);
    if page[0] == BRANCH {
        let (child, key_end) = (8 + 16 * (count + 1), 8 + 24 * (count + 1));
        // The last byte of a page's number holds its size.
        fields.extend([child, child + 7, key_end, key_end + 4 * count]);
    } else {
        let (key_end, value_end) = (4 * count, 8 * count);
        fields.extend([key_end, value_end, value_end + 4]);
        if let Some([low, high]) = page.get(value_end - 4..value_end - 2) {
            // In a list of tables: the table's kind, its number of rows, its root, and its widths.
            let value = usize::from(u16::from_le_bytes([*low, *high]));
            fields.extend([0, 1, 9, 10, 34, 42, 47].map(|at| value + at));
        }
    }
    fields
}

/// The first byte selects the file, and whether it was closed.
pub(crate) fn changed_by(bytes: &[u8]) -> Vec<u8> {
    let first = bytes.first().copied().unwrap_or_default();
    let (whole, pages) = &WHOLE[usize::from(first >> 1) % WHOLE.len()];
    let mut file = whole.clone();
    if first & 1 != 0 {
        file.not_closed();
    }
    // A page, a byte in it, and what it becomes.
    for change in bytes.get(1..).unwrap_or_default().as_chunks::<5>().0 {
        let page = pages[usize::from(u16::from_le_bytes([change[0], change[1]])) % pages.len()];
        let byte = usize::from(u16::from_le_bytes([change[2], change[3]])) % PAGE;
        file.0[page + byte] = change[4];
    }
    file.seal();
    file.0
}
