//! The files of redb: Aspen's tables, and the header, pages and trees, read without redb.
//! It uses no other part of `format`.

pub(crate) mod build;
pub(crate) mod check;
pub(crate) mod cursor;
pub(crate) mod error;
pub(crate) mod expiry;
pub(crate) mod header;
pub(crate) mod last_commit;
pub(crate) mod leaves;
pub(crate) mod open;
pub(crate) mod orphans;
pub(crate) mod overlay;
pub(crate) mod page;
pub(crate) mod pinned;
pub(crate) mod read;
pub(crate) mod tables;
pub(crate) mod tree;

/// Reads every table of `file` in each way that the cursor has.
///
/// # Panics
/// When a scan of text keys is out of order.
#[cfg(feature = "fuzzing")]
pub fn fuzz_cursor(file: Vec<u8>) -> Option<()> {
    use std::io::Read as _;
    use std::ops::ControlFlow::Continue;

    use cursor::Direction;

    let header = header::Header::parse(*file.first_chunk()?, file.len() as u64).ok()?;
    let read: cursor::ReadPage = std::sync::Arc::new(move |at, page| {
        let rest = usize::try_from(at).ok().and_then(|at| file.get(at..));
        rest.unwrap_or_default().read_exact(page)
    });
    let tables = cursor::tables(&read, header.layout(), &header.commit().ok()?).ok()?;
    for table in tables.values() {
        let mut keys = Vec::new();
        let _ = table.scan::<()>(Direction::From(b"key-000900"), &mut |key, _| {
            keys.push(key.to_vec());
            Continue(())
        });
        assert!(keys.is_sorted() || !table.has_types(["&str"; 2]));
        keys.iter().step_by(50).for_each(|key| drop(table.get(key)));
        let _ = table.scan::<()>(Direction::Backwards, &mut |_, _| Continue(()));
        table.salvage(&mut |_, _| Continue(()));
    }
    Some(())
}
