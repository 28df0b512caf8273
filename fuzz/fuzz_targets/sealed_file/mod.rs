//! redb files whose pages the fuzzer has changed, with checksums that fit.

use std::sync::LazyLock;

#[path = "../../../tests/migration/corruption/redb_pages.rs"]
#[allow(dead_code)]
mod redb_pages;

use redb_pages::Pages;
pub(crate) use redb_pages::migrate;

/// Makes a state machine with the release `$redb`, and finds its pages.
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
        let mut whole = Pages(std::fs::read(path).expect("the database"));
        let pages = whole.seal();
        let kept = migrate(dir.path(), &whole.0);
        assert_eq!(kept, Ok(2_000), "unchanged, it is migrated");
        (whole, pages)
    }};
}

/// State machines of formats 2 and 3, and where their pages are.
static WHOLE: LazyLock<[(Pages, Vec<usize>); 2]> =
    LazyLock::new(|| [made_by!(redb2), made_by!(redb)]);

pub(crate) fn changed_by(bytes: &[u8]) -> Vec<u8> {
    let first = bytes.first().copied().unwrap_or_default();
    let (whole, pages) = &WHOLE[usize::from(first >> 1 & 1)];
    let mut file = whole.clone();
    if first & 1 != 0 {
        file.not_closed();
    }
    // A page, a byte in it, and what it becomes.
    for change in bytes.get(1..).unwrap_or_default().chunks_exact(5) {
        let page = pages[usize::from(u16::from_le_bytes([change[0], change[1]])) % pages.len()];
        let byte = usize::from(u16::from_le_bytes([change[2], change[3]])) % redb_pages::PAGE;
        file.0[page + byte] = change[4];
    }
    file.seal();
    file.0
}
