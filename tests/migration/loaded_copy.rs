//! Aspen writes the pages of a copy's pairs itself. Other programs accept them, and a defect in them stops
//! the migration. The unit tests of `crates/migration/src/datafile/writer` have more kinds of defects.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use common::client::{put, value};
use common::hold::{Hold, VERIFY};
use common::node::bare_node_of;
use common::paths::migrate_program;
use common::previous_release::previous_release;
use common::read;
use common::recorded::Installation;
use common::scenario::Scenario;

/// Changes only the checksum of the third page, which is the root of the index. SQLite itself ignores it.
fn break_checksum(data: &Path) {
    let path = data.join("state-machine.db.aspen-tmp");
    let copy = std::fs::File::options().write(true).open(path).unwrap();
    copy.write_all_at(&[0; 8], 3 * 4096 - 16).unwrap();
}

#[cfg(debug_assertions)]
#[test(slow)]
fn a_start_does_not_publish_a_copy_with_a_wrong_page() {
    let scenario = Scenario::alone("sqlite");
    for verify in ["full", "sample"] {
        let (copy, hold) = (scenario.copy(), Hold::at(VERIFY));
        let before = copy.file_hashes();
        let launch = hold.obeyed_by(copy.launch());
        let launch = launch.env("ASPEN_MIGRATION__MODE", "offline");
        let node = launch.env("ASPEN_MIGRATION__VERIFY", verify).start();
        hold.run_to(VERIFY);
        break_checksum(&copy.data());
        hold.release();
        let log = node.end().with(65).log;
        assert!(
            log.contains("byte 8192 does not match its checksum"),
            "{log}"
        );
        assert_eq!(copy.file_hashes(), before);
    }
}

#[cfg(debug_assertions)]
#[test(slow)]
fn the_tool_does_not_publish_a_copy_with_a_wrong_page_without_verification() {
    let scenario = Scenario::alone("sqlite");
    let (copy, hold) = (scenario.copy(), Hold::at(VERIFY));
    let before = copy.file_hashes();
    let mut tool = Command::new(migrate_program());
    tool.args([
        "--source",
        "state-machine.redb",
        "--target",
        "state-machine.db",
    ])
    .current_dir(copy.data())
    .envs(hold.environment());
    let run = std::thread::scope(|scope| {
        let running = scope.spawn(|| common::finished(&tool.output().unwrap()));
        hold.run_to(VERIFY);
        break_checksum(&copy.data());
        hold.release();
        running.join().unwrap()
    });
    assert!(run.code == 65 && run.err.contains("checksum"), "{run:?}");
    assert_eq!(copy.file_hashes(), before);
}

#[test(slow)]
fn the_previous_release_serves_and_changes_a_migrated_file() {
    let Some(previous) = previous_release() else {
        return;
    };
    let installation = Installation::unpack("snapshotted");
    installation.node(1).start().ready_then_stop();
    let old = bare_node_of(&previous).env("ASPEN_DATA_DIR", installation.data(1));
    let mut old = old.env("ASPEN_HTTP_ADDR", "127.0.0.1:0").start();
    let address = old.ready();
    for (key, expected) in installation.expected().into_iter().step_by(97) {
        if key.bytes().all(|byte| byte.is_ascii_graphic()) {
            assert_eq!(value(address, &key), Some(expected));
        }
    }
    put(address, "later", "kept");
    // A scrub reads every page, and compares the rows with their checksum.
    let scrub = common::ctl_at(address, &["scrub"]);
    assert_eq!(scrub.code, 0, "{scrub:?}");
    old.stop().with(0);
    let database = installation.data(1).join("state-machine.db");
    assert_eq!(read::query(&database, "PRAGMA integrity_check"), [["ok"]]);
}
