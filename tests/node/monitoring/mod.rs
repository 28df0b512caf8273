//! What a node tells its operator: the log, the metrics and the status page.

mod alerts;
mod legacy_metrics;
mod log_events;
mod lost_lines;
pub(crate) mod metrics;
mod status_page;
mod status_page_cluster;
mod stuck_logs;
