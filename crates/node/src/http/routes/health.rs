//! `/health` for people and their scripts, `/livez` and `/readyz` for supervisors.
//!
//! Health is about this node alone; `/readyz` checks whether a majority answers.
//!
//! - Healthy: no problem on this node blocks requests, or is about to block them.
//! - Migrating: the node migrates its data, and does not serve yet.
//! - Degraded: the disk is full or does not answer, another process locks the database, SQLite's
//!   write-ahead log is large, the state machine is corrupt, members hold different data, or the
//!   node is behind its cluster or cannot replicate. The problem may resolve by itself.
//! - Unhealthy: an operator has to act, as on a node that is fenced or was removed; or the node is
//!   starting or stopping.
//!
//! `/livez` says only that the process answers. A supervisor restarts a node that fails this check,
//! and a restart would fix none of the other problems. `/readyz` says whether to send requests
//! to this node.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::Response;
use serde::Serialize;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::kv::ASPEN_INDEX;
use super::openapi::{PublicErrors, PublicQueryErrors};
use crate::http::messages::error::{ApiError, RETRY_AFTER};
use crate::http::messages::{build_response, input};
use crate::http::{AppState, KeptFile, NodePhase, Progress, Step};
use crate::raft::{Node, RaftStatus, RequestError};
use aspen_base::model::limits::LARGE_WAL_BYTES;
use aspen_base::protocol::api::responses::{Check, Checks, LiveMigration, Ready};

/// If SQLite's write-ahead log is larger, the node is unhealthy: opening and reading the database
/// become slow.
const WAL_UNHEALTHY_BYTES: u64 = 500_000_000;
const LARGE_WAL_ADVICE: &str = "the write-ahead log grows: end long-running reads of the database, then POST /admin/checkpoint";
/// Without the reason: that may quote the configuration, and `/readyz` needs no token.
const RELOAD_REFUSED: &str =
    "its last reload was refused, so it would probably not start again; aspenctl status says why";
/// How long `/readyz` waits for each of its two checks: that a majority follows the leader, and
/// that a restart is safe. It is less than the usual timeout of probes.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// The health of the node, or the result of one check. Ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Standing {
    #[default]
    Healthy,
    Migrating,
    Degraded,
    Unhealthy,
}

/// The health of the node.
// The fields are in the order in which the guide shows them.
#[derive(Default, Serialize, ToSchema)]
pub(crate) struct Health {
    status: Standing,
    /// The backend; absent while the node starts, migrates or stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    storage: Option<&'static str>,
    /// Index of the last applied entry; null before the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    last_applied: Option<Option<u64>>,
    /// Only until a live migration has switched to SQLite.
    #[serde(skip_serializing_if = "Option::is_none")]
    migration: Option<LiveMigration>,
    /// The current phase of a migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    phase: Option<&'static str>,
    /// The progress of a migration, 0 to 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    percent: Option<u8>,
    /// Estimated seconds until a migration ends, once an estimate is possible.
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds_left: Option<u64>,
    /// The result of each check, if the node is not healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<Checks>,
}

/// The process answers.
#[derive(Serialize, ToSchema)]
pub(crate) struct Live {
    /// `live`
    status: &'static str,
    /// `starting`, `migrating`, `serving` or `stopping`.
    #[serde(skip_serializing_if = "Option::is_none")]
    phase: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uptime_seconds: Option<f64>,
    /// The steps of a running migration, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<Step>,
    /// The files that a migration reads, and keeps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    files: Vec<KeptFile>,
}

impl Standing {
    fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Migrating => "migrating",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }

    fn check(self, message: Option<String>) -> Check {
        Check {
            status: self.name().into(),
            message,
            ..Check::default()
        }
    }
}

/// Whether the node is healthy, its backend, and its last applied entry.
#[utoipa::path(get, path = "/health", tag = "health", responses(
    (status = 200, description = "Healthy, or degraded only by a live migration that has failed", body = Health,
        example = json!({"status": "healthy", "storage": "sqlite", "last_applied": 1234})),
    (status = 503, description = "Degraded, unhealthy, or migrating", body = Health,
        headers(("Retry-After" = u32, description = "Seconds after which to ask again"))),
    PublicErrors,
))]
pub(crate) async fn health(State(app): State<AppState>) -> Result<Response, ApiError> {
    let mut health = match app.phase() {
        NodePhase::Serving(_) => {
            // Read first, so that a response never has redb without the migration.
            let migration = app.live_migration();
            let mut status = app.status().await?;
            if let Some(applied) = &mut status.last_applied {
                applied.index = app.node()?.without_resume_entries(applied.index);
            }
            Health {
                migration,
                ..serving(&status, app.node()?.replication_stall())
            }
        }
        phase => not_serving(phase),
    };
    let is_ok = health.status == Standing::Healthy;
    // Still 200: all members may fail for one reason, and a load balancer must not drop them.
    if health.migration.iter().any(|it| it.error.is_some()) {
        health.status = health.status.max(Standing::Degraded);
    }
    Ok(probe_response(is_ok, &health))
}

/// Whether the process answers at all.
#[utoipa::path(get, path = "/livez", tag = "health",
    params(("verbose" = Option<bool>, Query, description = "Adds details; without a value it means `true`")),
    responses(
        (status = 200, description = "The process answers", body = Live,
            headers(("Aspen-Index" = u64, description = "While the node serves: the last entry that it has applied, for `Idempotency-After`"),
                ("Aspen-Behind" = String, description = "Present if the node has no contact with a quorum, or lags, so that other nodes may have a much newer index")),
            example = json!({"status": "live"})),
        PublicQueryErrors,
    ))]
pub(crate) async fn livez(State(app): State<AppState>, uri: Uri) -> Result<Response, ApiError> {
    let verbose = input::verbose(uri.query())?;
    let phase = app.phase();
    let name = phase.name();
    let (steps, files) = match phase {
        NodePhase::Migrating(progress) if verbose => (progress.steps, progress.files),
        _ => Default::default(),
    };
    let live = Live {
        status: "live",
        phase: verbose.then_some(name),
        uptime_seconds: verbose.then(|| app.uptime().as_secs_f64()),
        steps,
        files,
    };
    let mut response = build_response::json(StatusCode::OK, &live);
    if let Ok(node) = app.node()
        && let Some(applied) = node.last_applied()
    {
        let headers = response.headers_mut();
        headers.insert(ASPEN_INDEX, applied.index.into());
        if node.may_be_behind() {
            headers.insert("aspen-behind", header::HeaderValue::from_static("true"));
            build_response::end_connection(headers);
        }
    }
    Ok(response)
}

/// Whether the node serves linearizable requests, and knows of no corruption.
/// With `restart`, also whether the cluster can
/// continue without this node: all other voters take part, have caught up, and form a majority.
/// That check also fails after a refused reload, because the node would probably not start again.
#[utoipa::path(get, path = "/readyz", tag = "health",
    params(("restart" = Option<bool>, Query, description = "Also checks whether a restart is safe; without a value it means `true`"),
        ("verbose" = Option<bool>, Query, description = "Adds details; without a value it means `true`")),
    responses(
        (status = 200, description = "The node is ready", body = Ready, example = json!({"status": "ready"})),
        (status = 503, description = "The node is not ready", body = Ready,
            headers(("Retry-After" = u32, description = "Seconds after which to ask again"))),
        PublicQueryErrors,
    ))]
pub(crate) async fn readyz(State(app): State<AppState>, uri: Uri) -> Result<Response, ApiError> {
    let (verbose, check_restart) = input::readyz_flags(uri.query())?;
    let (is_ready, checks) = match app.phase() {
        NodePhase::Serving(node) => {
            let restart = if check_restart {
                Some(restart_blocker(&app, &node).await)
            } else {
                None
            };
            let restart_ok = restart.as_ref().is_none_or(|blocker| blocker.is_none());
            let restart = restart.map(restart_check);
            let may_be_ready = restart_ok && !node.is_corrupt();
            // Only a verbose response needs the status.
            if verbose {
                let (status, ready) = tokio::join!(app.status(), readiness(&node));
                let (_, mut checks) = checks(&status?, node.replication_stall(), Some(&ready));
                checks.restart = restart;
                (ready.is_ok() && may_be_ready, Some(checks))
            } else {
                (may_be_ready && readiness(&node).await.is_ok(), None)
            }
        }
        phase => (false, not_serving(phase).checks),
    };
    let status = if is_ready { "ready" } else { "not_ready" }.into();
    let checks = checks.filter(|_| verbose);
    Ok(probe_response(is_ready, &Ready { status, checks }))
}

/// Why the node must not restart now, or why that is unknown; `None` if it may restart.
async fn restart_blocker(app: &AppState, node: &Node) -> Option<String> {
    if app.last_reload().refused.is_some() {
        return Some(RELOAD_REFUSED.to_owned());
    }
    match timeout(READY_TIMEOUT, node.may_restart()).await {
        Ok(Ok(blocker)) => blocker,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("the leader did not answer in time".to_owned()),
    }
}

fn restart_check(blocker: Option<String>) -> Check {
    match blocker {
        None => Standing::Healthy.check(None),
        blocker => Standing::Degraded.check(blocker),
    }
}

async fn readiness(node: &Node) -> Result<(), RequestError> {
    let ready = timeout(READY_TIMEOUT, node.ready()).await;
    ready.unwrap_or(Err(RequestError::Timeout))
}

fn probe_response<T: Serialize>(is_ok: bool, value: &T) -> Response {
    if is_ok {
        return build_response::json(StatusCode::OK, value);
    }
    let mut response = build_response::json(StatusCode::SERVICE_UNAVAILABLE, value);
    let headers = response.headers_mut();
    headers.insert(header::RETRY_AFTER, RETRY_AFTER);
    response
}

/// The health of a serving node.
fn serving(status: &RaftStatus, replication_stall: Option<String>) -> Health {
    let (standing, checks) = checks(status, replication_stall, None);
    Health {
        status: standing,
        storage: Some(status.backend),
        last_applied: Some(status.last_applied.map(|id| id.index)),
        checks: (standing != Standing::Healthy).then_some(checks),
        ..Health::default()
    }
}

/// The node's health, and the result of each check. The health is the worst result, without the
/// check `raft`: that check is about the cluster, and is made only if `ready` is given.
fn checks(
    status: &RaftStatus,
    replication_stall: Option<String>,
    ready: Option<&Result<(), RequestError>>,
) -> (Standing, Checks) {
    use Standing::{Degraded, Healthy, Unhealthy};
    let storage = match (&status.failed, ready) {
        (Some(_), _) | (None, Some(Err(RequestError::Storage(_)))) => Unhealthy,
        _ if status.integrity.damage.is_some() => Degraded,
        _ => Healthy,
    };
    let raft = ready.map(|ready| match ready {
        Ok(()) => Healthy.check(None),
        Err(RequestError::NoLeader) if !status.peer_errors.is_empty() => {
            let reasons = status.peer_errors.join("; ");
            Degraded.check(Some(format!(
                "the cluster has no leader, or this node does not reach it: {reasons}"
            )))
        }
        // The error's own text is for a refused request.
        Err(RequestError::Stalled(reason)) => Degraded.check(Some(reason.clone())),
        Err(error) => Degraded.check(Some(error.to_string())),
    });
    let wal = status.sizes.wal.map(|bytes| match bytes {
        bytes if bytes > WAL_UNHEALTHY_BYTES => (Unhealthy, bytes),
        bytes if bytes > LARGE_WAL_BYTES => (Degraded, bytes),
        bytes => (Healthy, bytes),
    });
    let disk_problem = status.full.clone().or_else(|| status.stalled.clone());
    let degraded_if = |has_problem: bool| if has_problem { Degraded } else { Healthy };
    let disk = degraded_if(disk_problem.is_some());
    let lock = degraded_if(status.locked.is_some());
    let corruption = status.integrity.damage.as_ref().map(ToString::to_string);
    let data_problem = corruption.or_else(|| status.difference.clone());
    let data = degraded_if(data_problem.is_some());
    let replication_problem = replication_stall.or_else(|| status.behind.clone());
    let replication = degraded_if(replication_problem.is_some());
    let wal_standing = wal.map_or(Healthy, |(wal, _)| wal);
    let removed = || "this node was removed from its cluster; stop it, or add it again".to_owned();
    let excluded = (status.membership == "removed").then(removed);
    let excluded = status.barred.clone().or(excluded);
    let membership = excluded.as_ref().map_or(Healthy, |_| Unhealthy);
    let all = [
        storage,
        membership,
        wal_standing,
        lock,
        disk,
        data,
        replication,
    ];
    let worst = all.into_iter().max().unwrap_or(Healthy);
    let checks = Checks {
        storage: storage.check(status.failed.clone()),
        raft,
        membership: excluded.map(|reason| membership.check(Some(reason))),
        restart: None,
        wal: wal.map(|(standing, bytes)| Check {
            bytes: Some(bytes),
            ..standing.check((standing != Healthy).then(|| LARGE_WAL_ADVICE.to_owned()))
        }),
        lock: Some(lock.check(status.locked.clone())),
        disk: Some(disk.check(disk_problem)),
        data: Some(Check {
            corrupt: status.integrity.damage.is_some().then_some(true),
            ..data.check(data_problem)
        }),
        replication: Some(replication.check(replication_problem)),
    };
    (worst, checks)
}

/// The health of a node that does not serve yet, or no longer.
fn not_serving(phase: NodePhase) -> Health {
    let name = phase.name();
    match phase {
        NodePhase::Migrating(progress) => migrating(&progress),
        NodePhase::Locked(lock) => {
            let mut health = phase_only(Standing::Degraded, name);
            health.checks.get_or_insert_default().lock = Some(Standing::Degraded.check(Some(lock)));
            health
        }
        _ => phase_only(Standing::Unhealthy, name),
    }
}

fn migrating(progress: &Progress) -> Health {
    let mut health = phase_only(Standing::Migrating, "migrating");
    health.phase = Some(progress.phase);
    health.percent = Some(progress.percent);
    health.seconds_left = progress.seconds_left;
    if let Some(checks) = &mut health.checks {
        checks.storage.phase = Some(progress.phase.into());
        checks.storage.done = Some(progress.done);
        checks.storage.total = Some(progress.total);
    }
    health
}

/// A health report whose only check, `storage`, has the name of the node's phase as its status.
fn phase_only(standing: Standing, phase: &'static str) -> Health {
    let storage = Check {
        status: phase.into(),
        ..Check::default()
    };
    Health {
        status: standing,
        checks: Some(Checks {
            storage,
            ..Checks::default()
        }),
        ..Health::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::http::tests::status;
    use crate::store::StorageError;

    fn json(health: &Health) -> serde_json::Value {
        serde_json::from_slice(&build_response::encode(health)).unwrap()
    }

    #[test]
    fn a_healthy_node_says_what_the_guide_shows_to_the_letter() {
        let text = String::from_utf8(build_response::encode(&serving(&status(), None))).unwrap();
        assert_eq!(
            text,
            r#"{"status":"healthy","storage":"sqlite","last_applied":1234}"#
        );
    }

    #[test]
    fn a_growing_log_degrades_the_node_and_then_makes_it_unhealthy() {
        for (bytes, expected) in [
            (0, "healthy"),
            (100_000_000, "healthy"),
            (100_000_001, "degraded"),
            (500_000_000, "degraded"),
            (500_000_001, "unhealthy"),
        ] {
            let mut status = status();
            status.sizes.wal = Some(bytes);
            let rendered = json(&serving(&status, None));
            assert_eq!(rendered["status"], expected, "{bytes}");
            if expected != "healthy" {
                assert_eq!(rendered["checks"]["wal"]["status"], expected);
                assert_eq!(rendered["checks"]["wal"]["bytes"], bytes);
                assert_eq!(rendered["checks"]["disk"]["status"], "healthy");
            }
        }
    }

    #[test]
    fn a_failed_check_is_reported_by_name() {
        let full = RaftStatus {
            full: Some("no space".to_owned()),
            ..status()
        };
        let stalled = RaftStatus {
            stalled: Some("no answer".to_owned()),
            ..status()
        };
        let locked = RaftStatus {
            locked: Some("by whom".to_owned()),
            ..status()
        };
        let different = RaftStatus {
            difference: Some("who".to_owned()),
            ..status()
        };
        let behind = RaftStatus {
            behind: Some("how far".to_owned()),
            ..status()
        };
        let failed = RaftStatus {
            failed: Some("gone".to_owned()),
            ..status()
        };
        for (status, expected, check) in [
            (full, "degraded", "disk"),
            (stalled, "degraded", "disk"),
            (locked, "degraded", "lock"),
            (different, "degraded", "data"),
            (behind, "degraded", "replication"),
            (failed, "unhealthy", "storage"),
        ] {
            let rendered = json(&serving(&status, None));
            assert_eq!(rendered["status"], expected, "{rendered}");
            assert_eq!(rendered["checks"][check]["status"], expected, "{rendered}");
            assert_eq!(rendered["storage"], "sqlite");
            assert_eq!(rendered["last_applied"], 1234);
        }
    }

    #[test]
    fn a_missing_majority_fails_readiness_and_leaves_the_node_healthy() {
        let storage = RequestError::Storage(Arc::new(StorageError::Closed));
        for (ready, expected, check) in [
            (Ok(()), "healthy", "raft"),
            (Err(RequestError::NoLeader), "degraded", "raft"),
            (Err(RequestError::Timeout), "degraded", "raft"),
            (Err(storage), "unhealthy", "storage"),
        ] {
            let (standing, checks) = checks(&status(), None, Some(&ready));
            let rendered = serde_json::to_value(&checks).unwrap();
            assert_eq!(rendered[check]["status"], expected, "{rendered}");
            assert_eq!(standing == Standing::Healthy, check == "raft");
        }
        assert_eq!(json(&serving(&status(), None))["status"], "healthy");
    }

    #[test]
    fn a_node_that_cannot_replicate_is_degraded() {
        let reason = "node 1 cannot replicate";
        let rendered = json(&serving(&status(), Some(reason.to_owned())));
        assert_eq!(rendered["status"], "degraded");
        assert_eq!(rendered["checks"]["replication"]["message"], reason);
    }

    #[test]
    fn a_migration_is_reported_with_its_progress() {
        let progress = Progress {
            phase: "copy",
            percent: 40,
            seconds_left: Some(70),
            done: 3,
            total: 9,
            ..Progress::default()
        };
        let expected = serde_json::json!({
            "status": "migrating", "phase": "copy", "percent": 40, "seconds_left": 70,
            "checks": {"storage": {"status": "migrating", "phase": "copy", "done": 3, "total": 9}},
        });
        assert_eq!(json(&migrating(&progress)), expected);
    }

    #[test]
    fn a_node_that_has_applied_nothing_says_so() {
        let status = RaftStatus {
            last_applied: None,
            ..status()
        };
        let rendered = json(&serving(&status, None));
        assert_eq!(rendered["last_applied"], serde_json::Value::Null);
        assert!(rendered.get("last_applied").is_some());
    }
}
