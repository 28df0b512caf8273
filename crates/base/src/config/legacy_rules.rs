//! Settings that the legacy release combined by other rules than today's.

use std::path::{Path, absolute};

use super::cross_key_checks::HEARTBEATS_PER_ELECTION_TIMEOUT;
use super::keys::legacy_keys;
use super::report::shown;
use super::sources::fragments::{self, ConfigSource, Fragment};
use super::{ConfigProblem, Origin};
use crate::fs::durable;

const HEARTBEAT: &str = "raft.heartbeat_ms";

/// Refuses to override the id or the data directory of a legacy file by a setting that the
/// legacy release ranked below it: the node would come up as another one, or without its data.
pub(super) fn disagreements(given: &[Fragment]) -> Vec<ConfigProblem> {
    let winners = fragments::effective(given)
        .filter(|it| ["node.id", "node.data_dir"].contains(&it.key.path))
        .filter(|it| match &it.origin {
            Origin::Environment(name) => legacy_keys::of_variable(name).is_some(),
            origin => matches!(origin, Origin::File { .. }),
        });
    let problems = winners.filter_map(|winner| {
        let mut flat = given.iter().filter(|it| it.is_legacy);
        let flat = flat.find(|it| it.path == winner.path && !agree(it, winner))?;
        Some(ConfigProblem {
            place: winner.origin.to_string(),
            key: Some(winner.path.clone()),
            message: format!(
                "found {}, but {} says {}, which is what the legacy release used; expected \
                     the same value, so remove or correct one of the two",
                shown(winner.key, &winner.value),
                flat.origin,
                shown(flat.key, &flat.value),
            ),
        })
    });
    problems.collect()
}

/// Lowers a heartbeat interval that legacy settings make too long for the election timeout, as
/// even the legacy defaults do. An interval that is set under today's name stays. Returns the
/// new interval in milliseconds.
pub(super) fn fit_heartbeat(given: &mut Vec<Fragment>) -> Option<u64> {
    let defaults = ConfigSource::defaults().fragments;
    let effective = |path: &str| {
        let found = defaults.iter().chain(&*given).rfind(|it| it.path == path)?;
        Some((found.clone(), found.value.deserialize::<u64>().ok()?))
    };
    let (heartbeat, interval) = effective(HEARTBEAT)?;
    let (election, timeout) = effective("raft.election_timeout_ms")?;
    let longest = (timeout - 1) / u64::from(HEARTBEATS_PER_ELECTION_TIMEOUT);
    let is_default = heartbeat.origin == Origin::Default;
    let is_legacy = heartbeat.is_legacy || is_default && election.is_legacy;
    if interval <= longest || !is_legacy {
        return None;
    }
    // A source that agrees with the old value must not seem to contradict the new one.
    given.retain(|it| it.path != HEARTBEAT || it.value != heartbeat.value);
    let value = longest.into();
    given.push(Fragment { value, ..heartbeat });
    Some(longest)
}

/// The legacy release had neither TLS nor tokens. This ends the refusal of an open HTTP port
/// with what accepts such a port, for a node that has a legacy file or none.
pub(super) fn consent_to_open_port(
    file: Option<&Path>,
    is_legacy_file: bool,
    given: &[Fragment],
) -> String {
    let is_in_http_table = |it: &Fragment| {
        let is_in_file = matches!(it.origin, Origin::File { .. });
        is_in_file && it.path.starts_with("http.") && !it.is_legacy
    };
    match file.map(Path::display) {
        None => ", with this variable:\n    ASPEN_HTTP__INSECURE=true".into(),
        Some(_) if !is_legacy_file => String::new(),
        Some(file) if given.iter().any(is_in_http_table) => {
            format!(", with this line under [http] in {file}:\n    insecure = true")
        }
        Some(file) => {
            format!(", with these lines at the end of {file}:\n    [http]\n    insecure = true")
        }
    }
}

/// Whether two ids are equal, or two paths name one directory.
fn agree(a: &Fragment, b: &Fragment) -> bool {
    match (a.value.as_str(), b.value.as_str()) {
        (Some(a), Some(b)) => {
            matches!((absolute(a), absolute(b)), (Ok(a), Ok(b)) if a == b)
                || durable::is_same_dir(a.as_ref(), b.as_ref())
        }
        _ => a.value == b.value,
    }
}
