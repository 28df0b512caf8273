//! Creates the sources that the benchmark migrates. Later runs reuse them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use aspen::internal::{names, redb};

use crate::KEY_BYTES;
use crate::common::{Result, data_dir, empty_dir};
use crate::work::{self, Work};

/// Returns a source with `rows` rows, inserted in random key order, and their snapshot. It is not
/// closed. The fixtures' generator writes it with redb 2.6.4, unless an earlier run has done so.
pub(crate) fn make(rows: u64, value_bytes: u64) -> Result<PathBuf> {
    let dir = data_dir().join(format!("legacy-{rows}x{}", KEY_BYTES + value_bytes));
    let (path, facts) = (dir.join("state-machine.redb"), dir.join("facts.json"));
    if facts.exists() {
        return Ok(path);
    }
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?; // incomplete: the generator writes facts.json last
    }
    eprintln!("making {}", path.display());
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let status = Command::new(env!("CARGO"))
        .args(["run", "--quiet", "--manifest-path"])
        .arg(root.join("tests/fixtures/generator/Cargo.toml"))
        .arg("--target-dir")
        .arg(root.join("target/generator"))
        .args(["--", "bench", "--rows", &rows.to_string()])
        .args(["--key-bytes", &KEY_BYTES.to_string()])
        .args(["--value-bytes", &value_bytes.to_string(), "--out"])
        .arg(&dir)
        .stdout(std::process::Stdio::null())
        .status()?;
    match status.success() {
        true => Ok(path),
        false => Err(format!("the generator failed: {status}").into()),
    }
}

/// Describes the size of the source, for the heading of its table.
pub(crate) fn describe(source: &Path) -> Result<String> {
    let about = source.metadata()?;
    let facts = source.with_file_name("facts.json");
    let rows = std::fs::read_to_string(facts)
        .ok()
        .and_then(|text| serde_json::from_str::<serde_json::Value>(&text).ok())
        .map_or(String::new(), |facts| {
            format!("{} rows of {} bytes, ", facts["rows"], facts["row_bytes"])
        });
    #[allow(clippy::cast_precision_loss)]
    let gb = |bytes: u64| bytes as f64 / 1e9;
    let (length, data) = (gb(about.len()), gb(about.blocks() * 512));
    Ok(format!(
        "{rows}{length:.2} GB of redb v2 ({data:.2} GB on disk)"
    ))
}

/// Returns `legacy` unchanged, for the cases that need no derived source.
#[allow(clippy::unnecessary_wraps)]
pub(crate) fn same(legacy: &Path) -> Result<PathBuf> {
    Ok(legacy.to_owned())
}

/// Returns the file `name`, which is derived from `legacy`. Calls `make` to create it, unless a
/// file of this `kind` already exists for the same `legacy`.
fn derived(
    legacy: &Path,
    kind: &str,
    name: &str,
    make: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let fingerprint = aspen::internal::datafile::identify(legacy)?.1.fingerprint;
    let dir = data_dir().join(format!("{kind}-{fingerprint}"));
    if !dir.exists() {
        eprintln!("making {}", dir.join(name).display());
        let unfinished = empty_dir("unfinished")?;
        make(&unfinished.join(name))?;
        std::fs::rename(unfinished, &dir)?;
    }
    Ok(dir.join(name))
}

/// Returns a copy of `legacy` that has no snapshot and was closed.
pub(crate) fn closed(legacy: &Path) -> Result<PathBuf> {
    derived(legacy, "closed", names::STATE_MACHINE_REDB, |path| {
        work::back_up(legacy, path)?;
        let database = redb2::Database::open(path)?;
        let write = database.begin_write()?;
        let snapshots = redb2::TableDefinition::<&str, &[u8]>::new(redb::SNAPSHOTS);
        write.delete_table(snapshots)?;
        Ok(write.commit()?)
    })
}

/// Returns a copy of `legacy` that has no snapshot and was not closed.
pub(crate) fn not_closed(legacy: &Path) -> Result<PathBuf> {
    let closed = closed(legacy)?;
    derived(legacy, "not-closed", names::STATE_MACHINE_REDB, |path| {
        work::back_up(&closed, path)?;
        leave_open(path)
    })
}

/// Leaves the redb file `path` as a killed legacy node does.
fn leave_open(path: &Path) -> Result<()> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let database = redb2::Builder::new().create_file(file.try_clone()?)?;
    database.begin_write()?.commit()?;
    std::mem::forget(database);
    Ok(file.unlock()?)
}

/// Returns a SQLite file that a migration made from `legacy`. Its rows are stored in key order.
pub(crate) fn migrated(legacy: &Path) -> Result<PathBuf> {
    derived(legacy, "migrated", work::COPY, |path| {
        let dir = aspen::internal::durable::parent(path);
        crate::child(Work::Forward, legacy, dir).map(drop)
    })
}

/// Returns a SQLite file whose rows are stored in random order, like the file of a node that
/// received its keys in random order.
pub(crate) fn scattered(legacy: &Path) -> Result<PathBuf> {
    let migrated = migrated(legacy)?;
    derived(legacy, "scattered", work::COPY, |path| {
        let database = rusqlite::Connection::open(path)?;
        database.execute_batch(aspen::internal::sqlite::SCHEMA)?;
        database.execute("ATTACH ?1 AS migrated", [migrated.to_string_lossy()])?;
        Ok(database.execute_batch(
            "PRAGMA cache_size = -200000;
             INSERT INTO state_machine_meta SELECT * FROM migrated.state_machine_meta;
             INSERT INTO state_machine_kv SELECT * FROM migrated.state_machine_kv ORDER BY random();",
        )?)
    })
}
