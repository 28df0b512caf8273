//! The leader of three nodes stalls under load: for how long nobody's put is answered, and how long
//! the stalled node takes to answer `/livez`. Needs `sqlite3`, `strace`, and the right to trace.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Endpoint, Failure, aspen};
use crate::cluster::{Cluster, dir_of, one_move};
use crate::common::{Result, Runs};
use crate::data::Shape;
use crate::load::fill;
use crate::server::{Peer, Place, Server};
use crate::{Bench, table};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
enum Stall {
    /// Another program holds the database's write lock.
    Lock,
    /// Each system call of this name takes three seconds in the thread of this name.
    Slow {
        thread: &'static str,
        call: &'static str,
    },
}

const STALLS: [(&str, Stall); 3] = [
    ("its database is locked", Stall::Lock),
    (
        "its Raft log syncs in 3 s",
        Stall::Slow {
            thread: "raft-log",
            call: "fdatasync",
        },
    ),
    (
        "its database writes in 3 s",
        Stall::Slow {
            thread: "flush",
            call: "pwrite64",
        },
    ),
];

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let shape = Shape {
        keys: bench.keys.unwrap_or(100_000),
        value_bytes: bench.value_bytes.unwrap_or(100),
    };
    drop(bench.empty_dir("cluster")?);
    let cluster = Cluster::start(bench, Peer::Sqlite, &Place::of(3)?)?;
    fill(&cluster.0[&cluster.leader().await?], shape).await?;
    println!("\n## The leader stalls, puts through the others\n");
    println!("| | times | longest time without an answer | longest `/livez` of that node |");
    println!("|---|---|---|---|");
    for (name, stall) in STALLS {
        let (mut gaps, mut livez) = (Runs::default(), Duration::ZERO);
        for _ in 0..bench.rounds() {
            let id = cluster.leader().await?;
            let (leader, mut others) = (&cluster.0[&id], cluster.all());
            others.retain(|server| server.api != leader.api);
            let mut cause = None;
            let stalling = async {
                let started = stall.start(bench, id, leader);
                cause = Some(started.map_err(|error| error.to_string())?);
                Ok(())
            };
            let (gap, _) = tokio::select! {
                measured = one_move(&others, shape, stalling) => measured?,
                Err(error) = probe(leader.api, &mut livez) => return Err(leader.with_output(error).into()),
            };
            gaps.0.push(gap.as_secs_f64());
            drop(cause);
            let recovered = Client::connect_when_ready(leader.peer, leader.api).await;
            recovered.map_err(|error| leader.with_output(error))?;
        }
        println!(
            "| {name} | {} | {} (median {}) | {} |",
            gaps.0.len(),
            table::time(gaps.most()),
            table::time(gaps.median()),
            table::time(livez.as_secs_f64()),
        );
    }
    cluster.stop()
}

/// Asks for `/livez` until an error, and keeps the `longest` time for a response.
async fn probe(api: Endpoint, longest: &mut Duration) -> std::result::Result<(), Failure> {
    loop {
        let began = Instant::now();
        aspen::Client::connect(api).await?.alive().await?;
        *longest = began.elapsed().max(*longest);
        sleep(PROBE_INTERVAL).await;
    }
}

impl Stall {
    fn start(self, bench: &Bench, id: u64, node: &Server) -> Result<Cause> {
        let (mut command, input) = match self {
            Self::Lock => {
                let mut shell = Command::new("sqlite3");
                shell.arg(dir_of(bench, id).join("data/state-machine.db"));
                (shell, ".timeout 60000\nBEGIN IMMEDIATE;\n")
            }
            Self::Slow { thread, call } => {
                let mut strace = Command::new("strace");
                strace.args(["-qq", "-o", "/dev/null", "-e", &format!("trace={call}")]);
                strace.args(["-e", &format!("inject={call}:delay_enter=3000000"), "-p"]);
                strace.arg(node.thread(thread)?);
                (strace, "")
            }
        };
        let started = command.stdin(Stdio::piped()).spawn();
        let mut cause = Cause(started.map_err(|error| format!("{command:?}: {error}"))?);
        let stdin = cause.0.stdin.as_mut().ok_or("no input")?;
        stdin.write_all(input.as_bytes())?;
        Ok(cause)
    }
}

/// The program that stalls a node, until this is dropped.
struct Cause(Child);

impl Drop for Cause {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}
