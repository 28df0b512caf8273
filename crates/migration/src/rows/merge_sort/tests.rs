//! Rows come back in key order, and every defect of the sorted file is found.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
use super::*;

/// Groups of ten rows, in a mixed order, in several runs. The source has them in the order of
/// `places`, each of which is the number of a group.
fn sorted(places: impl Iterator<Item = u64>) -> Sorted {
    let mut sorter = Sorter::with_memory(tempfile::tempfile().unwrap(), 10_000);
    for group in (0..500).map(|n| n * 7 % 500) {
        for row in 0..10 {
            let key = format!("{:05}", group * 10 + row);
            let value = key.repeat(row as usize);
            sorter.row(key.as_bytes(), value.as_bytes()).unwrap();
        }
        sorter.end_group(group).unwrap();
    }
    let mut order = OrderHash::default();
    places.for_each(|position| order.push(position));
    sorter.finish(order.finish()).unwrap()
}

fn read(sorted: &Sorted) -> Result<Vec<String>, Unsortable> {
    let mut rows = Vec::new();
    sorted.scan(&mut |key, value| {
        assert_eq!(value, key.repeat(rows.len() % 10));
        rows.push(key.to_owned());
        Ok(())
    })?;
    Ok(rows)
}

#[test]
fn rows_come_back_in_key_order_from_many_runs_and_as_often_as_wanted() {
    let sorted = sorted(0..500);
    assert!(sorted.runs.len() > 10);
    let expected: Vec<_> = (0..5_000).map(|n| format!("{n:05}")).collect();
    assert_eq!(read(&sorted).unwrap(), expected);
    assert_eq!(read(&sorted).unwrap(), expected);
}

#[test]
fn a_run_that_waits_to_be_merged_holds_no_huge_row_in_memory() {
    let mut sorter = Sorter::with_memory(tempfile::tempfile().unwrap(), 10_000);
    sorter.row(b"key", &vec![b'x'; 1 << 20]).unwrap();
    sorter.end_group(0).unwrap();
    let sorted = sorter.finish(0).unwrap();
    let (at, end) = sorted.runs[0];
    let mut run = Run {
        file: &sorted.file,
        at,
        end,
        read_bytes: MIN_READ_BYTES,
        bytes: Vec::new(),
        used: 0,
    };
    assert_eq!(run.first_key().unwrap(), Some(&b"key"[..]));
    assert_eq!(run.bytes.len(), MIN_READ_BYTES);
    assert!(run.group().unwrap().1.len() > 1 << 20);
    assert_eq!(run.first_key().unwrap(), None);
    assert_eq!(run.bytes.capacity(), 0);
}

#[test]
fn corruption_of_a_run_on_disk_is_detected() {
    let sorted = sorted(0..500);
    let mut byte = [0];
    sorted.file.read_exact_at(&mut byte, 60_000).unwrap();
    sorted.file.write_all_at(&[byte[0] ^ 1], 60_000).unwrap();
    assert!(matches!(read(&sorted), Err(Unsortable::Io(_))));
}

#[test]
fn a_group_that_comes_twice_or_not_at_all_is_found() {
    let mut twice = sorted(0..500);
    twice.runs.push(twice.runs[0]);
    assert!(matches!(read(&twice), Err(Unsortable::OutOfOrder)));
    let mut lost = sorted(0..500);
    lost.runs.pop();
    assert!(matches!(read(&lost), Err(Unsortable::OutOfOrder)));
}

#[test]
fn groups_that_the_source_has_in_another_order_are_found() {
    let exchanged = (0..500).map(|position| match position {
        100 => 101,
        101 => 100,
        position => position,
    });
    let sorted = sorted(exchanged);
    assert!(matches!(read(&sorted), Err(Unsortable::OutOfOrder)));
}

#[test]
fn a_run_holds_many_groups_and_a_read_may_end_anywhere_in_them() {
    let sorted = sorted(0..500);
    let (at, end) = sorted.runs[0];
    for read_bytes in 1..2 * HEADER_BYTES {
        let mut run = Run {
            file: &sorted.file,
            at,
            end,
            read_bytes,
            bytes: Vec::new(),
            used: 0,
        };
        let mut groups = 0;
        while run.first_key().unwrap().is_some() {
            run.group().unwrap();
            groups += 1;
        }
        assert!(groups > 10, "{groups}");
    }
}

/// Regression: with 64 MiB the kernel killed a start that succeeded without sorting.
#[test]
fn the_buffers_take_a_small_part_of_little_memory_and_do_not_grow_with_much() {
    assert_eq!(run_bytes(64 << 20), 4 << 20);
    assert_eq!(run_bytes(256 << 20), 16 << 20);
    assert_eq!(run_bytes(u64::MAX), 16 << 20);
    assert!(run_bytes(0) > 0);
}
