//! A redb copy that differs from its source is refused, whoever makes it and whatever the flags are.
#![cfg(debug_assertions)] // release builds cannot be held

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use common::client::{put, value};
use common::fixture::scratch;
use common::hold::Hold;
use common::node::node_on;
use common::paths::migrate_program;
use common::{Run, ctl_at, finished};

const VALUE: &str = "the value that the source has";

/// Changes [`VALUE`] in `copy`, while `work` waits to verify that file.
fn with_wrong_value(hold: &Hold, copy: &Path, work: impl FnOnce() -> Run + Send) -> Run {
    let point = format!("verify {}", copy.file_name().unwrap().display());
    hold.move_to(&point);
    std::thread::scope(|scope| {
        let working = scope.spawn(work);
        hold.run_to(&point);
        let file = std::fs::File::options().write(true).open(copy).unwrap();
        let bytes = std::fs::read(copy).unwrap();
        for (at, text) in (0..).zip(bytes.windows(VALUE.len())) {
            if text == VALUE.as_bytes() {
                file.write_all_at(b"T", at).unwrap();
            }
        }
        hold.release();
        working.join().unwrap()
    })
}

#[test(slow)]
fn the_tool_refuses_a_wrong_redb_copy_without_a_flag() {
    let dir = scratch();
    let hold = Hold::at("");
    let mut node = node_on(&dir.join("data")).start();
    put(node.ready(), "key", VALUE);
    node.stop().with(0);
    let mut tool = Command::new(migrate_program());
    tool.args(["--source", "data/state-machine.db", "--target", "copy.redb"]);
    tool.current_dir(&*dir).envs([hold.variable()]);
    let convert = || finished(&tool.output().unwrap());
    let run = with_wrong_value(&hold, &dir.join("copy.redb.aspen-tmp"), convert);
    assert_eq!(run.code, 65, "{run:?}");
    assert!(!dir.join("copy.redb").exists());
}

#[test(slow)]
fn a_node_on_redb_refuses_the_wrong_file_of_a_compaction_and_serves_on() {
    let dir = scratch();
    let hold = Hold::at("");
    let (variable, file) = hold.variable();
    let launch = node_on(&dir).env("ASPEN_STORAGE_BACKEND", "redb");
    let mut node = launch.env(variable, file).start();
    let address = node.ready();
    put(address, "key", VALUE);
    let compact = || ctl_at(address, &["compact"]);
    let run = with_wrong_value(&hold, &dir.join("copy.db.aspen-tmp"), compact);
    assert!(run.code != 0 && run.err.contains("corrupt"), "{run:?}");
    assert_eq!(value(address, "key").as_deref(), Some(VALUE));
    assert_eq!(compact().code, 0);
}
