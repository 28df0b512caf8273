//! `/metrics`: the metrics for Prometheus, in the format that the client asks for.
//!
//! Counting must add almost no cost to a request: a series is looked up by its labels only once, at
//! the first response with that route, method and status. From then on, counting increments a cached
//! counter. The node's status is queried only during a scrape. `recent_failures` serves operators
//! who do not scrape: it counts the requests that failed in the last minutes.
//!
//! Names follow the conventions of Prometheus: base units, `_total` for counters, `_info` for
//! information in labels. The values that a label can have are bounded by the program or by the
//! members of the cluster.
//!
//! The route answers in every phase, like the health routes, so that a migration can be watched,
//! too. Values that are not known yet are left out.

mod counters;
mod format;
mod node;
mod process;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use prometheus_client::encoding::text::{encode_eof, encode_registry};

use super::legacy;
use super::openapi::MetricsErrors;
use crate::http::messages::build_response;
use crate::http::messages::error::ApiError;
use crate::http::request_metrics::RequestMetrics;
use crate::http::{AppState, NodePhase};
use crate::raft::RaftStatus;
use aspen_base::os::blocking_pool::PROCESS;

impl RequestMetrics {
    /// Encodes all metrics in the OpenMetrics format.
    fn text(
        &self,
        app: &AppState,
        status: Option<&RaftStatus>,
        keys: Option<u64>,
    ) -> Result<String, std::fmt::Error> {
        let in_flight = app.limits().in_flight();
        self.in_flight
            .set(i64::try_from(in_flight).unwrap_or(i64::MAX));
        let mut text = String::with_capacity(32 << 10);
        encode_registry(&mut text, &self.registry)?;
        encode_registry(&mut text, &counters::registry())?;
        encode_registry(&mut text, &node::registry(app, status, keys))?;
        encode_registry(&mut text, &process::registry())?;
        if let Some(status) = status {
            legacy::metrics::encode(&mut text, status)?;
        }
        encode_eof(&mut text)?;
        Ok(text)
    }
}

/// Metrics for Prometheus.
#[utoipa::path(get, path = "/metrics", tag = "node", responses(
    (status = 200, description = "OpenMetrics text if `Accept` names it, otherwise the text format of Prometheus",
        content((String = "application/openmetrics-text"), (String = "text/plain"))),
    MetricsErrors,
))]
pub(crate) async fn metrics(
    State(app): State<AppState>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (status, keys) = match app.phase() {
        // `status` fails only if the node began to stop just now. Its metrics are then left out.
        NodePhase::Serving(node) => {
            tokio::join!(
                async { app.status().await.ok() },
                app.recent_key_count(node)
            )
        }
        _ => (None, None),
    };
    let wants_open_metrics = format::wants_open_metrics(&headers);
    let text = PROCESS.run(move || app.metrics().text(&app, status.as_ref(), keys));
    let text = text.await.map_err(|_| ApiError::overloaded())?;
    let text = text.map_err(|_| ApiError::overloaded())?;
    let (kind, text) = if wants_open_metrics {
        (format::OPEN_METRICS, text)
    } else {
        (format::TEXT, format::to_text(&text))
    };
    Ok(build_response::with_type(
        StatusCode::OK,
        kind,
        Body::from(text),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use axum::http::Method;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::http::access::refusals;
    use crate::http::request_metrics::method_index;
    use crate::http::tests::status;
    use aspen_base::protocol::api::corruption::{Repaired, Scrubbed};
    use aspen_base::protocol::api::responses::LiveMigration;
    use aspen_base::telemetry::counters::{CERTIFICATE_EXPIRY, LAST_BACKUP};
    use aspen_migration::migration::history::Seconds;
    use aspen_migration::migration::live_state::LiveHandle;

    /// A scrape in which every value is known, so that no metric is left out.
    fn complete_scrape() -> String {
        let app = AppState::default();
        let record = serde_json::json!({
            "id": "1", "program": "p", "uid": 0, "host": "h",
            "started_at": "2026-01-01T00:00:00Z", "completed_at": "2026-01-01T00:00:01Z",
            "from": "redb", "to": "sqlite", "source": "R", "source_bytes": 0,
            "source_fingerprint": "f", "source_closed_cleanly": true, "target": "S",
            "keys": 0, "checksum": "0", "verified": "full", "last_applied": null,
            "seconds": Seconds::default(),
        });
        app.set_migration(serde_json::from_value(record).unwrap());
        let live = LiveMigration {
            seconds_left: Some(1),
            ..LiveMigration::default()
        };
        app.live_handle().get_or_init(|| LiveHandle {
            state: tokio::sync::watch::channel(Some(live)).1,
            commands: std::sync::mpsc::channel().0,
        });
        let mut status = status();
        (status.last_purged, status.snapshot) = (Some(1), Some(1));
        status.integrity.last_scrub = Some(Scrubbed {
            ended_at: 1,
            milliseconds: 1,
            keys: 1,
            damage: None,
        });
        status.integrity.history.last_repair = Some(Repaired {
            ended_at: 1,
            cause: String::new(),
            how: String::new(),
        });
        LAST_BACKUP.set(1);
        CERTIFICATE_EXPIRY.set(1);
        refusals::register("client");
        let series = app.metrics().route("/");
        series.record_response(0, StatusCode::OK, Duration::ZERO);
        let mut text = app.metrics().text(&app, Some(&status), Some(1)).unwrap();
        let mut of_running_node = Registry::with_prefix("aspen");
        node::watch_and_expiry(&mut of_running_node, 0, 0);
        encode_registry(&mut text, &of_running_node).unwrap();
        format::to_text(&text)
    }

    /// The manual's row for a metric, from its help, its type and its first sample.
    fn row(family: &str) -> String {
        let lines: Vec<_> = family.lines().collect();
        let (name, help) = lines[0].split_once(' ').unwrap();
        let (_, kind) = lines[1].rsplit_once(' ').unwrap();
        let labels: Vec<_> = lines[2]
            .split(['{', ','])
            .filter_map(|pair| pair.split_once('='))
            .filter(|(label, _)| *label != "le")
            .map(|(label, _)| format!("`{label}`"))
            .collect();
        format!("| `{name}` | {kind} | {} | {help} |", labels.join(", ")).replace("|  ", "| ")
    }

    #[test]
    fn the_manual_lists_every_metric() {
        let scrape = complete_scrape();
        let mut rows: Vec<_> = scrape.split("# HELP ").skip(1).map(row).collect();
        rows.retain(|row| !row.contains("| Deprecated"));
        rows.sort_unstable();
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/metrics.md"
        );
        let old = std::fs::read_to_string(path).unwrap();
        let (before, table) = old.split_once("-|\n").unwrap();
        let (_, after) = table.split_once("\n\n").unwrap();
        let new = format!("{before}-|\n{}\n\n{after}", rows.join("\n"));
        match std::env::var_os("ASPEN_TEST_GENERATE") {
            Some(_) => std::fs::write(path, new).unwrap(),
            None => assert!(new == old, "{path} is out of date: run `just generate`"),
        }
    }

    #[test]
    fn every_response_is_counted_by_route_method_and_status() {
        let metrics = RequestMetrics::new("1.2.3", 1_700_000_000.5);
        let app = AppState::default();
        let _under_way = app.limits().enter();
        let series = metrics.route("/api/kv/{key}");
        let time = Duration::from_micros(300);
        for _ in 0..3 {
            series.record_response(method_index(&Method::GET), StatusCode::OK, time);
        }
        series.record_response(
            method_index(&Method::PUT),
            StatusCode::INSUFFICIENT_STORAGE,
            time,
        );
        series.record_response(
            method_index(&Method::PATCH),
            StatusCode::METHOD_NOT_ALLOWED,
            time,
        );
        metrics.record_write(time);
        metrics
            .route("/health")
            .record_response(0, StatusCode::SERVICE_UNAVAILABLE, time);
        let recent = metrics.recent();
        assert_eq!((recent.total, recent.failed), (5, 1));
        let text = metrics.text(&app, None, None).unwrap();
        for line in [
            r#"aspen_http_requests_total{method="GET",route="/api/kv/{key}",status="200"} 3"#,
            r#"aspen_http_requests_total{method="PUT",route="/api/kv/{key}",status="507"} 1"#,
            r#"aspen_http_requests_total{method="other",route="/api/kv/{key}",status="405"} 1"#,
            r#"aspen_http_request_duration_seconds_bucket{le="0.00025",method="GET",route="/api/kv/{key}"} 0"#,
            r#"aspen_http_request_duration_seconds_bucket{le="0.0005",method="GET",route="/api/kv/{key}"} 3"#,
            r#"aspen_http_request_duration_seconds_count{method="GET",route="/api/kv/{key}"} 3"#,
            "# UNIT aspen_write_duration_seconds seconds",
            "aspen_write_duration_seconds_count 1",
            "aspen_http_requests_in_flight 1",
            r#"aspen_build_info{version="1.2.3"} 1"#,
            "process_start_time_seconds 1700000000.5",
            r#"aspen_node_phase{phase="starting"} 1"#,
            r#"aspen_node_phase{phase="serving"} 0"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn positions_and_sizes_are_reported_and_unknown_values_are_left_out() {
        let metrics = RequestMetrics::new("1", 0.0);
        let text = metrics
            .text(&AppState::default(), Some(&status()), None)
            .unwrap();
        for line in [
            "aspen_raft_term 5",
            "aspen_raft_is_leader 1",
            "aspen_raft_committed_index 1235",
            "aspen_raft_applied_index 1234",
            r#"aspen_raft_member_lag_entries{member="2"} 3"#,
            r#"aspen_raft_member_reachable{member="2"} 0"#,
            r#"aspen_raft_member_last_heard_seconds{member="2"} 11.0"#,
            "aspen_storage_wal_bytes 8192",
            "aspen_log_bytes 65536",
            "aspen_disk_full 0",
            "aspen_disk_stalled 0",
            "aspen_members_differ 0",
            r#"aspen_storage_info{backend="sqlite"} 1"#,
            r#"aspen_node_info{node_id="1",cluster_id="c"} 1"#,
            r#"aspen_raft_role{role="leader"} 1"#,
            r#"aspen_raft_role{role="follower"} 0"#,
            r#"aspen_raft_members{kind="voter"} 1"#,
            r#"aspen_raft_members{kind="learner"} 1"#,
            "aspen_raft_quorum_age_seconds 0.007",
            "aspen_disk_free_bytes 1000",
            "aspen_disk_reserved_bytes 50",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("aspen_raft_purged_index"), "{text}");
        assert!(!text.contains("aspen_keys"), "{text}");
        assert!(!text.contains(r#"lag_entries{member="1""#), "{text}");
    }

    #[test]
    fn a_migration_is_reported_while_it_lasts() {
        let app = AppState::default();
        app.set(NodePhase::Migrating(crate::http::Progress {
            phase: "copy",
            percent: 37,
            done: 600,
            total: 1234,
            ..Default::default()
        }));
        let text = app.metrics().text(&app, None, None).unwrap();
        for line in [
            r#"aspen_node_phase{phase="migrating"} 1"#,
            r#"aspen_migration_step{step="copy"} 1"#,
            "aspen_migration_progress_ratio 0.37",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        app.set(NodePhase::Starting);
        let text = app.metrics().text(&app, None, None).unwrap();
        assert!(!text.contains("aspen_migration_"), "{text}");
    }

    #[test]
    fn every_series_has_its_help_and_its_type_once() {
        let text = RequestMetrics::new("1", 0.0)
            .text(&AppState::default(), Some(&status()), None)
            .unwrap();
        let lines = || text.lines().filter(|line| !line.starts_with('#'));
        assert!(lines().count() > 15, "{text}");
        for kind in ["# HELP ", "# TYPE "] {
            let names = text.lines().filter_map(|line| line.strip_prefix(kind));
            let mut names: Vec<_> = names.map(|rest| rest.split(' ').next()).collect();
            let all = names.len();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), all);
            for line in lines() {
                let described = names.iter().flatten().any(|name| line.starts_with(name));
                assert!(described, "{line}");
            }
        }
    }
}
