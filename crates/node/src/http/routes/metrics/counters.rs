//! The process-wide counters and durations (`telemetry::counters`).

use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use crate::http::access::refusals;
use crate::http::messages::error::Code;
use crate::http::request_metrics::histogram::HistogramMetric;
use aspen_base::telemetry::counters::{self, Count, DurationHistogram};

pub(super) fn registry() -> Registry {
    let mut registry = Registry::default();
    let aspen = registry.sub_registry_with_prefix("aspen");
    http(aspen.sub_registry_with_prefix("http"));
    certificates(aspen);
    let durations: [(&str, &str, &'static DurationHistogram); 8] = [
        (
            "log_write_duration",
            "Time that writing to the Raft log or its write-ahead log took",
            &counters::LOG_WRITES,
        ),
        (
            "log_sync_duration",
            "Time that syncing the Raft log to the disk took",
            &counters::LOG_SYNCS,
        ),
        (
            "storage_checkpoint_duration",
            "Time that it took to empty SQLite's write-ahead log",
            &counters::CHECKPOINTS,
        ),
        (
            "raft_snapshot_duration",
            "Time that it took to make the applied entries durable, so that the Raft log may be \
             shortened",
            &counters::SNAPSHOTS_MADE,
        ),
        (
            "raft_snapshot_send_duration",
            "Time until another node had received and installed a snapshot",
            &counters::SNAPSHOTS_SENT,
        ),
        (
            "raft_snapshot_install_duration",
            "Time that this node took to install a snapshot from the leader",
            &counters::SNAPSHOTS_INSTALLED,
        ),
        (
            "comparison_duration",
            "Time that reading all data took, to compare it with other members",
            &counters::COMPARISONS,
        ),
        (
            "backup_duration",
            "Time until a client had received a complete backup",
            &counters::BACKUPS,
        ),
    ];
    for (name, help, histogram) in durations {
        aspen.register_with_unit(name, help, Unit::Seconds, HistogramMetric(histogram));
    }
    let counters: [(&str, &str, &Count); 3] = [
        (
            "logging_lost_lines",
            "Log lines that an output did not accept",
            &counters::LOG_LINES_LOST,
        ),
        (
            "backup_failures",
            "Backups that failed, were not downloaded completely, or whose hook failed",
            &counters::BACKUPS_FAILED,
        ),
        (
            "raft_leader_changes",
            "How often this node learnt of a new leader, or of a new term of the same leader",
            &counters::LEADER_CHANGES,
        ),
    ];
    for (name, help, counter) in counters {
        aspen.register(name, help, ConstCounter::new(counter.get()));
    }
    let last = counters::LAST_BACKUP.get();
    if last > 0 {
        let help = "When a backup was last verified and kept, in seconds since 1970";
        let last = ConstGauge::new(last);
        aspen.register_with_unit("last_backup_timestamp", help, Unit::Seconds, last);
    }
    registry
}

/// Metrics of the API's server, apart from its routes.
fn http(http: &mut Registry) {
    let open = ConstGauge::new(counters::CONNECTIONS.get());
    http.register("connections", "Connections that are open", open);
    let limit = ConstGauge::new(counters::CONNECTION_LIMIT.get());
    let help = "Maximum number of connections; 0 before the first connection";
    http.register("connections_limit", help, limit);
    let failed = ConstCounter::new(counters::HANDSHAKES_FAILED.get());
    let help = "TLS handshakes with clients that failed";
    http.register("tls_handshake_failures", help, failed);
    // Several error codes may have the same name and status. Their counts are then added.
    let errors = Family::<[(&str, String); 2], Counter>::default();
    for code in Code::ALL {
        let status = code.status().as_u16().to_string();
        let labels = [("code", code.name().to_owned()), ("status", status)];
        errors.get_or_create_owned(&labels).inc_by(code.total());
    }
    let help = "Error responses, including those to requests that reach no route";
    http.register("errors", help, errors);
    let denied = Family::<[(&str, String); 1], Counter>::default();
    for (client, count) in refusals::counts() {
        denied
            .get_or_create_owned(&[("client", client)])
            .inc_by(count);
    }
    http.register(
        "denied",
        "Requests that lacked a permission; (unknown) is a missing or wrong token",
        denied,
    );
}

/// When certificates expire.
fn certificates(aspen: &mut Registry) {
    let expiries = Family::<[(&str, &str); 1], Gauge>::default();
    for (listener, expiry) in [
        ("http", &counters::CERTIFICATE_EXPIRY),
        ("peer", &counters::PEER_CERTIFICATE_EXPIRY),
    ] {
        if expiry.get() > 0 {
            let expiry = i64::try_from(expiry.get()).unwrap_or(i64::MAX);
            expiries
                .get_or_create_owned(&[("listener", listener)])
                .set(expiry);
        }
    }
    let help = "When the certificate of a listener expires, in seconds since 1970";
    let name = "tls_certificate_expiry_timestamp";
    aspen.register_with_unit(name, help, Unit::Seconds, expiries);
}
