//! `/status`: the state of this node and of its cluster.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use tokio::time::timeout;

use super::openapi::QueryErrors;
use crate::http::AppState;
use crate::http::app_state::VERSION;
use crate::http::messages::error::ApiError;
use crate::http::messages::{build_response, input};
use crate::raft::identity::recovery_record::RecoveryRecord;
use crate::raft::{Consistency, RaftStatus};
use aspen_base::model::rfc3339;
use aspen_base::os::own_unit;
use aspen_base::protocol::api::responses;
use aspen_base::telemetry::recent_events::{RecentEvent, recent};
use aspen_migration::migration::history::Record;

/// Enough for millions of keys. The rest of the status must arrive even if the disk hangs.
const COUNT_TIME: Duration = Duration::from_secs(3);

/// The state of this node, and what it knows of the others.
#[utoipa::path(get, path = "/status", tag = "node",
    params(("keys" = Option<bool>, Query, description = "Also counts the keys, which reads all of them; without a value it means `true`")),
    responses((status = 200, description = "The state of this node", body = responses::Status), QueryErrors))]
pub(crate) async fn status(State(app): State<AppState>, uri: Uri) -> Result<Response, ApiError> {
    let node = app.node()?;
    // First, because the count may find corruption.
    let mut keys = None;
    if input::wants_keys(uri.query())? {
        let count = node.count_keys(String::new(), Consistency::Stale);
        keys = timeout(COUNT_TIME, count).await.ok().and_then(Result::ok);
    }
    node.recheck_differences().await;
    // In this order, a response never has redb without the migration that is replacing it.
    let (live_migration, status) = (app.live_migration(), app.status().await?);
    let seconds = app.uptime().as_secs_f64();
    let mut body = body(status, VERSION, seconds, app.migration());
    for member in &mut body.members {
        member.http = app.address(&node, member);
    }
    let is_no_member = |id: &u64| body.members.iter().all(|member| member.id != *id);
    body.former_members = node.known_members();
    body.former_members.retain(is_no_member);
    body.configured_peers = node.configured_peers();
    body.configured_peers.retain(|id, _| is_no_member(id));
    body.storage.keys = keys;
    body.storage.data_dir = Some(node.data_dir().path().display().to_string());
    body.token_settings = node.token_settings();
    body.unit = own_unit::own_service().map(str::to_owned);
    body.live_migration = live_migration;
    body.watchers_exhausted = super::watcher_slots::shortage();
    body.signs_of_data = app.refresh_prior_data(&node).await;
    let reload = app.last_reload();
    (body.reload_refused, body.restart_needed) = (reload.refused, reload.restart_needed);
    body.open_api = reload.open_api;
    body.events = recent().into_iter().map(event).collect();
    body.requests = app.metrics().recent();
    Ok(build_response::json(StatusCode::OK, &body))
}

/// The response, without the members' HTTP addresses, the events and the recent requests.
fn body(
    status: RaftStatus,
    version: &str,
    uptime_seconds: f64,
    migration: Option<&Record>,
) -> responses::Status {
    let last_applied = status.last_applied.map(|id| id.index);
    let committed = status.committed.unwrap_or_default();
    responses::Status {
        version: version.to_owned(),
        uptime_seconds,
        node_id: status.node_id,
        cluster_id: Some(status.cluster_id).filter(|id| !id.is_empty()),
        feature_level: status.feature_level,
        feature_level_waits_for: status.feature_level_waits_for,
        membership: status.membership.to_owned(),
        barred: status.barred,
        role: status.role.to_owned(),
        term: status.term,
        leader: status.leader,
        members: status.members,
        last_log_index: status.last_log_index,
        last_log_term: status.last_log_term_and_leader.map(|(term, _)| term),
        last_log_leader: status.last_log_term_and_leader.map(|(_, leader)| leader),
        committed: status.committed,
        last_applied,
        lag: committed.saturating_sub(last_applied.unwrap_or_default()),
        last_purged: status.last_purged,
        snapshot: status.snapshot,
        quorum_age_ms: status.quorum_age_ms,
        storage: responses::Storage {
            backend: status.backend.to_owned(),
            data_dir: None,
            keys: None,
            database_bytes: status.sizes.database,
            wal_bytes: status.sizes.wal,
            log_bytes: status.log_bytes,
            reclaimable_bytes: status.reclaimable_bytes,
            compaction_bytes: status.compaction_bytes,
        },
        disk_full: status.full,
        storage_locked: status.locked,
        disk_stalled: status.stalled,
        behind: status.behind,
        members_differ: status.difference,
        integrity: status.integrity,
        failed: status.failed,
        migration: migration.cloned().map(self::migration),
        live_migration: None,
        watchers_exhausted: None,
        former_members: Vec::new(),
        configured_peers: std::collections::BTreeMap::new(),
        token_settings: None,
        unit: None,
        signs_of_data: None,
        reload_refused: None,
        restart_needed: Vec::new(),
        open_api: None,
        recovery: status.recovery.map(recovery),
        events: Vec::new(),
        requests: responses::RecentRequests::default(),
    }
}

fn event(event: RecentEvent) -> responses::Event {
    responses::Event {
        at: rfc3339(event.at.into()),
        level: event.level.as_str().to_lowercase(),
        message: event.message,
    }
}

fn recovery(recovery: RecoveryRecord) -> responses::Recovery {
    responses::Recovery {
        command: recovery.command,
        program: recovery.program,
        uid: recovery.uid,
        host: recovery.host,
        at: recovery.at,
        from: recovery.from,
        missing: recovery.missing,
    }
}

fn migration(record: Record) -> responses::Migration {
    responses::Migration {
        id: record.id,
        program: record.program,
        started_at: record.started_at,
        completed_at: record.completed_at,
        from: record.from,
        to: record.to,
        source: record.source.display().to_string(),
        target: record.target.display().to_string(),
        backup: record.backup.map(|path| path.display().to_string()),
        keys: record.keys,
        checksum: record.checksum,
        last_applied: record.last_applied.map(|id| id.index),
        seconds: record.seconds.total,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::http::tests::status;

    #[test]
    fn the_status_answer_has_every_field() {
        let bytes = build_response::encode(&body(status(), "1.2.3", 4.5, None));
        let rendered: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        let expected = serde_json::json!({
            "version": "1.2.3", "uptime_seconds": 4.5, "node_id": 1, "cluster_id": "c",
            "feature_level": 0, "feature_level_waits_for": [2],
            "membership": "voter", "barred": null,
            "role": "leader", "term": 5, "leader": 1,
            "members": [
                {"id": 1, "address": "127.0.0.1:7000", "http": null, "voter": true, "lag": null,
                    "last_heard_ms": 0, "reachable": true},
                {"id": 2, "address": "127.0.0.1:7001", "http": null, "voter": false, "lag": 3,
                    "last_heard_ms": 11000, "reachable": false, "protocol": 2},
            ],
            "last_log_index": 1236, "last_log_term": 5, "last_log_leader": 1, "committed": 1235, "last_applied": 1234, "lag": 1,
            "last_purged": null, "snapshot": null, "quorum_age_ms": 7,
            "storage": {
                "backend": "sqlite", "database_bytes": 4096, "wal_bytes": 8192, "log_bytes": 65536,
                "reclaimable_bytes": 1024, "compaction_bytes": null,
            },
            "disk_full": null, "storage_locked": null, "disk_stalled": null, "members_differ": null,
            "behind": null, "watchers_exhausted": null, "failed": null,
            "integrity": {"damage": null, "last_scrub": null, "scrub_percent": null,
                "history": {"findings": 0, "repairs": 0, "disk_errors": 0, "last_repair": null}, "log_meets_backup": null,
                "page_checksums": null},
            "migration": null, "recovery": null, "events": [],
            "requests": {"seconds": 0, "total": 0, "failed": 0},
        });
        assert_eq!(rendered, expected);
    }
}
