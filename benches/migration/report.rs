//! Prints the results as tables.

use crate::Table;
use crate::work::{DISK_BYTES, Work};

/// The rows of the table: a measurement, and its label.
const LINES: [(Work, &str); 9] = [
    (Work::Disk, "sequential write of 1 GiB"),
    (
        Work::Backup,
        "copying the source's bytes (what `backup = \"copy\"` adds)",
    ),
    (Work::Scan, "scan of the source by redb 2.6.4"),
    (Work::Plain, "plain algorithm, copy"),
    (Work::Verified, "our copy, completely verified"),
    (Work::Start, "whole start-up"),
    (Work::Limit, "limit: read the live pages, write, read back"),
    (Work::Decide, "decision, nothing to do"),
    (Work::DecideSmall, "decision, nothing to do, 10,000 rows"),
];

/// Looks up median times. A missing measurement gives NaN.
struct Medians<'a>(&'a Table);

impl Medians<'_> {
    fn of(&self, work: Work) -> f64 {
        self.0.get(&work).map_or(f64::NAN, |m| m.seconds.median())
    }
}

fn peak(table: &Table) -> f64 {
    [Work::Verified, Work::Start]
        .iter()
        .filter_map(|work| table.get(work))
        .map(|measured| measured.peak_mib.most())
        .fold(0.0, f64::max)
}

/// Compares `work` with its reference. `None` if it has none, or if that was not measured.
fn comparison(medians: &Medians<'_>, work: Work) -> Option<String> {
    let (ratio, what) = match work {
        Work::Verified | Work::Start => (
            medians.of(Work::Plain) / medians.of(work),
            "as fast as plain",
        ),
        Work::Limit => (
            medians.of(Work::Start) / medians.of(work),
            "this is the whole start-up",
        ),
        _ => return None,
    };
    (!ratio.is_nan()).then(|| format!("{ratio:.2} × {what}"))
}

/// Prints one source's figures as a table in Markdown.
pub(crate) fn table(table: &Table) {
    println!("| | median | least to most | processor | peak memory | compared |");
    println!("|---|---|---|---|---|---|");
    for (work, what) in LINES {
        let Some(measured) = table.get(&work) else {
            continue;
        };
        let (least, most) = measured.seconds.spread();
        let compared = comparison(&Medians(table), work).unwrap_or_default();
        println!(
            "| {what} | {} | {} to {} | {} | {:.0} MiB | {compared} |",
            time(measured.seconds.median()),
            time(least),
            time(most),
            time(measured.cpu_seconds.median()),
            measured.peak_mib.most(),
        );
    }
    println!("\nPeak memory of ours: {:.0} MiB", peak(table));
    parts(table);
}

/// Prints the time of each step, and the disk's speed during the same rounds.
fn parts(table: &Table) {
    for work in [Work::Plain, Work::Verified, Work::Start] {
        let Some(measured) = table.get(&work) else {
            continue;
        };
        let parts: Vec<String> = measured
            .parts
            .iter()
            .map(|(name, runs)| format!("{name} {}", time(runs.median())))
            .collect();
        println!("Of `{}`: {}", work.name(), parts.join(", "));
    }
    if let Some(disk) = table.get(&Work::Disk) {
        #[allow(clippy::cast_precision_loss)]
        let rate = |seconds: f64| DISK_BYTES as f64 / 1e6 / seconds;
        let (least, most) = disk.seconds.spread();
        println!(
            "Disk: {:.0} MB/s sequential ({:.0} to {:.0})",
            rate(disk.seconds.median()),
            rate(most),
            rate(least)
        );
    }
}

/// Prints one row for each source, to show how the times grow with the size of the source.
pub(crate) fn growth(sources: &[(String, Table)]) {
    println!("\n## Growth\n\n| source | verified copy | start-up | peak memory | decision |");
    println!("|---|---|---|---|---|");
    for (about, table) in sources {
        let medians = Medians(table);
        println!(
            "| {about} | {} | {} | {:.0} MiB | {} |",
            time(medians.of(Work::Verified)),
            time(medians.of(Work::Start)),
            peak(table),
            time(medians.of(Work::Decide)),
        );
    }
}

fn time(seconds: f64) -> String {
    if seconds < 0.1 {
        format!("{:.1} ms", seconds * 1000.0)
    } else {
        format!("{seconds:.2} s")
    }
}
