//! A live migration of a legacy directory, beside the offline start on the same files. Every start
//! begins with an empty page cache.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::client::{Client, Failure, aspen};
use crate::common::cgroup::Group;
use crate::common::{Result, drop_caches, read_through, sync_disks};
use crate::data::Shape;
use crate::legacy::{self, FILES};
use crate::load::{Latencies, Load, Request, Windows, measure};
use crate::server::{Peer, Server, Wrapping};
use crate::{Bench, table};

const CONNECTIONS: u64 = 64;
/// How long the node is measured without a migration, and how long it takes puts before a kill.
const LOAD_TIME: Duration = Duration::from_secs(5);
/// A source with more keys counts as large: its node gets little memory, and fewer cases.
const MANY_KEYS: u64 = 1_000_000;
const LITTLE_MEMORY_BYTES: u64 = 512 << 20;

/// Measures and prints a table for each source.
pub(crate) async fn run(bench: &Bench) -> Result<()> {
    let sizes = match bench.keys {
        Some(keys) => vec![keys],
        None if bench.quick => vec![20_000],
        None => vec![100_000, MANY_KEYS, 9_900_000],
    };
    for keys in sizes {
        let case = Case {
            bench,
            legacy: make_source(bench, keys)?,
            shape: Shape {
                keys,
                value_bytes: bench.value_bytes.unwrap_or(100),
            },
            group: match keys > MANY_KEYS {
                true => Group::with_memory(LITTLE_MEMORY_BYTES)?,
                false => Group::default(),
            },
        };
        let gb = case.legacy.join(FILES[0]).metadata()?.len() as f64 / 1e9;
        println!("\n## {} keys, {gb:.1} GB of redb\n", table::thousands(keys));
        println!("| | | against the offline start, or the quiet node |\n|---|---|---|");
        case.print().await?;
    }
    Ok(std::fs::remove_dir_all(bench.dir.join("live"))?)
}

/// With a snapshot, and not closed.
fn make_source(bench: &Bench, keys: u64) -> Result<PathBuf> {
    let mut flags = format!(
        "--value-bytes 1010 --alone-with-log {}",
        keys.min(MANY_KEYS)
    );
    if keys > MANY_KEYS {
        flags.push_str(" --streams 100");
    }
    legacy::generate(bench, "legacy-node", keys, &flags)
}

struct Case<'a> {
    bench: &'a Bench,
    legacy: PathBuf,
    /// The puts.
    shape: Shape,
    group: Group,
}

fn row(what: &str, seconds: f64, reference: f64) {
    println!(
        "| {what} | {} | {:.3} |",
        table::time(seconds),
        seconds / reference
    );
}

fn memory_row(what: &str, server: &Server) -> Result<()> {
    let peak = table::mib(server.memory()?.peak);
    println!("| {what}: peak memory | {peak} | |");
    Ok(())
}

impl Case<'_> {
    async fn print(&self) -> Result<()> {
        let dir = self.fresh_dir()?;
        until_disk_is_calm(&dir)?;
        let (server, offline) = self.start(&dir, "offline").await?;
        row("offline: first write and read", offline, offline);
        memory_row("offline", &server)?;
        let (servers, put) = ([&server], Request::Put);
        let peak = measure(&servers, self.shape, put, CONNECTIONS, LOAD_TIME).await?;
        let half = Some(peak.rate() / 2.0);
        let (quiet, gap) = self.put(&server, half, Some(LOAD_TIME)).await?;
        let quiet = quiet.percentile(99.0);
        println!("| quiet: peak rate | {} | |", table::rate(peak.rate()));
        row("quiet: p99 at half of it", quiet, quiet);
        println!(
            "| quiet: longest time without an answer | {} | |",
            table::time(gap)
        );
        memory_row("quiet", &server)?;
        server.stop()?;

        let (server, _) = self.start(&self.fresh_dir()?, "live").await?;
        let switched = until_switched(&server).await;
        switched.map_err(|error| server.with_output(error))?;
        memory_row("live, no load", &server)?;
        server.stop()?;

        let is_large = self.shape.keys > MANY_KEYS;
        let loads = [("half load", half), ("full load", None)];
        for (load, rate) in loads.into_iter().take(if is_large { 1 } else { 2 }) {
            let dir = self.fresh_dir()?;
            let stall = table::time(until_disk_is_calm(&dir)?);
            println!("| before the start: longest sync of the idle disk | {stall} | |");
            let (server, first) = self.start(&dir, "live").await?;
            row("live: first write and read", first, offline);
            let began = Instant::now();
            let (puts, gap) = self.put(&server, rate, None).await?;
            let took = began.elapsed().as_secs_f64();
            row(&format!("{load}: until the switch"), first + took, offline);
            row(&format!("{load}: p99"), puts.percentile(99.0), quiet);
            for (what, figure) in [
                ("longest time without an answer", table::time(gap)),
                ("puts a second", table::rate(puts.count() as f64 / took)),
                ("failed puts", puts.failures.to_string()),
            ] {
                println!("| {load}: {what} | {figure} | |");
            }
            memory_row(load, &server)?;
            server.stop()?;
        }

        self.print_stall(half).await?;

        let dir = self.fresh_dir()?;
        let (server, _) = self.start(&dir, "live").await?;
        let time = LOAD_TIME.min(Duration::from_secs_f64(offline / 2.0));
        let (puts, _) = self.put(&server, half, Some(time)).await?;
        server.kill()?;
        let what = format!("live, after a kill and {} puts", puts.count());
        row(&what, self.start(&dir, "live").await?.1, offline);
        if !is_large {
            let (_, first) = self.start(&self.closed()?, "live").await?;
            row("live, source closed", first, offline);
        }
        Ok(())
    }

    /// Starts without waiting for a calm disk. A loop of syncs beside the node tells whether a long time
    /// without a response is the node's or the disk's.
    async fn print_stall(&self, rate: Option<f64>) -> Result<()> {
        let dir = self.fresh_dir()?;
        // As after a legacy node has run on it.
        read_through(&self.legacy.join(FILES[0]))?;
        let (server, _) = self.start(&dir, "live").await?;
        let (probe, is_over) = (
            File::create(dir.join("probe"))?,
            Arc::new(AtomicBool::new(false)),
        );
        let shared = Arc::clone(&is_over);
        let syncs = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            while !shared.load(Ordering::Relaxed) {
                longest = longest.max(time_a_sync(&probe)?);
            }
            std::io::Result::Ok(longest.as_secs_f64())
        });
        let (_, gap) = self.put(&server, rate, None).await?;
        is_over.store(true, Ordering::Relaxed);
        let longest = syncs
            .join()
            .map_err(|_| "the loop of syncs has panicked")??;
        let what = "half load, right after the cache was emptied";
        for (which, seconds) in [
            ("time without an answer", gap),
            ("sync of another file", longest),
        ] {
            println!("| {what}: longest {which} | {} | |", table::time(seconds));
        }
        server.stop()
    }

    fn fresh_dir(&self) -> Result<PathBuf> {
        legacy::install(self.bench, &self.legacy, "live")
    }

    /// Without the flag in redb's header that asks for recovery.
    fn closed(&self) -> Result<PathBuf> {
        let dir = self.fresh_dir()?;
        let source = dir.join("data").join(FILES[0]);
        std::fs::remove_file(&source)?;
        std::fs::copy(self.legacy.join(FILES[0]), &source)?;
        let (file, mut flags) = (File::options().read(true).write(true).open(source)?, [0]);
        file.read_exact_at(&mut flags, 9)?;
        file.write_all_at(&[flags[0] & !2], 9)?;
        Ok(dir)
    }

    /// Returns the seconds from exec until a write is acknowledged and a legacy key is read.
    async fn start(&self, dir: &Path, mode: &str) -> Result<(Server, f64)> {
        let facts = std::fs::read(self.legacy.join("facts.json"))?;
        let facts: serde_json::Value = serde_json::from_slice(&facts)?;
        let mut prefix = self.group.prefix();
        prefix.extend(["env".into(), format!("ASPEN_MIGRATION__MODE={mode}").into()]);
        let (programs, notify) = (&self.bench.programs, None);
        sync_disks();
        drop_caches()?;
        // As after an installation.
        read_through(&programs.node)?;
        let began = Instant::now();
        let server =
            Server::start_wrapped(programs, Peer::Sqlite, dir, &Wrapping { prefix, notify })?;
        let served = async {
            let mut client = Client::connect_when_ready(server.peer, server.api).await?;
            client.put(&self.shape.pair(0, 0)).await?;
            let last = self.shape.keys - 1;
            match client.get(&self.shape.key(last)).await? {
                Some(value) if facts["last_value"] == value => Ok(()),
                value => self.shape.check(last, value.as_deref()),
            }
        };
        served.await.map_err(|error| server.with_output(error))?;
        Ok((server, began.elapsed().as_secs_f64()))
    }

    /// Puts random keys at `rate`, or as fast as they are taken; for `time`, or until the switch.
    /// Also returns the longest time without a response.
    async fn put(
        &self,
        server: &Server,
        rate: Option<f64>,
        time: Option<Duration>,
    ) -> Result<(Latencies, f64)> {
        let mut windows = Windows::new(1);
        windows.interval = rate.map(|rate| Duration::from_secs_f64(CONNECTIONS as f64 / rate));
        let windows = Arc::new(windows);
        let shared = Arc::clone(&windows);
        let mut load =
            Load::start(&[server], self.shape, Request::Put, CONNECTIONS, shared).await?;
        match time {
            Some(time) => sleep(time).await,
            None => until_switched(server)
                .await
                .map_err(|error| server.with_output(error))?,
        }
        let gap = windows.gap().as_secs_f64();
        windows.end();
        let puts = load.join(server).await?.remove(0);
        puts.report_failures("puts");
        Ok((puts, gap))
    }
}

/// Empties the page cache, and waits until syncs are quick again. A virtual machine may hand the freed
/// gigabytes to its host, and its disk stalls while it does. Returns the longest sync, in seconds.
fn until_disk_is_calm(dir: &Path) -> Result<f64> {
    const SLOW_SYNC: Duration = Duration::from_millis(40);
    const CALM: Duration = Duration::from_secs(5);
    const TIMEOUT: Duration = Duration::from_secs(60);
    sync_disks();
    drop_caches()?;
    let (probe, began) = (File::create(dir.join("probe"))?, Instant::now());
    let (mut calm_since, mut longest) = (began, Duration::ZERO);
    while calm_since.elapsed() < CALM && began.elapsed() < TIMEOUT {
        let took = time_a_sync(&probe)?;
        longest = longest.max(took);
        if took > SLOW_SYNC {
            calm_since = Instant::now();
        }
    }
    Ok(longest.as_secs_f64())
}

/// Overwrites a page and syncs it, after a pause.
fn time_a_sync(probe: &File) -> std::io::Result<Duration> {
    std::thread::sleep(Duration::from_millis(5));
    let began = Instant::now();
    probe.write_all_at(&[1; 4096], 0)?;
    probe.sync_data()?;
    Ok(began.elapsed())
}

async fn until_switched(server: &Server) -> std::result::Result<(), Failure> {
    let mut client = aspen::Client::connect(server.api).await?;
    while let Some(migration) = client.status().await?.live_migration {
        if let Some(error) = migration["error"].as_str() {
            return Err(error.into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
