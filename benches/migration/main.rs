//! Measures the speed of a migration, and compares it with the plain algorithm of the operators'
//! guide, and with the [`limit`] that the disk and the page cache set.
//!
//! ```text
//! cargo bench --bench migration                          two sources, of small and of large rows
//! cargo bench --bench migration -- --small               a small source, for a quick trial
//! cargo bench --bench migration -- --rows N --value-bytes M
//! cargo bench --bench migration -- --source FILE         repeat it to compare several sources
//!     --runs R     rounds, default 5       --without-plain   skip the plain algorithm
//!     --cold       as root: one more round that begins with an empty page cache
//!     --memory M   as root: every kind of migration, with an empty page cache and M MiB of memory
//!     --case NAME  with --memory: run only this case; may be repeated
//! ```
//!
//! Each measurement runs in its own process, so its peak memory includes no other measurement. A
//! round runs each measurement once, and rounds repeat. So a change in the disk's speed affects all
//! measurements alike. Before each measurement, the benchmark waits until earlier writes are on the
//! disk. Then it reads the source into the page cache, or empties the cache for a cold round.

#[path = "../common/mod.rs"]
mod common;
mod limit;
mod little_memory;
mod report;
mod source;
mod work;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use aspen::internal::names;
use common::cgroup::Group;
use common::{Result, Runs, data_dir, drop_caches, empty_dir, read_through, sync_disks};
use little_memory::{CASES, Case};
use work::Work;

/// The number of rows in the small source, which [`Work::DecideSmall`] uses.
const SMALL_ROWS: u64 = 10_000;
/// The length of each key in a generated source, in bytes.
pub(crate) const KEY_BYTES: u64 = 21;

struct Arguments {
    sources: Vec<PathBuf>,
    runs: usize,
    cold: bool,
    plain: bool,
    /// The limit of `--memory`, in bytes. If it is set, only the cases of [`little_memory`] run.
    memory: Option<u64>,
    cases: Vec<&'static Case>,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["child", work, source, dir] = words[..] {
        let sample = Work::named(work)?.run(Path::new(source), Path::new(dir))?;
        println!("{}", serde_json::to_string(&sample)?);
        return Ok(());
    }
    let arguments = parse(&words)?;
    let small = source::make(SMALL_ROWS, 100)?;
    let mut growth = Vec::new();
    for source in &arguments.sources {
        let about = source::describe(source)?;
        println!("\n## {about}\n");
        if let Some(memory) = arguments.memory {
            little_memory::measure(source, &arguments.cases, memory, arguments.runs)?;
            continue;
        }
        let rounds = (0..arguments.runs).map(|_| Start::Warm);
        let warm = measure(source, &small, rounds.collect(), arguments.plain)?;
        report::table(&warm);
        growth.push((about, warm));
        if arguments.cold {
            let cold = measure(source, &small, vec![Start::Cold], arguments.plain)?;
            println!("\nOne round from a cold page cache:\n");
            report::table(&cold);
        }
    }
    if growth.len() > 1 {
        report::growth(&growth);
    }
    Ok(())
}

fn parse(words: &[&str]) -> Result<Arguments> {
    let (mut sources, mut cases) = (Vec::new(), Vec::new());
    let (mut rows, mut value_bytes) = (None, 100);
    let (mut runs, mut cold, mut plain, mut memory) = (5, false, true, None);
    let mut words = words.iter();
    while let Some(&word) = words.next() {
        let mut value = || words.next().copied().ok_or(format!("{word} needs a value"));
        match word {
            "--bench" => {} // `cargo bench` adds this argument
            "--small" => (rows, runs) = (Some(100_000), 3),
            "--rows" => rows = Some(value()?.parse()?),
            "--value-bytes" => value_bytes = value()?.parse()?,
            "--source" => sources.push(PathBuf::from(value()?)),
            "--runs" => runs = value()?.parse()?,
            "--cold" => cold = true,
            "--without-plain" => plain = false,
            "--memory" => memory = Some(value()?.parse::<u64>()? << 20),
            "--case" => {
                let (name, all) = (value()?, CASES.map(|case| case.name).join(", "));
                let case = CASES.iter().find(|case| case.name == name);
                cases.push(case.ok_or(format!("--case is one of {all}"))?);
            }
            other => return Err(format!("unknown argument {other}").into()),
        }
    }
    if let Some(rows) = rows {
        sources.push(source::make(rows, value_bytes)?);
    }
    if sources.is_empty() {
        sources.push(source::make(4_000_000, 100)?);
        sources.push(source::make(1_000_000, 1_000)?);
    }
    if cases.is_empty() {
        cases.extend(&CASES);
    }
    if (cold || memory.is_some()) && !nix::unistd::geteuid().is_root() {
        return Err("--cold and --memory empty the page cache, which only root may".into());
    }
    Ok(Arguments {
        sources,
        runs,
        cold,
        plain,
        memory,
        cases,
    })
}

/// The state of the page cache when a measurement starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Warm,
    Cold,
}

/// The results of all runs of one measurement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    seconds: Runs,
    cpu_seconds: Runs,
    peak_mib: Runs,
    parts: BTreeMap<String, Runs>,
}

impl Measured {
    fn add(&mut self, sample: work::Sample) {
        self.seconds.0.push(sample.seconds);
        self.cpu_seconds.0.push(sample.cpu_seconds);
        self.peak_mib.0.push(sample.peak_mib);
        for (name, value) in sample.parts {
            self.parts.entry(name).or_default().0.push(value);
        }
    }
}

type Table = BTreeMap<Work, Measured>;

fn measure(source: &Path, small: &Path, rounds: Vec<Start>, plain: bool) -> Result<Table> {
    let mut table = Table::new();
    for start in rounds {
        for work in Work::ALL {
            if work == Work::Plain && !plain {
                continue;
            }
            // These need migrated data, so they use the directory that `Start` has just left.
            let dir = match work {
                Work::Decide | Work::Limit => data_dir().join("run"),
                _ => empty_dir("run")?,
            };
            let source = match work {
                Work::DecideSmall => small,
                // redb's recovery would count as a part of their copy.
                Work::Scan | Work::Plain => &source::closed(source)?,
                _ => source,
            };
            prepare(work, source, &dir)?;
            sync_disks();
            set_page_cache(start, source)?;
            let sample = child(work, source, &dir)?;
            table.entry(work).or_default().add(sample);
        }
    }
    std::fs::remove_dir_all(data_dir().join("run"))?;
    Ok(table)
}

/// Reads all of `source` into the page cache (warm), or empties the page cache (cold).
fn set_page_cache(start: Start, source: &Path) -> Result<()> {
    match start {
        Start::Warm => read_through(source),
        Start::Cold => drop_caches(),
    }
}

/// Puts the files that `work` needs into `dir`. A hard link to the source is enough, because a
/// migration never writes to its source.
fn prepare(work: Work, source: &Path, dir: &Path) -> Result<()> {
    if work.needs_data_dir() {
        let link = dir.join(names::STATE_MACHINE_REDB);
        if std::fs::hard_link(source, &link).is_err() {
            std::fs::copy(source, link)?;
        }
    }
    if work == Work::Limit {
        limit::prepare(source, dir)?;
    }
    if work == Work::DecideSmall {
        child(Work::Start, source, dir)?;
    }
    Ok(())
}

fn child(work: Work, source: &Path, dir: &Path) -> Result<work::Sample> {
    child_in(&Group::default(), work, source, dir)
}

/// Runs `work` in a child process, inside the control group `group`.
fn child_in(group: &Group, work: Work, source: &Path, dir: &Path) -> Result<work::Sample> {
    let mut words = group.prefix();
    words.push(std::env::current_exe()?.into());
    let output = Command::new(&words[0])
        .args(&words[1..])
        .args(["child", work.name()])
        .args([source, dir])
        .stderr(std::process::Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(format!("{} failed: {}", work.name(), output.status).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}
