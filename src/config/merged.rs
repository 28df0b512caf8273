//! The values that take effect, with the origin of each.

use figment::value::{Dict, Value};
use figment::{Figment, Provider};

use super::sources::fragments::{Fragment, Origin};

/// figment's own lookups and merges copy all values each time, which takes seconds with thousands of
/// clients. So the values are merged in halves, and copied once for all lookups.
#[derive(Clone, Debug)]
pub(crate) struct Merged {
    figment: Figment,
    values: Value,
}

impl Merged {
    /// A later fragment overrides an earlier one.
    pub(crate) fn of(fragments: &[&Fragment]) -> Self {
        Self::new(merge(fragments))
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
