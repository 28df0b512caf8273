//! The archives in `fixtures/` and their manifests; `fixtures/golden/README.md`
//! says what both hold.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;
use serde_json::Value;

use crate::paths::repository;
use crate::read;

/// An archive and what must be found in it.
pub struct Fixture {
    pub name: String,
    pub manifest: Manifest,
    pub archive: PathBuf,
}

#[derive(Debug, Deserialize)]
pub struct Manifest {
    pub expect: String,
    pub closed: String,
    pub producer: Producer,
    pub files: BTreeMap<String, FileFacts>,
    /// Writes under an `Idempotency-Key` that a node had answered.
    #[serde(default)]
    pub answered: Vec<Answered>,
    /// Parsed apart: flattened, its numeric keys would not parse, and an
    /// `Option` would hide that.
    #[serde(skip)]
    pub state: Option<State>,
}

#[derive(Debug, Deserialize)]
pub struct Producer {
    pub name: String,
    pub format: Option<u8>,
}

#[derive(Debug, Deserialize)]
pub struct FileFacts {
    pub bytes: u64,
    pub sha256: String,
}

#[derive(Debug, Deserialize)]
pub struct Answered {
    /// Its `Idempotency-Key`.
    pub name: String,
    pub method: String,
    pub target: String,
    pub body: Option<Value>,
    pub status: u16,
    pub answer: Value,
}

/// What a state machine holds.
#[derive(Debug, Deserialize)]
pub struct State {
    pub rows: u64,
    pub rows_sha256: String,
    /// The digest of the rows, if a node reported it.
    pub checksum: Option<String>,
    pub last_applied: Option<Position>,
    pub membership: Option<Membership>,
    pub listed_rows: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Position {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct Membership {
    pub log_id: Option<Position>,
    pub configs: Vec<BTreeSet<u64>>,
    pub nodes: BTreeMap<u64, String>,
}

/// All fixtures of `set`, `golden` or `legacy`, by name.
pub fn all(set: &str) -> Vec<Fixture> {
    let dir = repository().join("tests/fixtures");
    let mut names: Vec<_> = std::fs::read_dir(dir.join(set))
        .unwrap()
        .filter_map(|entry| {
            let name = entry.unwrap().file_name().into_string().unwrap();
            Some(name.strip_suffix(".json")?.to_owned())
        })
        .collect();
    names.sort_unstable();
    names.iter().map(|name| one(set, name)).collect()
}

/// The sets that releases wrote, oldest first.
pub const RELEASES: [&str; 11] = [
    "release-0.1.0",
    "release-0.2.0",
    "release-0.3.0",
    "release-0.4.0",
    "release-0.5.0",
    "release-0.6.0",
    "release-0.7.0",
    "release-0.8.0",
    "release-0.9.0",
    "release-1.0.0",
    "release-1.1.0",
];
/// Those whose `aspenctl` changes a machine.
pub const RELEASES_WITH_MACHINES: &[&str] = RELEASES.split_at(4).1;
/// Those that have `aspenctl upgrade --keep-unit`.
pub const RELEASES_WITH_KEPT_UNITS: &[&str] = RELEASES.split_at(6).1;

/// What all releases wrote.
pub fn of_releases() -> Vec<Fixture> {
    RELEASES.into_iter().flat_map(all).collect()
}

/// The fixture `name` of `set`.
pub fn one(set: &str, name: &str) -> Fixture {
    let dir = repository().join("tests/fixtures");
    let text = std::fs::read(dir.join(set).join(format!("{name}.json"))).unwrap();
    let mut manifest: Manifest = serde_json::from_slice(&text).unwrap();
    if !manifest.expect.starts_with("refused") {
        manifest.state = Some(serde_json::from_slice(&text).unwrap());
    }
    Fixture {
        name: name.to_owned(),
        manifest,
        archive: dir.join(set).join(format!("{name}.tar.zst")),
    }
}

/// A directory that is gone when this is dropped.
pub struct Scratch {
    _temporary: tempfile::TempDir,
    dir: PathBuf,
}

impl Deref for Scratch {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.dir
    }
}

impl Scratch {
    pub fn new(temporary: tempfile::TempDir) -> Self {
        let dir = temporary.path().to_owned();
        Self {
            _temporary: temporary,
            dir,
        }
    }
}

/// An empty directory.
pub fn scratch() -> Scratch {
    Scratch::new(tempfile::tempdir().unwrap())
}

/// An empty directory in memory, if there is space: its syncs never delay a test.
pub fn quick_scratch() -> Scratch {
    Scratch::new(crate::memory::quick_dir())
}

/// The directory `name` of the archive at `path`.
pub fn unpack(path: &Path, name: &str) -> Scratch {
    let mut scratch = scratch();
    // Decompress here: a bare Debian has tar, but no zstd.
    let archive = File::open(path).unwrap();
    let mut archive = ruzstd::decoding::StreamingDecoder::new(archive).unwrap();
    let mut tar = Command::new("tar")
        .arg("-xC")
        .arg(&scratch.dir)
        .stdin(Stdio::piped())
        .spawn()
        .expect("tar can be run");
    std::io::copy(&mut archive, &mut tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success(), "{}", path.display());
    scratch.dir.push(name);
    scratch
}

impl Fixture {
    /// The directory in the archive, unpacked.
    pub fn unpack(&self) -> Scratch {
        unpack(&self.archive, &self.name)
    }

    /// The name of the state machine's file.
    pub fn file(&self) -> &'static str {
        if self.manifest.files.contains_key("state-machine.db") {
            "state-machine.db"
        } else {
            "state-machine.redb"
        }
    }

    /// The content that the manifest promises.
    pub fn state(&self) -> &State {
        self.manifest.state.as_ref().unwrap()
    }
}

impl State {
    /// Fails unless `rows` are what the manifest promises.
    pub fn assert_rows(&self, rows: &read::Table) {
        for (key, value) in self.listed_rows.iter().flatten() {
            let found = rows.get(key.as_bytes()).map(Vec::as_slice);
            assert_eq!(found, Some(value.as_bytes()), "{key:?}");
        }
        assert_eq!(rows.len() as u64, self.rows);
        assert_eq!(read::rows_sha256(rows), self.rows_sha256);
    }

    /// The metadata as a legacy node encodes it: bincode 1.3, by hand.
    pub fn metadata(&self) -> BTreeMap<String, Vec<u8>> {
        let Some(membership) = &self.membership else {
            return BTreeMap::new();
        };
        let mut applied = Vec::new();
        put_position(&mut applied, self.last_applied);
        let mut stored = Vec::new();
        put_position(&mut stored, membership.log_id);
        put(&mut stored, membership.configs.len() as u64);
        for voters in &membership.configs {
            put(&mut stored, voters.len() as u64);
            voters.iter().for_each(|&id| put(&mut stored, id));
        }
        put(&mut stored, membership.nodes.len() as u64);
        for (&id, address) in &membership.nodes {
            put(&mut stored, id);
            put(&mut stored, address.len() as u64);
            stored.extend_from_slice(address.as_bytes());
        }
        BTreeMap::from([
            ("last_applied_log".to_owned(), applied),
            ("last_membership".to_owned(), stored),
        ])
    }
}

fn put(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

fn put_position(out: &mut Vec<u8>, position: Option<Position>) {
    out.push(u8::from(position.is_some()));
    if let Some(Position { term, node, index }) = position {
        [term, node, index].into_iter().for_each(|n| put(out, n));
    }
}
