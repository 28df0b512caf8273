//! An operator locks the database in the `sqlite3` shell. In `foreign_locks`, the test process
//! takes the lock through a library.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use common::client::{eventually, flush, put, until, value};
use common::fixture::scratch;
use common::node::{get, node_on};
use common::{finished, has};

/// An interactive `sqlite3` shell.
struct Shell {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Shell {
    fn open(database: &Path) -> Self {
        let mut shell = Command::new("sqlite3");
        // The node may have the lock itself just then.
        shell.args(["-cmd", ".timeout 60000"]);
        shell.arg(database).stdin(Stdio::piped());
        let mut process = shell.stdout(Stdio::piped()).spawn().unwrap();
        Self {
            input: process.stdin.take().unwrap(),
            output: BufReader::new(process.stdout.take().unwrap()),
            process,
        }
    }

    /// Runs a statement that prints nothing, and returns once it is done.
    fn run(&mut self, statement: &str) {
        writeln!(self.input, "{statement};\nSELECT 'done';").unwrap();
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        assert_eq!(line, "done\n", "{statement}");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test(slow)]
fn a_write_lock_in_the_sqlite_shell_blocks_only_writes() {
    if !has(&["sqlite3"]) {
        return;
    }
    for begin in ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"] {
        let dir = scratch();
        let mut node = node_on(&dir).start();
        let address = node.ready();
        node.probe(address);
        put(address, "before", "v");
        flush(address);
        let mut shell = Shell::open(&dir.join("state-machine.db"));
        shell.run(begin);
        put(address, "during", "v");
        let health = until(
            || get(address, "/health"),
            |response| response.json()["checks"]["lock"]["message"].is_string(),
        );
        let message = health.json()["checks"]["lock"]["message"].to_string();
        let holder = format!("process {} (sqlite3)", shell.process.id());
        assert!(
            message.contains(&holder) && message.contains("write lock"),
            "{begin}: {message}"
        );
        let stale = get(address, "/api/kv/before?consistency=stale");
        assert_eq!(stale.status, 200, "{begin}: {stale:?}");
        shell.run("COMMIT");
        until(
            || get(address, "/health"),
            |response| response.status == 200,
        );
        assert_eq!(value(address, "during").as_deref(), Some("v"), "{begin}");
        node.stop().with(0);
    }
}

#[test(slow)]
fn an_operator_may_checkpoint_and_read_from_outside() {
    if !has(&["sqlite3"]) {
        return;
    }
    let dir = scratch();
    let mut node = node_on(&dir).start();
    let address = node.ready();
    let shell = |sql: &str| {
        let mut shell = Command::new("sqlite3");
        shell.args(["-cmd", ".timeout 60000"]);
        let output = shell.arg(dir.join("state-machine.db")).arg(sql).output();
        let run = finished(&output.unwrap());
        assert_eq!(run.code, 0, "{run:?}");
        run.out
    };
    let wal = || dir.join("state-machine.db-wal").metadata().unwrap().len();
    let count = || shell("SELECT count(*) FROM state_machine_kv");
    for rows in 1..=20 {
        put(address, &format!("key-{rows}"), "v");
        flush(address);
        // The node's own checkpoint may be running.
        eventually("the shell empties the write-ahead log", || {
            shell("PRAGMA wal_checkpoint(TRUNCATE)") == "0|0|0\n" && wal() == 0
        });
        assert_eq!(count(), format!("{rows}\n"));
    }
    // The shell was not the last to close: the log and its index are still the node's.
    put(address, "last", "v");
    flush(address);
    assert!(wal() > 0);
    node.stop().with(0);
    assert_eq!(shell("PRAGMA integrity_check"), "ok\n");
    assert_eq!(count(), "21\n");
}
