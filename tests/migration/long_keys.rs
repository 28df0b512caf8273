//! Long keys make a SQLite copy several times as large as its source.

use common::convert;
use common::disk::{Disk, is_root};
use common::scenario::Scenario;

/// Regression: the run filled the disk, and then named less than half of what it needed.
#[test(slow)]
fn a_run_asks_for_the_same_space_as_its_dry_run_before_it_writes() {
    if !is_root("a disk that is too small") {
        return;
    }
    let rows: Vec<_> = (0..12_000)
        .map(|n| (format!("{n:01005}"), String::new()))
        .collect();
    let (scenario, disk) = (Scenario::of_rows(&rows), Disk::tmpfs(128 << 20));
    let data = scenario.copy_to(disk.path()).data();
    let [source, target] = ["state-machine.redb", "state-machine.db"].map(|name| data.join(name));
    disk.leave_free(63_000_000);
    let needed = |options: &[&str]| {
        let run = convert(&source, &target, options);
        assert_eq!(run.code, 74, "{run:?}");
        let (before, _) = run.err.split_once(" bytes are needed").expect(&run.err);
        before.rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let bytes = needed(&["--dry-run"]);
    assert_eq!(needed(&[]), bytes);
    disk.leave_free(bytes + (64 << 10));
    assert_eq!(convert(&source, &target, &[]).code, 0);
}
