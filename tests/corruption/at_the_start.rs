//! A start acts on the header, the schema and the metadata of a state machine before any scrub. If a
//! bit has flipped there, the node does not run on it, and names the repair.

use std::path::Path;
use std::process::Command;

use aspen::internal::raft_log::Log;
use common::client::{eventually, flush, healthy, put, value};
use common::cluster::Cluster;
use common::corruption::{KEY, RIGHT, fill, flip_bit};
use common::fixture::scratch;
use common::node::Launch;
use common::operator::move_wal_away;
use common::seed::sample;
use common::{contents, ctl_at};
use rusqlite::Connection;

use super::{follow, integrity, outgrow_log, scrub, state_machine, with_short_logs};

const APPLIED: &str = "last_applied_log";
const MEMBERSHIP: &str = "last_membership";
const CLUSTER: &str = "aspen_cluster";

/// A byte of a record's value. The last byte of its name is -1.
type Place = (&'static str, isize);

const NAME_OF_APPLIED: Place = (APPLIED, -1);
const APPLIED_TERM: Place = (APPLIED, 2);
const APPLIED_LEADER: Place = (APPLIED, 9);
const APPLIED_INDEX: Place = (APPLIED, 19);
const NAME_OF_MEMBERSHIP: Place = (MEMBERSHIP, -1);
const MEMBERSHIP_INDEX: Place = (MEMBERSHIP, 19);
const FIRST_VOTER: Place = (MEMBERSHIP, 43);
const CLUSTER_ID: Place = (CLUSTER, 5);
/// In a cluster of three. The voter 3 becomes 2, so two members pass for all.
const THIRD_VOTER: Place = (MEMBERSHIP, 57);
/// In a cluster of three.
const FIRST_ADDRESS: Place = (MEMBERSHIP, 89);

fn record(file: &Path, name: &str) -> Vec<u8> {
    let select = "SELECT value FROM state_machine_meta WHERE key = ?";
    let database = Connection::open(file).unwrap();
    database
        .query_row(select, [name], |row| row.get(0))
        .unwrap()
}

fn flip(file: &Path, (name, offset): Place) {
    let row = [name.as_bytes(), &record(file, name)].concat();
    let mut bytes = std::fs::read(file).unwrap();
    // Free space may hold former copies.
    let copies = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(&row)));
    assert!(!copies.is_empty());
    for at in copies {
        bytes[(at + name.len()).checked_add_signed(offset).unwrap()] ^= 1;
    }
    std::fs::write(file, bytes).unwrap();
}

/// Flips the bits of `mask` at `offset` from the first `text` in the file.
fn flip_near(file: &Path, text: &str, offset: usize, mask: u8) {
    let mut bytes = std::fs::read(file).unwrap();
    let at = (0..bytes.len()).find(|at| bytes[*at..].starts_with(text.as_bytes()));
    bytes[at.unwrap() + offset] ^= mask;
    std::fs::write(file, bytes).unwrap();
}

fn launch(cluster: &Cluster) -> Launch {
    cluster.launch(1, &cluster.members())
}

/// Nodes with data. The log of the first has lost the entry with the membership, and meets a backup.
fn with_purged_log(members: usize) -> Cluster {
    let cluster = with_short_logs(&vec!["sqlite"; members]).started();
    let address = cluster.address(1);
    fill(address);
    cluster.cluster_id(1);
    outgrow_log(address);
    let to = cluster.data(1).display().to_string();
    assert_eq!(ctl_at(address, &["backup", &to]).code, 0);
    cluster
}

/// The start and the dry run of the stopped first node name a repair, which makes it intact.
fn assert_ends_well(cluster: &mut Cluster, last: &str) {
    let dry_run = launch(cluster).dry_run();
    assert_eq!(dry_run.code, 65, "{dry_run:?}");
    let said = format!("{}{}", dry_run.out, dry_run.err);
    assert!(said.contains("aspenctl repair --data-dir"), "{said}");
    follow(&launch(cluster).start().end().with(65).log);
    let address = cluster.start(1);
    healthy(address);
    assert_eq!(value(address, "last").as_deref(), Some(last));
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
    assert!(scrub(address).is_null());
}

fn assert_each_ends_well(cluster: &mut Cluster, places: Vec<Place>) {
    for place in places {
        let last = format!("{place:?}");
        println!("{last}");
        put(cluster.address(1), "last", &last);
        assert_eq!(value(cluster.address(1), "last").as_ref(), Some(&last));
        cluster.stop(1);
        flip(&state_machine(cluster, 1), place);
        assert_ends_well(cluster, &last);
    }
}

#[test(slow)]
fn a_single_node_names_the_repair() {
    let places = [
        NAME_OF_APPLIED,
        APPLIED_TERM,
        APPLIED_LEADER,
        APPLIED_INDEX,
        NAME_OF_MEMBERSHIP,
        MEMBERSHIP_INDEX,
        FIRST_VOTER,
        CLUSTER_ID,
    ];
    assert_each_ends_well(&mut with_purged_log(1), sample(2, places));
}

#[test(slow)]
fn so_it_does_for_its_header_and_its_schema() {
    let flips = [
        ("the write version", "SQLite format", 18, 0x20),
        ("the schema format", "SQLite format", 47, 0x40),
        ("text that is no UTF-8", "value BLOB NOT NULL", 6, 0x80),
        ("the kind of a table", "tablesnapshots", 0, 0x20),
        ("the name of an index", "sqlite_autoindex_snap", 0, 0x20),
    ];
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    for (what, text, offset, mask) in sample(2, flips) {
        println!("{what}");
        put(cluster.address(1), "last", what);
        cluster.stop(1);
        flip_near(&state_machine(&cluster, 1), text, offset, mask);
        assert_ends_well(&mut cluster, what);
    }
}

/// Regression: the start named the repair, which found no corruption.
#[test(slow)]
fn a_redb_file_whose_header_counts_no_page_is_repaired() {
    let mut cluster = Cluster::all(&["redb"]);
    fill(cluster.address(1));
    put(cluster.address(1), "last", "kept");
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[28..32].fill(0);
    std::fs::write(&file, bytes).unwrap();
    assert_ends_well(&mut cluster, "kept");
}

/// Regression: the start passed on redb's advice to upgrade the file.
#[test(slow)]
fn a_redb_file_with_a_wrong_version_in_either_commit_slot_is_repaired() {
    let mut cluster = Cluster::all(&["redb"]);
    fill(cluster.address(1));
    put(cluster.address(1), "last", "kept");
    for slot in [64, 192] {
        cluster.stop(1);
        flip_near(&state_machine(&cluster, 1), "redb", slot, 1);
        assert_ends_well(&mut cluster, "kept");
    }
}

/// Regression: the start failed with "another program has overwritten" the file.
#[test(slow)]
fn a_member_whose_index_has_lost_the_position_repairs_itself() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    fill(cluster.address(1));
    assert!(value(cluster.address(1), "z299").is_some());
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    let mut bytes = std::fs::read(&file).unwrap();
    // The index follows its table.
    let in_index = (0..bytes.len()).rfind(|at| bytes[*at..].starts_with(APPLIED.as_bytes()));
    bytes[in_index.unwrap() + 14] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    cluster.start(1);
    put(cluster.address(2), "last", "kept");
    eventually("a repair", || {
        integrity(cluster.address(1))["history"]["repairs"] == 1
    });
    assert_eq!(value(cluster.address(1), "last").as_deref(), Some("kept"));
}

/// Regression: the member repaired its file, and went on with the wrong voters as `healthy`.
#[test(slow)]
fn a_member_never_runs_with_wrong_voters_or_addresses() {
    let places = [THIRD_VOTER, FIRST_ADDRESS];
    assert_each_ends_well(&mut with_purged_log(3), sample(1, places));
}

#[test(slow)]
fn a_whole_log_is_not_applied_to_rows_that_have_lost_their_position() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    assert_each_ends_well(&mut cluster, vec![NAME_OF_APPLIED]);
}

/// After a power cut, the log has entries that the state machine lacks.
#[test(slow)]
fn a_position_that_has_moved_forward_within_the_log_skips_no_write() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    let older = std::fs::read(&file).unwrap();
    put(cluster.start(1), "last", "kept");
    cluster.stop(1);
    let later_position = record(&file, APPLIED);
    std::fs::write(&file, older).unwrap();
    let update = "UPDATE state_machine_meta SET value = ? WHERE key = ?";
    let database = Connection::open(&file).unwrap();
    database.execute(update, (later_position, APPLIED)).unwrap();
    drop(database);
    assert_ends_well(&mut cluster, "kept");
}

/// The database then looks like a newer one than that of its write-ahead log.
#[test(slow)]
fn after_a_kill_the_repair_is_named_once_the_write_ahead_log_is_set_aside() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    // Opening the database after the kill would empty the write-ahead log, so this corrupts a copy.
    let dir = scratch();
    let corrupt = dir.join("damaged.db");
    std::fs::copy(&file, &corrupt).unwrap();
    flip(&corrupt, APPLIED_INDEX);
    put(cluster.start(1), "last", "kept");
    flush(cluster.address(1));
    cluster.kill(1);
    std::fs::copy(&corrupt, &file).unwrap();
    move_wal_away(&launch(&cluster).start().end().with(65).log);
    assert_ends_well(&mut cluster, "kept");
}

#[test(slow)]
fn a_voter_without_an_address_is_corruption_in_a_file_without_a_checksum() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    put(cluster.address(1), "last", "kept");
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    let remove = "DELETE FROM state_machine_meta WHERE key = 'aspen_checksum'";
    Connection::open(&file)
        .unwrap()
        .execute_batch(remove)
        .unwrap();
    flip(&file, FIRST_VOTER);
    assert_ends_well(&mut cluster, "kept");
}

#[test(slow)]
fn a_missing_state_machine_is_repaired_if_the_log_goes_back_to_a_backup() {
    let mut cluster = with_purged_log(1);
    put(cluster.address(1), "last", "kept");
    cluster.stop(1);
    std::fs::remove_file(state_machine(&cluster, 1)).unwrap();
    assert_ends_well(&mut cluster, "kept");
}

#[test(slow)]
fn a_single_node_whose_log_has_a_corrupt_identity_goes_on_with_the_printed_command() {
    let mut cluster = Cluster::all(&["sqlite"]);
    put(cluster.address(1), "last", "kept");
    cluster.stop(1);
    let log = Log::open(&cluster.data(1).join("raft-log.redb"), None).unwrap();
    log.set_meta("identity", b"{").unwrap();
    log.close().unwrap();
    drop(log);
    let refusal = launch(&cluster).start().end().with(65).log;
    let (_, command) = refusal.split_once("run: aspenctl ").expect(&refusal);
    let command = format!("{} {} --yes", common::paths::ctl_program(), command.trim());
    let status = Command::new("sh").args(["-ec", &command]).status();
    assert!(status.unwrap().success(), "{command}");
    assert_eq!(value(cluster.start(1), "last").as_deref(), Some("kept"));
}

/// A repair from that log would undo the write.
#[test(slow)]
fn a_write_of_a_program_without_checksums_beside_an_older_log_is_no_corruption() {
    let mut cluster = Cluster::all(&["sqlite"]);
    fill(cluster.address(1));
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    flip(&file, APPLIED_INDEX);
    let write = "INSERT INTO state_machine_kv VALUES ('later', 'write')";
    Connection::open(&file)
        .unwrap()
        .execute_batch(write)
        .unwrap();
    let before = contents(&cluster.data(1));
    let log = launch(&cluster).start().end().with(65).log;
    assert!(log.contains("the log is an older copy"), "{log}");
    assert!(!log.contains("aspenctl repair"), "{log}");
    assert_eq!(contents(&cluster.data(1)), before);
}

/// As after a power cut, or after corruption has stopped the applying of entries.
#[test(slow)]
fn a_corrupt_member_that_has_not_applied_a_change_of_members_still_repairs_itself() {
    let mut cluster = Cluster::all(&["sqlite"; 3]);
    fill(cluster.address(1));
    assert!(value(cluster.address(1), "z299").is_some());
    cluster.stop(1);
    let file = state_machine(&cluster, 1);
    let older = std::fs::read(&file).unwrap();
    let address = cluster.start(1);
    healthy(address);
    let removed = ctl_at(address, &["members", "remove", "3"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    assert!(value(address, "z299").is_some());
    cluster.stop(1);
    std::fs::write(&file, older).unwrap();
    flip_bit(&file);
    cluster.start(1);
    scrub(address);
    healthy(address);
    assert_eq!(value(address, KEY).as_deref(), Some(RIGHT));
}
