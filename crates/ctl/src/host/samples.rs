//! Facts for the tests of the plans: an ordinary machine, which each case changes a little.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::cluster::remote::{MemberReport, MemberReports, RemoteHosts};
use super::facts::files::FileListing;
use super::facts::start::Space;
use super::service::PackagedService;
use super::setup::own_service::OwnService;
use super::upgrade_record::UpgradeRecord;
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::launch::Launch;
use aspen_base::model::raft_metadata::{Membership, NodeAddress};
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::rows::kind::FileKind;

pub(super) const UNITS: &str = "/etc/systemd/system";
pub(super) const LEGACY_PROGRAM: &str = "/usr/local/bin/aspen-node";

/// A record that release 0.5.0 has written, such as `kv-upgraded`.
pub(super) fn record(name: &str) -> UpgradeRecord {
    let path = format!("tests/fixtures/release-0.5.0/machines/{name}.note.json");
    let path = common::paths::repository().join(path);
    let bytes = std::fs::read(common::paths::repository().join(path)).unwrap();
    UpgradeRecord::parse(&bytes).unwrap()
}

/// A machine on which just these files exist. A relative path is that of a unit or a drop-in.
pub(super) fn files(record: &UpgradeRecord, paths: &[&str]) -> FileListing {
    let paths: BTreeSet<_> = paths.iter().map(|it| Path::new(UNITS).join(it)).collect();
    FileListing::with_paths(record.directories(&[LEGACY_PROGRAM.into()]), paths)
}

pub(super) fn config(text: &str) -> LoadedConfig {
    let launch = Launch {
        directory: "/".into(),
        ..Launch::default()
    };
    let file = Path::new("/etc/aspen/config.toml");
    launch.load_alone(file, text).unwrap()
}

/// The state machine of a cluster with these members.
pub(super) fn data(backend: FileKind, members: &[u64]) -> DataSummary {
    let mut membership = Membership::default();
    for id in members {
        let addr = format!("10.0.0.{id}:7000");
        membership.nodes.insert(*id, NodeAddress { addr });
    }
    DataSummary {
        state: "/data/state-machine".into(),
        log: "/data/raft-log".into(),
        backend,
        keys: 700,
        bytes: 3_000_000,
        applied: None,
        cluster_id: None,
        membership,
    }
}

pub(super) fn space(free: u64) -> Space {
    Space {
        dir: PathBuf::from("/data"),
        needed: 100,
        free: Some(free),
    }
}

/// `aspen-node.service`, running.
pub(super) fn own_service() -> OwnService {
    OwnService {
        service: PackagedService::default(),
        launch: Launch::default(),
        loaded: Some(config("[node]\ndata_dir = '/data'")),
        is_up: true,
        bound_units: Vec::new(),
        is_guarded: false,
    }
}

/// A file of three members that release 0.5.0 has written.
pub(super) fn cluster_file() -> ClusterFile {
    record("cluster-upgraded-3").cluster_file().unwrap()
}

pub(super) fn remotes() -> RemoteHosts {
    RemoteHosts::of_file("false {host}", &cluster_file())
}

/// The report of a member that has work to do.
pub(super) fn report<F>(found: F) -> MemberReport<F> {
    MemberReport {
        message: String::new(),
        lines: Vec::new(),
        steps: vec![String::new()],
        warnings: Vec::new(),
        found,
        whole: serde_json::Value::Null,
    }
}

pub(super) fn reports<F>(found: [F; 3]) -> MemberReports<F> {
    (1..).zip(found.map(report)).collect()
}
