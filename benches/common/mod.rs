//! Code that the benchmarks share.

#![allow(dead_code, reason = "each bench uses a part of what is here")]

pub(crate) mod cgroup;

use std::path::{Path, PathBuf};

/// Any error ends the benchmark and is only printed, so its type does not matter.
pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Several runs of one measurement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Runs(pub(crate) Vec<f64>);

impl Runs {
    /// The median, or NaN if there are no runs.
    pub(crate) fn median(&self) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_unstable_by(f64::total_cmp);
        match sorted.len() {
            0 => f64::NAN,
            n if n % 2 == 1 => sorted[n / 2],
            n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
        }
    }

    /// The smallest and the largest value.
    pub(crate) fn spread(&self) -> (f64, f64) {
        let least = self.0.iter().copied().fold(f64::INFINITY, f64::min);
        let most = self.0.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        (least, most)
    }

    /// The largest value.
    pub(crate) fn most(&self) -> f64 {
        self.spread().1
    }
}

/// The directory for sources and for the files that measurements write. It is under `target`,
/// because `/tmp` may be in memory, and then the disk would not be measured.
pub(crate) fn data_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/bench-data")
}

/// Creates the empty directory `name` in [`data_dir`]. Removes an existing one first.
pub(crate) fn empty_dir(name: &str) -> Result<PathBuf> {
    let dir = data_dir().join(name);
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    std::fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// Empties the page cache. Needs root.
pub(crate) fn drop_caches() -> Result<()> {
    Ok(std::fs::write("/proc/sys/vm/drop_caches", "3")?)
}

/// The bytes that all disks have read and written since the boot. Other work on the machine counts too.
pub(crate) fn disk_bytes() -> Result<[u64; 2]> {
    let counters = std::fs::read_to_string("/proc/vmstat")?;
    let bytes = |name: &str| -> Result<u64> {
        let kib = counters.lines().find_map(|line| line.strip_prefix(name));
        Ok(kib.ok_or("/proc/vmstat lacks a counter")?.parse::<u64>()? << 10)
    };
    Ok([bytes("pgpgin ")?, bytes("pgpgout ")?])
}

/// Reads a file from end to end, as `cat` does.
pub(crate) fn read_through(path: &Path) -> Result<()> {
    use std::io::Read as _;
    let (mut file, mut buffer) = (std::fs::File::open(path)?, vec![0; 128 << 10]);
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Waits until all earlier writes are on the disk.
pub(crate) fn sync_disks() {
    nix::unistd::sync();
}
