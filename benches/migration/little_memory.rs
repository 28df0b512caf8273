//! Every kind of migration of a source that is larger than memory, compared with what disk and
//! processor allow in the same run.
//!
//! The *limit* is the longer of two times:
//!
//! - The same work, with the source in the page cache and all memory of the machine. This time is
//!   left out if the machine cannot cache the source: such a run would be no lower bound.
//! - Reading the source from the disk in sequence, then writing as many bytes as the copy has.

use std::path::{Path, PathBuf};

use aspen::internal::os;

use crate::common::cgroup::Group;
use crate::common::{Result, Runs, data_dir, empty_dir, sync_disks};
use crate::work::{DISK_BYTES, Sample, Work};
use crate::{Measured, Start, child_in, prepare, set_page_cache, source};

/// Reads per second of a slow disk, which does one read at a time in a millisecond.
const SLOW_READS: u32 = 1_000;

/// What a measurement may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Machine {
    Whole,
    LittleMemory,
    /// A slow disk and little memory.
    SlowDisk,
}

/// One row of the table.
pub(crate) struct Case {
    /// For `--case`.
    pub(crate) name: &'static str,
    /// Makes its source from the legacy state machine.
    source: fn(&Path) -> Result<PathBuf>,
    work: Work,
    machine: Machine,
}

impl Case {
    const fn new(name: &'static str, source: fn(&Path) -> Result<PathBuf>, work: Work) -> Self {
        Self {
            name,
            source,
            work,
            machine: Machine::LittleMemory,
        }
    }

    const fn on(self, machine: Machine) -> Self {
        Self { machine, ..self }
    }
}

pub(crate) const CASES: [Case; 10] = [
    Case::new("start", source::same, Work::Start),
    Case::new("all-memory", source::same, Work::Start).on(Machine::Whole),
    Case::new("slow-disk", source::same, Work::Start).on(Machine::SlowDisk),
    Case::new("closed", source::closed, Work::Start),
    Case::new("not-closed", source::not_closed, Work::Start),
    Case::new("dry-run", source::same, Work::DryRun),
    Case::new("forward", source::same, Work::Forward),
    Case::new("back", source::migrated, Work::Back),
    Case::new("back-scattered", source::scattered, Work::Back),
    Case::new("v2-to-v3", source::same, Work::StartOnRedb),
];

/// Prints how long each case takes, from a cold page cache and with `memory_bytes` for the
/// process and its files.
pub(crate) fn measure(
    legacy: &Path,
    cases: &[&Case],
    memory_bytes: u64,
    runs: usize,
) -> Result<()> {
    let mib = memory_bytes >> 20;
    println!("From a cold page cache, {mib} MiB for process and files; medians of {runs}:\n");
    println!(
        "| case | source | took | check, copy, verify | read from disk | written | peak memory | warm | source read | copy written | times the limit |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|");
    for case in cases {
        let source = (case.source)(legacy)?;
        let mut measured = Measured::default();
        for _ in 0..runs {
            measured.add(round(case, &source, memory_bytes)?);
        }
        let part = |name: &str| measured.parts.get(name).map_or(0.0, Runs::median);
        let warm = measured.parts.get("warm");
        let (least, most) = measured.parts["ratio"].spread();
        println!(
            "| {} | {} MB | {:.1} s | {:.1}, {:.1}, {:.1} s | {:.0} MB | {:.0} MB | {:.0} MiB | {} | {:.1} s | {:.1} s | {:.1} ({least:.1} to {most:.1}) |",
            case.name,
            source.metadata()?.len() / 1_000_000,
            measured.seconds.median(),
            part("check"),
            part("copy"),
            part("verify"),
            part("read MB"),
            part("written MB"),
            measured.peak_mib.most(),
            warm.map_or("does not fit".to_owned(), |warm| format!(
                "{:.1} s",
                warm.median()
            )),
            part("source read"),
            part("copy written"),
            part("ratio"),
        );
    }
    Ok(std::fs::remove_dir_all(data_dir().join("run"))?)
}

/// Measures the case once, and the times that make up its limit.
fn round(case: &Case, source: &Path, memory_bytes: u64) -> Result<Sample> {
    let sample = |work, start, machine| {
        let dir = empty_dir("run")?;
        prepare(work, source, &dir)?;
        sync_disks();
        set_page_cache(start, source)?;
        let mut group = match machine {
            Machine::Whole => Group::default(),
            _ => Group::with_memory(memory_bytes)?,
        };
        if machine == Machine::SlowDisk {
            group.limit_reads(source, SLOW_READS)?;
        }
        child_in(&group, work, source, &dir)
    };
    let same_disk = match case.machine {
        Machine::SlowDisk => Machine::SlowDisk,
        _ => Machine::Whole,
    };
    let read = sample(Work::Read, Start::Cold, same_disk)?.seconds;
    let warm = match os::can_hold(source.metadata()?.len()) {
        true => Some(sample(case.work, Start::Warm, Machine::Whole)?.seconds),
        false => None,
    };
    let write = sample(Work::Disk, Start::Cold, Machine::Whole)?.seconds;
    let mut cold = sample(case.work, Start::Cold, case.machine)?;
    #[allow(clippy::cast_precision_loss)]
    let written = write * cold.copy_bytes as f64 / DISK_BYTES as f64;
    let limit = warm.unwrap_or(0.0).max(read + written);
    #[allow(clippy::cast_precision_loss)]
    let parts = [
        ("read MB", cold.read_bytes as f64 / 1e6),
        ("written MB", cold.written_bytes as f64 / 1e6),
        ("source read", read),
        ("copy written", written),
        ("ratio", cold.seconds / limit),
    ];
    let parts = parts.map(|(name, value)| (name.to_owned(), value));
    cold.parts.extend(parts);
    cold.parts
        .extend(warm.map(|warm| ("warm".to_owned(), warm)));
    Ok(cold)
}
