//! The dry run and the start agree, on legacy directories and on Aspen's own after random mishaps. The
//! command that a refusal prints works.

use std::sync::atomic::{AtomicUsize, Ordering};

use common::client::put;
use common::node::{Launch, bare_node, reserved_address};
use common::recorded::Installation;
use common::{read, some};
use nix::sys::signal::Signal;

use crate::node::start::permissions::{as_user, give_to_user};

const RECORDINGS: [&str; 11] = [
    "young",
    "restarted",
    "sqlite",
    "after-the-guide",
    "never-formed",
    "cluster",
    "cluster-sqlite",
    "sigterm-tore-redb-log",
    "kill-tore-state-machine",
    "swapped-back",
    "version-c-redb",
];

/// The key that Aspen writes last if it has run, and a part of its value.
const LAST: &str = "written-last";
/// Stands for an edit of that row with the `sqlite3` shell.
const EDIT: &str = "# edit";

/// What may happen in a data directory. `$OTHER` is that of another recording.
const MISHAPS: [&str; 23] = [
    "true",
    "rm -f metadata.redb",
    "rm -f raft-log.redb",
    "rm -f raft-log.*",
    "rm -f state-machine.redb",
    "rm -f state-machine.db",
    "rm -f state-machine.db*",
    "cp $OTHER/raft-log.* .",
    "cp $OTHER/state-machine.* .",
    "touch start-empty state-machine.db.aspen-tmp",
    "for f in state-machine.db*; do mv $f $(echo $f | sed s/db/redb/) || true; done",
    "for f in raft-log.*; do printf x | dd of=$f bs=1 seek=4200 conv=notrunc; done",
    "for f in *.redb; do truncate -c -s 5000 $f; break; done",
    "aspen-migrate --source state-machine.redb --target state-machine.db || true",
    "for f in state-machine.*db; do dd if=/dev/zero of=$f bs=100 count=1 conv=notrunc,nocreat || true; done",
    "for f in raft-log.*db; do dd if=/dev/zero of=$f bs=100 count=1 conv=notrunc,nocreat || true; done",
    "LC_ALL=C sed -i s/value-written-last/Value-written-last/ raft-log.redb || true",
    EDIT,
    "chmod -f a-w state-machine.* || true",
    "chmod -f a-w state-machine.*-wal state-machine.*-shm || true",
    "chmod -f a-w raft-log.* || true",
    "chmod -f a-w aspen.lock || true",
    "chmod a-w .",
];

/// How the commands in a refusal begin.
const COMMANDS: [&str; 6] = ["mkdir ", "mv ", "cp ", "rm ", "chown ", "aspenctl restore "];

const VARIABLES: [(&str, &str); 6] = [
    ("ASPEN_MIGRATION__MODE", "offline"),
    ("ASPEN_MIGRATION__MODE", "live"),
    ("ASPEN_STORAGE_BACKEND", "redb"),
    ("ASPEN_STORAGE_BACKEND", "memory"),
    ("ASPEN_NODE_ID", "2"),
    ("ASPEN_CLUSTER__JOIN", "true"),
];

/// The first command in `message` that needs neither another node nor a word from the operator.
fn first_command(message: &str) -> Option<&str> {
    let starts = message
        .match_indices(": ")
        .chain(message.match_indices("\n    "));
    let mut commands = Vec::from_iter(starts.map(|(at, separator)| at + separator.len()));
    commands.sort_unstable();
    let lines = commands
        .into_iter()
        .filter_map(|at| message[at..].lines().next());
    lines
        .filter(|line| COMMANDS.iter().any(|start| line.starts_with(start)))
        .find(|line| !line.contains("--node-id ID") && !line.contains("HOST"))
}

/// Lets Aspen run on the directory, write if it is alone, and end by `signal`.
fn run_once(launch: Launch, name: &str, signal: Signal) {
    let mut node = launch.start();
    if !name.starts_with("cluster") {
        put(node.ready(), LAST, &format!("value-{LAST}"));
        node.signal(signal);
    }
    node.end();
}

/// Returns whether the node has started.
fn check_case(seed: &[u8]) -> bool {
    let draw = |n: u64, of: usize| {
        usize::try_from(xxhash_rust::xxh3::xxh3_64_with_seed(seed, n) % of as u64).unwrap()
    };
    let [name, other] = [0, 1].map(|n| RECORDINGS[draw(n, RECORDINGS.len())]);
    let mut mishaps = [2, 3].map(|n| MISHAPS[draw(n, MISHAPS.len())]);
    // Nothing else can happen to files that are read-only.
    mishaps.sort_by_key(|it| (*it != EDIT, it.starts_with("chmod")));
    let (variable, value) = VARIABLES[draw(4, VARIABLES.len())];
    let ended_by = [None, None, Some(Signal::SIGKILL), Some(Signal::SIGTERM)][draw(5, 4)];
    let story = format!("{name}, {ended_by:?}, {mishaps:?} of {other}, {variable}={value}");

    let [installation, other] = [name, other].map(Installation::unpack);
    let peer = reserved_address().to_string();
    let launch = || {
        let node = as_user(bare_node()).env("ASPEN_DATA_DIR", installation.data(1));
        node.env("ASPEN_HTTP_ADDR", "127.0.0.1:0")
            .env("ASPEN_CLUSTER__PEER_LISTEN", &peer)
    };
    give_to_user(&installation.dir);
    if let Some(signal) = ended_by {
        run_once(launch(), name, signal);
    }
    let database = installation.data(1).join("state-machine.db");
    let is_edited = mishaps.contains(&EDIT) && database.exists();
    if is_edited {
        let rows = format!("key = '{LAST}' OR key LIKE 'hot/%'");
        read::query(
            &database,
            &format!("UPDATE state_machine_kv SET value = '' WHERE {rows}"),
        );
    }
    let other = other.data(1).display().to_string();
    let script = mishaps.join("\n");
    installation.shell(&format!("OTHER={other}; cd data/node-1\n{script}"));
    // What root has made belongs to the node, as after `chown -R`.
    installation.shell("chown -R --reference=. data");

    let before = installation.hashes(1);
    let dry_run = launch().env(variable, value).dry_run();
    assert_eq!(installation.hashes(1), before, "{story}");
    let mut node = launch().env(variable, value).start();
    let is_ready = node.wait_for_notification("READY=1");
    let ended = if is_ready { node.stop() } else { node.end() };
    assert_eq!(
        ended.code(),
        Some(dry_run.code),
        "{story}: {dry_run:?}, {ended:?}"
    );
    assert!(
        is_ready || installation.hashes(1) == before,
        "{story}: {ended:?}"
    );

    installation.shell("chmod -R u+w data");
    // A refusal for another cause does not read all rows, so only the restore finds the edit.
    let can_work = |command: &&str| !(is_edited && command.starts_with("aspenctl restore"));
    if let Some(command) = first_command(&dry_run.err).filter(can_work) {
        println!("{story}: {}", dry_run.err);
        installation.shell(&common::operator::confirmed(command));
        let again = launch().env(variable, value).dry_run();
        assert_ne!(again.err, dry_run.err, "{story}");
    }
    is_ready
}

#[test(slow)]
fn a_start_ends_as_its_dry_run_and_a_refusal_changes_no_byte() {
    let count = match std::env::var_os("ASPEN_TEST_EXHAUSTIVE") {
        Some(_) => 2_000,
        None => 80,
    };
    let cases: Vec<u64> = (0..count).collect();
    let seed = common::seed::seed();
    let passed = AtomicUsize::new(0);
    some(
        12,
        &cases,
        |case| format!("case {case}"),
        |case| {
            let is_ready = check_case(&[seed, *case].map(u64::to_le_bytes).concat());
            passed.fetch_add(usize::from(is_ready), Ordering::Relaxed);
        },
    );
    let passed = passed.into_inner();
    assert!(
        (cases.len() / 10..cases.len() * 9 / 10).contains(&passed) || common::seed::is_sampled(),
        "{passed}"
    );
}

#[test]
fn a_dry_run_creates_nothing_and_finds_a_port_that_is_taken() {
    let dir = common::fixture::scratch();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (address, code) in [(reserved_address(), 0), (taken.local_addr().unwrap(), 74)] {
        let node = bare_node()
            .cwd(&dir)
            .env("ASPEN_HTTP_ADDR", address.to_string());
        let ran = node.env("ASPEN_LOG__FILE", "node.log").dry_run();
        assert_eq!(ran.code, code, "{ran:?}");
        assert_eq!(
            ran.out.contains("begin with an empty store"),
            code == 0,
            "{ran:?}"
        );
    }
    assert_eq!(common::listing(&dir), [""; 0]);
}
