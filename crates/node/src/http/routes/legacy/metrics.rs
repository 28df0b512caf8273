//! The gauges that legacy dashboards and scripts read. Scripts match the lines as text, so
//! `node_id` is the first label, and ids and indexes have no decimal point.

use std::fmt::{self, Display, Write as _};
use std::time::Duration;

use super::raft_state::state_name;
use crate::raft::{Member, RaftStatus};

/// Appends the gauges to `text`, in the OpenMetrics format. Unknown values are left out.
pub(crate) fn encode(text: &mut String, status: &RaftStatus) -> fmt::Result {
    let node_id = status.node_id;
    let mut gauges = LegacyGauges { text, node_id };
    let applied = status.last_applied.map(|id| id.index);
    let last = status.last_log_index;
    let lag = last.map(|last| last.saturating_sub(applied.unwrap_or_default()));
    for (name, value) in [
        ("aspen_current_leader", status.leader),
        ("aspen_current_term", Some(status.term)),
        ("aspen_last_log_index", last),
        ("aspen_last_applied_index", applied),
        ("aspen_snapshot_index", status.snapshot),
        ("aspen_apply_lag", lag),
        ("sqlite_wal_size_bytes", status.sizes.wal),
    ] {
        gauges.add(name, value.map(|value| ("", value)))?;
    }
    let state = format!(",state=\"{}\"", state_name(status.role));
    gauges.add("aspen_state", [(state, 1)])?;

    let seconds = |milliseconds| Duration::from_millis(milliseconds).as_secs_f64();
    let quorum_age = status.quorum_age_ms.map(|age| ("", seconds(age)));
    gauges.add("aspen_quorum_acked_seconds", quorum_age)?;
    let members = || status.members.iter();
    let label = |member: &Member| format!(",follower_id=\"{}\"", member.id);
    let lags = members().filter_map(|it| Some((label(it), it.lag?)));
    gauges.add("aspen_replication_lag", lags)?;
    let silences = members().filter_map(|it| Some((label(it), seconds(it.last_heard_ms?))));
    gauges.add("aspen_heartbeat_seconds", silences)
}

struct LegacyGauges<'a> {
    text: &'a mut String,
    node_id: u64,
}

impl LegacyGauges<'_> {
    /// Each sample has the labels that follow `node_id`, and a value.
    fn add(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> fmt::Result {
        let Self { text, node_id } = self;
        for (number, (labels, value)) in samples.into_iter().enumerate() {
            if number == 0 {
                writeln!(
                    text,
                    "# HELP {name} Deprecated: see docs/reference/metrics.md."
                )?;
                writeln!(text, "# TYPE {name} gauge")?;
            }
            writeln!(text, "{name}{{node_id=\"{node_id}\"{labels}}} {value}")?;
        }
        Ok(())
    }
}
