//! The measurements, each run in a process of its own.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use aspen::internal::config::DEFAULT_LOG_KEEP;
use aspen::internal::migration::{Conversion, IfExists, RunInfo, convert, convert_dry};
use aspen::internal::redb::ReadOnlyOverlay;
use aspen::internal::rows::FileKind;
use aspen::{
    Backend, BackupKind, Control, DataDir, LockedDir, MigrationEvent, MigrationOptions, Observer,
    Phase, Record, Verify, prepare_keeping,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::common::{Result, read_through};

const PROGRAM: &str = "bench 0";
/// The file name of the target in measurements that do not run a node's start-up.
pub(crate) const COPY: &str = "copy";

/// The measurements. [`Work::ALL`] lists those that belong to a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// Writes a file sequentially and syncs it. This shows the current speed of the disk.
    Disk,
    /// Copies the source's bytes and syncs them: the lower bound for the time of a backup by copy.
    Backup,
    /// Reads all rows with redb 2.6.4: the lower bound for a copy that reads through redb.
    Scan,
    /// The plain algorithm of the guide. Aspen's times are compared with it.
    Plain,
    /// Aspen's copy with full verification, timed until the target is durable.
    Verified,
    /// The whole start-up path of a node that finds legacy data.
    Start,
    /// The whole start-up path of a node that finds legacy data and stays on redb.
    StartOnRedb,
    /// The work of `aspen-migrate --dry-run`.
    DryRun,
    /// The work of `aspen-migrate`, from redb to SQLite.
    Forward,
    /// The work of `aspen-migrate`, from SQLite to redb.
    Back,
    /// Reading the source's bytes in sequence.
    Read,
    /// The start-up path when the data is already migrated.
    Decide,
    /// See [`crate::limit`].
    Limit,
    /// Like [`Work::Decide`], but with the small source.
    DecideSmall,
}

/// One run of one measurement.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// Wall-clock time.
    pub(crate) seconds: f64,
    /// Processor time of all threads, the kernel's part included.
    pub(crate) cpu_seconds: f64,
    /// Peak resident memory of the process (`VmHWM`).
    pub(crate) peak_mib: f64,
    /// Bytes that the kernel read from the disk for the process, including read-ahead.
    pub(crate) read_bytes: u64,
    /// Bytes that the process has given the kernel to write. Some may be deleted before they reach the disk.
    pub(crate) written_bytes: u64,
    /// Disk space of the files in the measurement's directory, without backups.
    pub(crate) copy_bytes: u64,
    /// Further figures by name, such as the seconds of each step.
    pub(crate) parts: BTreeMap<String, f64>,
}

impl Work {
    /// The measurements of a round, in the order in which they run.
    pub(crate) const ALL: [Self; 9] = [
        Self::Disk,
        Self::Backup,
        Self::Scan,
        Self::Plain,
        Self::Verified,
        Self::Start,
        Self::Decide,
        Self::Limit,
        Self::DecideSmall,
    ];

    /// The name of the measurement on the command line of the child process.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Backup => "backup",
            Self::Scan => "scan",
            Self::Plain => "plain",
            Self::Verified => "verified",
            Self::Start => "start",
            Self::StartOnRedb => "start-on-redb",
            Self::DryRun => "dry-run",
            Self::Forward => "forward",
            Self::Back => "back",
            Self::Read => "read",
            Self::Decide => "decide",
            Self::Limit => "limit",
            Self::DecideSmall => "decide-small",
        }
    }

    /// Finds the measurement that is called `name`.
    pub(crate) fn named(name: &str) -> Result<Self> {
        let all = Self::ALL.into_iter().chain([
            Self::StartOnRedb,
            Self::DryRun,
            Self::Forward,
            Self::Back,
            Self::Read,
        ]);
        let found = all.into_iter().find(|work| work.name() == name);
        found.ok_or_else(|| format!("no measurement is named {name}").into())
    }

    /// Whether the source must be put into a data directory before the measurement starts.
    pub(crate) fn needs_data_dir(self) -> bool {
        matches!(self, Self::Start | Self::StartOnRedb | Self::DecideSmall)
    }

    /// Runs the measurement in this process.
    pub(crate) fn run(self, source: &Path, dir: &Path) -> Result<Sample> {
        let mut parts = BTreeMap::new();
        let seconds = match self {
            Self::Disk => timed(|| write_sequentially(&dir.join("disk")))?,
            Self::Backup => timed(|| back_up(source, &dir.join("backup")))?,
            Self::Scan => timed(|| scan(source, &mut |_, _| {}))?,
            Self::Plain => plain(source, &dir.join("plain.db"), &mut parts)?,
            Self::Verified => copy(source, dir, FileKind::Sqlite, &mut parts)?,
            Self::Forward => timed(|| copy(source, dir, FileKind::Sqlite, &mut parts))?,
            Self::Back => timed(|| copy(source, dir, FileKind::Redb, &mut parts))?,
            Self::DryRun => timed(|| dry_run(source, dir))?,
            Self::Read => timed(|| read_through(source))?,
            Self::Limit => crate::limit::measure(source, dir)?,
            Self::StartOnRedb => start(dir, Backend::Redb, &mut parts)?,
            Self::Start | Self::Decide | Self::DecideSmall => {
                start(dir, Backend::Sqlite, &mut parts)?
            }
        };
        Ok(Sample {
            seconds,
            cpu_seconds: cpu_seconds()?,
            peak_mib: peak_mib()?,
            read_bytes: io_counter("read_bytes: ")?,
            written_bytes: io_counter("write_bytes: ")?,
            copy_bytes: bytes_made(dir)?,
            parts,
        })
    }
}

/// Bytes on the disk of the files in `dir`, without the backup.
fn bytes_made(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().contains(".backup-") {
            bytes += entry.metadata()?.blocks() * 512;
        }
    }
    Ok(bytes)
}

fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64())
}

fn cpu_seconds() -> Result<f64> {
    /// The unit of the times in `/proc/self/stat` (`USER_HZ`).
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let ticks: f64 = after_name
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<f64>().ok())
        .sum();
    Ok(ticks / TICKS_PER_SECOND)
}

fn io_counter(name: &str) -> Result<u64> {
    let io = std::fs::read_to_string("/proc/self/io")?;
    let bytes = io.lines().find_map(|line| line.strip_prefix(name));
    Ok(bytes.ok_or("/proc/self/io lacks a counter")?.parse()?)
}

fn peak_mib() -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .and_then(|line| line.trim().strip_suffix(" kB"))
        .ok_or("no VmHWM")?;
    Ok(kib.trim().parse::<f64>()? / 1024.0)
}

/// Bytes that [`Work::Disk`] writes.
pub(crate) const DISK_BYTES: u64 = 1 << 30;

fn write_sequentially(path: &Path) -> Result<()> {
    let block: Vec<u8> = (0..1_u32 << 18).flat_map(u32::to_le_bytes).collect();
    let mut file = File::create_new(path)?;
    for _ in 0..DISK_BYTES / block.len() as u64 {
        file.write_all(&block)?;
    }
    Ok(file.sync_all()?)
}

pub(crate) fn back_up(source: &Path, target: &Path) -> Result<()> {
    let (from, to) = (File::open(source)?, File::create_new(target)?);
    aspen::internal::durable::copy(&from, &to, target, &mut |_| Ok(()))?;
    Ok(to.sync_all()?)
}

/// Reads all rows with the legacy release of redb and its default cache. redb writes to a file even
/// when its user only reads. The overlay keeps these writes in memory, and passes reads to the
/// source.
fn scan(source: &Path, each: &mut dyn FnMut(&str, &str)) -> Result<()> {
    use redb2::ReadableTable as _;
    let overlay = ReadOnlyOverlay::new(File::open(source)?, Arc::default())?;
    let db = redb2::Builder::new().create_with_backend(overlay)?;
    let read = db.begin_read()?;
    let rows = read.open_table(redb2::TableDefinition::<&str, &str>::new("sm_kv"))?;
    for row in rows.iter()? {
        let (key, value) = row?;
        each(key.value(), value.value());
    }
    Ok(())
}

/// The algorithm of the guide's tool: it reads all rows into a `Vec`, then inserts each row with
/// one `execute`. All inserts are one transaction in a database with a write-ahead log.
fn plain(source: &Path, target: &Path, parts: &mut BTreeMap<String, f64>) -> Result<f64> {
    let started = Instant::now();
    let mut rows = Vec::new();
    scan(source, &mut |key, value| {
        rows.push((key.to_owned(), value.to_owned()))
    })?;
    parts.insert("read".to_owned(), started.elapsed().as_secs_f64());
    let mut connection = rusqlite::Connection::open(target)?;
    connection.pragma_update(None, "journal_mode", "WAL")?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    connection.execute(
        "CREATE TABLE state_machine_kv(key TEXT PRIMARY KEY, value TEXT NOT NULL)",
        [],
    )?;
    let transaction = connection.transaction()?;
    for (key, value) in &rows {
        transaction.execute(
            "INSERT INTO state_machine_kv (key, value) VALUES (?1, ?2)",
            (key, value),
        )?;
    }
    transaction.commit()?;
    // The rows are now durable in the write-ahead log. Closing the connection would copy them into
    // the database. That checkpoint is not timed, which favours the plain algorithm.
    let seconds = started.elapsed().as_secs_f64();
    std::mem::forget(connection);
    Ok(seconds)
}

fn request<'a>(source: &'a Path, target: &'a Path, run_info: &'a RunInfo) -> Conversion<'a> {
    Conversion {
        source,
        target,
        target_kind: FileKind::Sqlite,
        for_legacy: false,
        backup: None,
        extra_bytes: 0,
        files_to_retire: &[],
        run_info,
    }
}

fn dry_run(source: &Path, dir: &Path) -> Result<Record> {
    let (target, run_info) = (dir.join(COPY), RunInfo::now(PROGRAM));
    Ok(convert_dry(
        &request(source, &target, &run_info),
        &Clock::default().control(),
    )?)
}

fn note_steps(record: &Record, parts: &mut BTreeMap<String, f64>) {
    parts.insert("check".to_owned(), record.seconds.check);
    parts.insert("copy".to_owned(), record.seconds.copy);
    parts.insert("verify".to_owned(), record.seconds.verify);
}

/// Runs Aspen's copy. The time starts after the source has been opened and checked, because the
/// plain algorithm does not check its source.
fn copy(
    source: &Path,
    dir: &Path,
    target_kind: FileKind,
    parts: &mut BTreeMap<String, f64>,
) -> Result<f64> {
    let (target, run_info) = (&dir.join(COPY), RunInfo::now(PROGRAM));
    let clock = Clock::default();
    let request = Conversion {
        target_kind,
        ..request(source, target, &run_info)
    };
    let converted = convert(&request, &clock.control())?;
    let done = Instant::now();
    note_steps(&converted.record, parts);
    converted.publish_to(target, IfExists::Fail, &clock.control())?;
    let creating = clock.creating().ok_or("no copy was begun")?;
    Ok((done - creating).as_secs_f64())
}

fn start(dir: &Path, backend: Backend, parts: &mut BTreeMap<String, f64>) -> Result<f64> {
    let clock = Clock::default();
    let options = MigrationOptions {
        backend,
        backup: BackupKind::Auto,
        keep_backups: 3,
        verify: Verify::Full,
        config_file: None,
        program: PROGRAM.to_owned(),
    };
    let started = Instant::now();
    let locked = LockedDir::take(DataDir::new(dir), PROGRAM)?;
    let prepared = prepare_keeping(&locked, &options, DEFAULT_LOG_KEEP, &clock.control())?;
    // A node's start-up path ends when it has opened the database, so the time includes that step.
    let access = aspen::internal::sqlite::Access::Write;
    let connection = match prepared.storage() {
        aspen::StorageLocation::Sqlite(path) => Some(aspen::internal::sqlite::open(path, access)?),
        _ => None,
    };
    let seconds = started.elapsed().as_secs_f64();
    drop(connection);
    if let Some(record) = prepared.record.filter(|_| prepared.migrated_now) {
        note_steps(&record, parts);
    }
    Ok(seconds)
}

/// Records the time at which the copy begins.
#[derive(Default)]
struct Clock(Mutex<Option<Instant>>);

impl Clock {
    fn control(&self) -> Control<'_> {
        Control::new(self)
    }

    fn creating(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

impl Observer for Clock {
    fn event(&self, event: &MigrationEvent<'_>) {
        if matches!(event, MigrationEvent::Creating) {
            *self.0.lock() = Some(Instant::now());
        }
    }

    fn work(&self, _: Phase, _: u64, _: u64) {}
}
