//! The values that take effect, with the origin of each.

use figment::value::{Dict, Value};
use figment::{Figment, Provider};

use super::sources::fragments::{ConfigSource, Fragment, Origin, is_member};

/// figment's own lookups and merges copy all values each time, which takes seconds with thousands of
/// clients. So the values are merged in halves, and copied once for all lookups.
#[derive(Clone, Debug)]
pub(crate) struct Merged {
    figment: Figment,
    values: Value,
}

impl Merged {
    /// Merges the defaults and `given`. A later fragment in `given` overrides an earlier one. If
    /// `replaces_members` is true, the environment sets the whole table of members, and the members in
    /// the file are left out.
    pub(super) fn of(given: &[Fragment], replaces_members: bool) -> Self {
        let is_replaced = |fragment: &Fragment| {
            let in_file = matches!(fragment.origin, Origin::File { .. });
            replaces_members && in_file && is_member(&fragment.path)
        };
        let defaults = ConfigSource::defaults().fragments;
        let all = defaults.iter().chain(given).filter(|f| !is_replaced(f));
        Self::new(merge(&Vec::from_iter(all)))
    }

    fn new(figment: Figment) -> Self {
        let values = figment
            .find_value("")
            .unwrap_or_else(|_| Dict::new().into());
        Self { figment, values }
    }

    /// Adds values that override the present ones.
    pub(super) fn with(self, values: impl Provider) -> Self {
        Self::new(self.figment.merge(values))
    }

    /// Adds values that the present ones override.
    pub(super) fn with_fallback(self, values: impl Provider) -> Self {
        Self::new(self.figment.join(values))
    }

    pub(super) fn figment(&self) -> &Figment {
        &self.figment
    }

    pub(super) fn value(&self, path: &str) -> Option<&Value> {
        self.values.find_ref(path)
    }

    /// Where the value at `path` comes from.
    pub(super) fn origin(&self, path: &str) -> String {
        let metadata = self
            .value(path)
            .and_then(|it| self.figment.get_metadata(it.tag()));
        metadata.map_or_else(|| Origin::Default.to_string(), |it| it.name.to_string())
    }
}

fn merge(fragments: &[&Fragment]) -> Figment {
    match fragments {
        [] => Figment::new(),
        [only] => Figment::from(*only),
        _ => {
            let (earlier, later) = fragments.split_at(fragments.len() / 2);
            merge(earlier).merge(merge(later))
        }
    }
}
