//! The current state of the node. Unknown values are left out.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::http::routes::watcher_slots;
use crate::http::{AppState, NodePhase};
use crate::raft::RaftStatus;
use aspen_base::protocol::api::corruption::Integrity;
use aspen_base::telemetry::counters;
use aspen_migration::migration::history::Record;

/// The values of the label `phase`.
const PHASES: [&str; 4] = ["starting", "migrating", "serving", "stopping"];
/// The values of the label `role`.
const ROLES: [&str; 5] = ["leader", "follower", "candidate", "learner", "stopped"];
/// The values of the label `membership`.
const MEMBERSHIPS: [&str; 5] = ["voter", "learner", "joining", "removed", "barred"];

/// Gauges that differ in one label.
type Labelled = Family<[(&'static str, String); 1], Gauge>;

/// Gauges of seconds that differ in one label.
type SecondsByLabel = Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>;

pub(super) fn registry(app: &AppState, status: Option<&RaftStatus>, keys: Option<u64>) -> Registry {
    let mut registry = Registry::default();
    let aspen = registry.sub_registry_with_prefix("aspen");
    let phase = app.phase();
    let help = "The phase of the node: 1 for the current phase, 0 for the others";
    let phases = one_of("phase", &PHASES, phase.name());
    aspen.register("node_phase", help, phases);
    if let NodePhase::Migrating(progress) = phase {
        migrating(
            aspen,
            progress.phase,
            progress.percent,
            progress.seconds_left,
        );
    } else if let Some(live) = app.live_migration() {
        migrating(aspen, &live.phase, live.percent, live.seconds_left);
        let failed = ConstGauge::new(u64::from(live.error.is_some()));
        let help = "Whether the live migration has failed, and waits for an operator";
        aspen.register("migration_failed", help, failed);
    }
    configuration(aspen.sub_registry_with_prefix("config"), app);
    if let Some(keys) = keys {
        let help = "Keys on this node at the last count";
        aspen.register("keys", help, ConstGauge::new(keys));
    }
    if let Some(record) = app.migration() {
        migrated(aspen, record);
    }
    if let Some(status) = status {
        let ids = [
            ("node_id", status.node_id.to_string()),
            ("cluster_id", status.cluster_id.clone()),
        ];
        aspen.register("node", "The node ID and the cluster ID", Info::new(ids));
        raft(aspen.sub_registry_with_prefix("raft"), status);
        let is_stalled = app
            .node()
            .is_ok_and(|node| node.replication_stall().is_some());
        let help = "Whether this node has found that its entries cannot reach a quorum";
        let stalled = ConstGauge::new(u64::from(is_stalled));
        aspen.register("raft_replication_stalled", help, stalled);
        storage(aspen, status);
    }
    if let Ok(node) = app.node() {
        watch_and_expiry(aspen, node.oldest_watchable(), node.expiring_keys() as u64);
    }
    registry
}

fn configuration(config: &mut Registry, app: &AppState) {
    let reload = app.last_reload();
    let refused = ConstGauge::new(u64::from(reload.refused.is_some()));
    let help = "Whether the last reload was refused, so that the next start would probably fail";
    config.register("reload_refused", help, refused);
    let needed = ConstGauge::new(u64::from(!reload.restart_needed.is_empty()));
    let help = "Whether a reload has found changed settings that only a restart applies";
    config.register("restart_needed", help, needed);
}

pub(super) fn watch_and_expiry(aspen: &mut Registry, oldest_index: u64, expiring_keys: u64) {
    for (name, help, value) in [
        (
            "watchers",
            "Watches that wait or stream",
            counters::WATCHERS.get(),
        ),
        (
            "watchers_limit",
            "Maximum number of watchers",
            watcher_slots::limit(),
        ),
        (
            "watch_oldest_index",
            "The index after which the history of changes is in memory",
            oldest_index,
        ),
        ("expiring_keys", "Keys that have a TTL", expiring_keys),
    ] {
        aspen.register(name, help, ConstGauge::new(value));
    }
    let sent = ConstCounter::new(counters::CHANGES_SENT.get());
    aspen.register("watch_changes", "Changes that were sent to watchers", sent);
}

/// A gauge for each name, 1 for `current` and 0 for the others.
fn one_of(label: &'static str, names: &[&str], current: &str) -> Labelled {
    let family = Labelled::default();
    for name in names {
        let gauge = family.get_or_create_owned(&[(label, (*name).to_owned())]);
        gauge.set(i64::from(*name == current));
    }
    family
}

/// A migration that is under way.
fn migrating(aspen: &mut Registry, step: &str, percent: u8, seconds_left: Option<u64>) {
    if let Some(left) = seconds_left.map(ConstGauge::new) {
        let help = "Estimated time until the migration ends";
        aspen.register_with_unit("migration_remaining", help, Unit::Seconds, left);
    }
    let done = ConstGauge::new(f64::from(percent) / 100.0);
    let (name, help) = ("migration_progress", "Progress of the migration, 0 to 1");
    aspen.register_with_unit(name, help, Unit::Other("ratio".to_owned()), done);
    let step = one_of("step", &[step], step);
    aspen.register("migration_step", "The current step of the migration", step);
}

/// The migration that made the state machine.
fn migrated(aspen: &mut Registry, record: &Record) {
    let last = aspen.sub_registry_with_prefix("last_migration");
    let keys = ConstGauge::new(record.keys);
    last.register("keys", "Keys that the last migration copied", keys);
    let seconds = ConstGauge::new(record.seconds.total);
    let help = "Duration of the last migration";
    last.register_with_unit("duration", help, Unit::Seconds, seconds);
    if let Ok(end) = OffsetDateTime::parse(&record.completed_at, &Rfc3339) {
        let end = ConstGauge::new(end.unix_timestamp());
        let help = "When the last migration ended, in seconds since 1970";
        last.register_with_unit("completed_timestamp", help, Unit::Seconds, end);
    }
    let info = Info::new([
        ("from", record.from.clone()),
        ("to", record.to.clone()),
        ("program", record.program.clone()),
    ]);
    let help = "The migration that made the state machine";
    aspen.register("last_migration", help, info);
}

/// Consensus.
fn raft(raft: &mut Registry, status: &RaftStatus) {
    let is_leader = u64::from(status.leader == Some(status.node_id));
    let has_leader = u64::from(status.leader.is_some());
    let (log, committed) = (status.last_log_index, status.committed);
    let applied = status.last_applied.map(|id| id.index);
    for (name, help, number) in [
        ("term", "The current term", Some(status.term)),
        ("is_leader", "Whether this node leads", Some(is_leader)),
        ("has_leader", "Whether a leader is known", Some(has_leader)),
        ("last_log_index", "The last entry in the Raft log", log),
        (
            "committed_index",
            "The last entry that this node knows to be committed",
            committed,
        ),
        ("applied_index", "The last applied entry", applied),
        ("purged_index", "The last purged entry", status.last_purged),
        (
            "snapshot_index",
            "The last entry in a snapshot",
            status.snapshot,
        ),
    ] {
        if let Some(number) = number {
            raft.register(name, help, ConstGauge::new(number));
        }
    }
    let help = "The Raft role of this node: 1 for the current role, 0 for the others";
    raft.register("role", help, one_of("role", &ROLES, status.role));
    let help = "The membership of this node: 1 for the current one, 0 for the others. A fenced node is barred";
    let membership = one_of("membership", &MEMBERSHIPS, status.membership);
    raft.register("membership", help, membership);
    if let Some(milliseconds) = status.quorum_age_ms {
        #[allow(clippy::cast_precision_loss)] // f64 is precise enough for seconds
        let seconds = ConstGauge::new(milliseconds as f64 / 1000.0);
        let help = "Time since a majority last answered this leader";
        raft.register_with_unit("quorum_age", help, Unit::Seconds, seconds);
    }
    let behind = ConstGauge::new(u64::from(status.behind.is_some()));
    let help = "Whether this node applies committed entries at least 5 s late";
    raft.register("behind", help, behind);
    members(raft, status);
}

fn members(raft: &mut Registry, status: &RaftStatus) {
    let (kinds, lags) = (Labelled::default(), Labelled::default());
    for kind in ["voter", "learner"] {
        let count = status.members.iter();
        let count = count.filter(|member| member.voter == (kind == "voter"));
        let count = i64::try_from(count.count()).unwrap_or(i64::MAX);
        kinds
            .get_or_create_owned(&[("kind", kind.to_owned())])
            .set(count);
    }
    raft.register("members", "Members of the cluster", kinds);
    let (reachable, heard) = (Labelled::default(), SecondsByLabel::default());
    let differing = Labelled::default();
    for member in &status.members {
        let label = [("member", member.id.to_string())];
        let differs = !member.differences.is_empty();
        differing.get_or_create_owned(&label).set(differs.into());
        if let Some(lag) = member.lag {
            let gauge = lags.get_or_create_owned(&label);
            gauge.set(i64::try_from(lag).unwrap_or(i64::MAX));
        }
        if let Some(is_reachable) = member.reachable {
            let gauge = reachable.get_or_create_owned(&label);
            gauge.set(is_reachable.into());
        }
        if let Some(milliseconds) = member.last_heard_ms {
            #[allow(clippy::cast_precision_loss)] // f64 is precise enough for seconds
            let seconds = milliseconds as f64 / 1000.0;
            heard.get_or_create_owned(&label).set(seconds);
        }
    }
    let help =
        "Entries in the leader's Raft log that a member does not have yet; only the leader knows";
    raft.register("member_lag_entries", help, lags);
    let help = "Whether a member has answered within the election timeout; only the leader knows";
    raft.register("member_reachable", help, reachable);
    let help = "Time since a member last answered the leader; only the leader knows";
    raft.register_with_unit("member_last_heard", help, Unit::Seconds, heard);
    let help = "Whether a member differs in TLS, tokens or clients, or another cannot reach it";
    raft.register("member_settings_differ", help, differing);
}

/// Metrics of the storage and the disk.
fn storage(aspen: &mut Registry, status: &RaftStatus) {
    let backend = Info::new([("backend", status.backend)]);
    aspen.register("storage", "The backend of the state machine", backend);
    let (database, wal) = (Some(status.sizes.database), status.sizes.wal);
    let log = Some(status.log_bytes);
    let disk = status.disk;
    for (name, help, bytes) in [
        ("storage_database", "Size of the state machine", database),
        ("storage_wal", "Size of SQLite's write-ahead log", wal),
        (
            "storage_reclaimable",
            "Space in the state machine that a compaction gives back",
            status.reclaimable_bytes,
        ),
        ("log", "Size of the Raft log with its write-ahead log", log),
        (
            "disk_free",
            "Free space on the data directory's file system",
            disk.map(|disk| disk.free),
        ),
        (
            "disk_reserved",
            "Writes that add data are refused if less than this is free",
            disk.map(|disk| disk.reserved),
        ),
        (
            "disk_size",
            "Size of the data directory's file system",
            disk.map(|disk| disk.size),
        ),
    ] {
        if let Some(bytes) = bytes {
            aspen.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(bytes));
        }
    }
    let full = ConstGauge::new(u64::from(status.full.is_some()));
    let help = "Whether writes or a snapshot are refused because the disk is full";
    aspen.register("disk_full", help, full);
    let locked = ConstGauge::new(u64::from(status.locked.is_some()));
    let help = "Whether a lock of another process keeps entries from being applied";
    aspen.register("storage_locked", help, locked);
    let stalled = ConstGauge::new(u64::from(status.stalled.is_some()));
    let help = "Whether the disk does not answer, or takes longer than an election timeout";
    aspen.register("disk_stalled", help, stalled);
    let differ = ConstGauge::new(u64::from(status.difference.is_some()));
    let help = "Whether members hold different data, as far as they were compared";
    aspen.register("members_differ", help, differ);
    integrity(aspen, &status.integrity);
}

fn integrity(aspen: &mut Registry, integrity: &Integrity) {
    let corrupt = ConstGauge::new(u64::from(integrity.damage.is_some()));
    aspen.register(
        "storage_damaged",
        "Whether the state machine is known to be corrupt",
        corrupt,
    );
    let history = &integrity.history;
    let help = "How often corruption was found; kept across restarts";
    aspen.register(
        "storage_damage_found",
        help,
        ConstCounter::new(history.findings),
    );
    let help = "How often corruption was repaired or otherwise cleared; kept across restarts";
    aspen.register("storage_repairs", help, ConstCounter::new(history.repairs));
    let help = "Disk accesses that failed, and succeeded when retried; kept across restarts";
    aspen.register(
        "storage_disk_errors",
        help,
        ConstCounter::new(history.disk_errors),
    );
    if let Some(last) = &history.last_repair {
        let help = "When corruption was last cleared, in seconds since 1970";
        let ended = ConstGauge::new(last.ended_at);
        aspen.register_with_unit("last_repair_timestamp", help, Unit::Seconds, ended);
    }
    let meets = ConstGauge::new(u64::from(integrity.log_meets_backup == Some(true)));
    let help = "Whether a repair is possible: the Raft log is complete, or reaches the last backup";
    aspen.register("raft_log_meets_backup", help, meets);
    if let Some(last) = &integrity.last_scrub {
        let help = "When the last scrub ended, in seconds since 1970";
        let ended = ConstGauge::new(last.ended_at);
        aspen.register_with_unit("last_scrub_timestamp", help, Unit::Seconds, ended);
        let took = ConstGauge::new(last.milliseconds as f64 / 1000.0);
        aspen.register_with_unit(
            "last_scrub_duration",
            "Duration of the last scrub",
            Unit::Seconds,
            took,
        );
        let failed = ConstGauge::new(u64::from(last.damage.is_some()));
        aspen.register(
            "last_scrub_found_damage",
            "Whether the last scrub found corruption",
            failed,
        );
    }
}
