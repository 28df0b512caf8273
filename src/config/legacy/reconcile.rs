//! Settings that the legacy release combined by other rules than today's.

use std::path::{Path, absolute};

use super::LegacySettings;
use crate::config::cross_key_checks::HEARTBEATS_PER_ELECTION_TIMEOUT;
use crate::config::keys::legacy_keys;
use crate::config::report::shown;
use crate::config::sources::fragments::{self, ConfigSource, Fragment};
use crate::config::{ConfigProblem, Origin};
use crate::fs::durable;

const HEARTBEAT: &str = "raft.heartbeat_ms";

impl LegacySettings {
    /// Whether the fragment was translated from a legacy name.
    fn gave(&self, fragment: &Fragment) -> bool {
        self.given.iter().any(|(_, at)| *at == fragment.origin)
    }

    /// Refuses to override the id or the data directory of a legacy file by a setting that the
    /// legacy release ranked below it: the node would come up as another one, or without its data.
    pub(crate) fn disagreements(&self, given: &[Fragment]) -> Vec<ConfigProblem> {
        let winners = fragments::effective(given)
            .filter(|it| ["node.id", "node.data_dir"].contains(&it.key.path))
            .filter(|it| match &it.origin {
                Origin::Environment(name) => legacy_keys::of_variable(name).is_some(),
                origin => matches!(origin, Origin::File { .. }),
            });
        let problems = winners.filter_map(|winner| {
            let mut flat = given.iter().filter(|it| self.gave(it));
            let flat = flat.find(|it| it.path == winner.path && !agree(it, winner))?;
            Some(ConfigProblem {
                place: winner.origin.to_string(),
                key: Some(winner.path.clone()),
                message: format!(
                    "found {}, but {} says {}, which is what the legacy release used; expected \
                     the same value, so remove or correct this setting",
                    shown(winner.key, &winner.value),
                    flat.origin,
                    shown(flat.key, &flat.value),
                ),
            })
        });
        problems.collect()
    }

    /// Lowers a heartbeat interval that legacy settings make too long for the election timeout, as
    /// even the legacy defaults do. An interval that is set under today's name stays.
    pub(crate) fn fit_heartbeat(&mut self, given: &mut Vec<Fragment>) {
        let defaults = ConfigSource::defaults().fragments;
        let effective = |path: &str| {
            let found = defaults.iter().chain(&*given).rfind(|it| it.path == path)?;
            Some((found.clone(), found.value.deserialize::<u64>().ok()?))
        };
        let (Some((heartbeat, interval)), Some((election, timeout))) =
            (effective(HEARTBEAT), effective("raft.election_timeout_ms"))
        else {
            return;
        };
        let longest = (timeout - 1) / u64::from(HEARTBEATS_PER_ELECTION_TIMEOUT);
        let is_default = heartbeat.origin == Origin::Default;
        if interval > longest && self.gave(if is_default { &election } else { &heartbeat }) {
            // A source that agrees with the old value must not seem to contradict the new one.
            given.retain(|it| it.path != HEARTBEAT || it.value != heartbeat.value);
            let value = longest.into();
            given.push(Fragment { value, ..heartbeat });
            self.lowered_heartbeat = Some(longest);
        }
    }

    /// The legacy release had neither TLS nor tokens. This ends the refusal of an open HTTP port
    /// with what accepts such a port, for a node that has a legacy file or none.
    pub(crate) fn consent_to_open_port(&self, file: Option<&Path>, given: &[Fragment]) -> String {
        let is_in_http_table = |it: &Fragment| {
            let is_in_file = matches!(it.origin, Origin::File { .. });
            is_in_file && it.path.starts_with("http.") && !self.gave(it)
        };
        match file.map(Path::display) {
            None => ", with this variable:\n    ASPEN_HTTP__INSECURE=true".into(),
            Some(_) if !self.has_file => String::new(),
            Some(file) if given.iter().any(is_in_http_table) => {
                format!(", with this line under [http] in {file}:\n    insecure = true")
            }
            Some(file) => {
                format!(", with these lines at the end of {file}:\n    [http]\n    insecure = true")
            }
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
