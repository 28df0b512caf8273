//! The time from exec to `READY=1`, as systemd sees it: with little and with much data, after a
//! clean stop and after a kill during puts.
//!
//! After a kill, the node reads every page of the Raft log, whatever the size of the state machine.
//! So before those starts both logs are filled with single puts, which gives the most pages. The
//! starts after a clean stop use the logs of the bulk load.

use std::ffi::OsString;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::common::{Result, Runs, sync_disks};
use crate::data::Shape;
use crate::load::{Load, Request, Windows, fill, measure};
use crate::server::{Peer, Programs, Server, Wrapping};
use crate::setting::{describe, fdatasync_rate};
use crate::{Bench, table};

/// Starts of each store after a clean stop. Each takes milliseconds and is noisy, so many are
/// needed.
const CLEAN_STARTS: usize = 25;
/// Starts of each store after a kill. Each needs a load first.
const KILLED_STARTS: usize = 5;
/// Keys of the small state machine: with their values, 1 MB.
const FEW: u64 = 1_000;
/// How long puts run before a kill.
const LOAD_TIME: Duration = Duration::from_secs(2);
const CONNECTIONS: u64 = 64;
/// Bytes to put before the kills: the most that a log holds before it is purged to `raft.log_keep`.
const LOG_BYTES: u64 = 320 << 20;
/// After this time the log is purged to `raft.log_keep`: the node checks every two seconds.
const PURGE_WAIT: Duration = Duration::from_secs(5);
/// A start that takes longer has failed.
const READY_WITHIN: Duration = Duration::from_secs(120);

/// How the node ended before the start that is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Clean,
    Kill,
}

/// Measures and prints the table.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let value_bytes = bench.value_bytes.unwrap_or(1_000);
    let many = bench
        .keys
        .unwrap_or(if bench.quick { 20_000 } else { 1_000_000 });
    let disk = Runs(vec![fdatasync_rate(&bench.dir)?]);
    let mut stores = Vec::new();
    for keys in [FEW, many] {
        let shape = Shape { keys, value_bytes };
        let dir = bench.empty_dir(&format!("start-{keys}"))?;
        let server = Server::start(&bench.programs, Peer::Sqlite, &dir)?;
        eprintln!("loading {} bytes", table::thousands(shape.bytes()));
        fill(&server, shape).await?;
        server.stop()?;
        stores.push((shape, dir));
    }
    println!("\n## From exec to READY=1\n");
    println!(
        "Medians of {CLEAN_STARTS} and {KILLED_STARTS} starts, in turn, files in the page cache. \
         Before the kills both logs are filled with single puts. {}\n",
        describe(&bench.programs, &bench.dir, &disk)?
    );
    println!(
        "| | {} keys | {} keys | ratio |",
        table::thousands(FEW),
        table::thousands(many)
    );
    println!("|---|---|---|---|");
    for (end, starts, what) in [
        (End::Clean, CLEAN_STARTS, "after a clean end"),
        (
            End::Kill,
            KILLED_STARTS,
            "after `kill -9` in the middle of puts",
        ),
    ] {
        if end == End::Kill {
            for (shape, dir) in &stores {
                let bytes = LOG_BYTES.min(many * value_bytes as u64);
                fill_log(bench, *shape, dir, bytes).await?;
            }
        }
        let mut runs = [Runs::default(), Runs::default()];
        for _ in 0..starts {
            for ((shape, dir), runs) in stores.iter().zip(&mut runs) {
                // Otherwise the node stopped cleanly when it was loaded or last measured.
                if end == End::Kill {
                    kill_under_load(bench, Peer::Sqlite, *shape, dir).await?;
                }
                runs.0.push(start_once(&bench.programs, Peer::Sqlite, dir)?);
            }
        }
        print_row(what, &runs);
    }
    for (_, dir) in stores {
        std::fs::remove_dir_all(dir)?;
    }
    Ok(())
}

fn print_row(what: &str, runs: &[Runs; 2]) {
    let [few, many] = runs.each_ref().map(Runs::median);
    let cell = |runs: &Runs| {
        let (least, most) = runs.spread();
        let median = table::time(runs.median());
        format!("{median} ({} to {})", table::time(least), table::time(most))
    };
    let ratio = many / few;
    println!(
        "| {what} | {} | {} | {ratio:.2} |",
        cell(&runs[0]),
        cell(&runs[1]),
    );
}

/// Fills the log with single puts, and waits until it has been purged.
async fn fill_log(bench: &Bench, shape: Shape, dir: &Path, bytes: u64) -> Result<()> {
    let server = Server::start(&bench.programs, Peer::Sqlite, dir)?;
    let servers = [&server];
    let mut put = 0;
    while put < bytes {
        let load = measure(&servers, shape, Request::Put, CONNECTIONS, LOAD_TIME);
        put += load.await?.latencies.count() * shape.value_bytes as u64;
    }
    sleep(PURGE_WAIT).await;
    server.stop()
}

pub(crate) async fn kill_under_load(
    bench: &Bench,
    peer: Peer,
    shape: Shape,
    dir: &Path,
) -> Result<()> {
    let server = Server::start(&bench.programs, peer, dir)?;
    let windows = Arc::new(Windows::new(1));
    let shared = Arc::clone(&windows);
    let load = Load::start(&[&server], shape, Request::Put, CONNECTIONS, shared).await?;
    sleep(LOAD_TIME).await;
    server.kill()?;
    drop(load);
    Ok(())
}

/// Seconds from exec to `READY=1`.
pub(crate) fn start_once(programs: &Programs, peer: Peer, dir: &Path) -> Result<f64> {
    sync_disks();
    let (server, ready) = start_until_ready(programs, peer, dir, Vec::new())?;
    server.stop()?;
    Ok(ready)
}

/// Returns the running server, and the seconds from exec to `READY=1`. `prefix` is that of [`Wrapping`].
pub(crate) fn start_until_ready(
    programs: &Programs,
    peer: Peer,
    dir: &Path,
    prefix: Vec<OsString>,
) -> Result<(Server, f64)> {
    let socket = Socket::bind()?;
    let notify = Some(socket.path.clone());
    let began = Instant::now();
    let server = Server::start_wrapped(programs, peer, dir, &Wrapping { prefix, notify })?;
    let ready = socket
        .ready(began)
        .map_err(|error| server.with_output(error))?;
    Ok((server, ready))
}

/// What systemd listens on.
struct Socket {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Socket {
    /// Binds in the temporary directory, whose path is short enough for a socket.
    fn bind() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("serving-{}.notify", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path)?;
        socket.set_read_timeout(Some(READY_WITHIN))?;
        Ok(Self { socket, path })
    }

    /// Seconds since `began` until the node says that it is ready.
    fn ready(&self, began: Instant) -> Result<f64> {
        let mut message = [0; 4096];
        loop {
            let length = self.socket.recv(&mut message)?;
            let elapsed = began.elapsed();
            if message[..length]
                .split(|&byte| byte == b'\n')
                .any(|line| line == b"READY=1")
            {
                return Ok(elapsed.as_secs_f64());
            }
            if elapsed > READY_WITHIN {
                return Err("is not ready".into());
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
