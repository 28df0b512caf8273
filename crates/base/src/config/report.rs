//! The text of `aspen-node --check-config`.

use std::fmt::Write as _;

use figment::value::Value;

use super::keys::keys_and_defaults::{ANY_ID, KEYS, Key, SettingKind};
use super::sources::fragments::effective;
use super::{LoadedConfig, clients};

/// The placeholder for a secret value.
const HIDDEN: &str = "\"(hidden)\"";

/// A longer key or value does not widen its column. The formatter panics on a width beyond 65,535.
const MAX_COLUMN_WIDTH: usize = 80;

/// A value as TOML writes it, or [`HIDDEN`] if the key is secret.
pub(super) fn shown(key: &Key, value: &Value) -> String {
    if key.secret {
        return HIDDEN.into();
    }
    if let Some(text) = value.as_str() {
        return toml_edit::Value::from(text).to_string();
    }
    if let Some(items) = value.as_array() {
        return toml_edit::Array::from_iter(items.iter().filter_map(Value::as_str)).to_string();
    }
    match (value.to_bool(), value.to_u128()) {
        (Some(value), _) => value.to_string(),
        (_, Some(number)) => number.to_string(),
        _ => String::new(),
    }
}

impl LoadedConfig {
    /// Lists every effective value and its origin, in aligned columns. The text is TOML: saved to a
    /// file, it gives this configuration, except that each secret is replaced by a placeholder.
    #[must_use]
    pub fn report(&self) -> String {
        let rows = self.rows();
        let width = |column: fn(&(String, String, String)) -> &String| {
            rows.iter()
                .map(|row| column(row).chars().count())
                .filter(|width| *width <= MAX_COLUMN_WIDTH)
                .max()
                .unwrap_or_default()
        };
        let (key_width, value_width) = (width(|row| &row.0), width(|row| &row.1));

        let mut text = match self.file.as_ref().or(self.service_config.as_ref()) {
            Some(file) => format!("# The configuration is valid. File: {}\n", file.display()),
            None => "# The configuration is valid. No file was read.\n".into(),
        };
        for (key, value, origin) in &rows {
            // Writing to a String does not fail.
            let _ = writeln!(text, "{key:key_width$} = {value:value_width$} # {origin}");
        }
        for (key, meaning) in self.unset_keys() {
            let _ = writeln!(text, "# {key} is not set: {meaning}");
        }
        for contradiction in self.contradictions() {
            let _ = writeln!(text, "# Note: {contradiction}");
        }
        for (_, warning) in self.warnings() {
            let _ = writeln!(text, "# Warning: {warning}");
        }
        if let Some(notice) = self.legacy.notice() {
            let _ = writeln!(text, "# Note: {notice}");
        }
        for name in &self.foreign_variables {
            let _ = writeln!(
                text,
                "# Note: {name} is ignored: Kubernetes or Docker sets it for a network service"
            );
        }
        text
    }

    /// Key, value and origin of everything that is set.
    fn rows(&self) -> Vec<(String, String, String)> {
        let mut rows = Vec::new();
        let mut push = |key, path: String| {
            // A table gets no row of its own; the keys inside it do.
            let value = self.merged.value(&path);
            if let Some(value) = value.filter(|value| value.as_dict().is_none()) {
                let origin = self.origin(&path);
                rows.push((path, shown(key, value), origin));
            }
        };
        for key in KEYS.iter().filter(|key| !key.path.contains(ANY_ID)) {
            push(key, key.path.into());
            if matches!(key.kind, SettingKind::Members) {
                for id in self.settings.cluster.initial_members.keys() {
                    for key in KEYS.iter().filter(|key| key.path.contains(ANY_ID)) {
                        push(key, key.path.replace(ANY_ID, &id.to_string()));
                    }
                }
            }
        }
        for fragment in effective(&self.given).filter(|it| it.key.path == clients::TABLE) {
            push(fragment.key, fragment.path.clone());
        }
        rows
    }

    /// The keys that have no value, each with its description.
    fn unset_keys(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let is_unset = |key: &&Key| {
            let settable = !matches!(key.kind, SettingKind::Record) && !key.path.contains(ANY_ID);
            settable && self.merged.value(key.path).is_none()
        };
        KEYS.iter().filter(is_unset).map(|key| (key.path, key.doc))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn a_secret_value_is_never_shown() {
        let mut key = KEYS[0].clone();
        assert_eq!(shown(&key, &Value::from("token")), "\"token\"");
        key.secret = true;
        assert_eq!(shown(&key, &Value::from("token")), "\"(hidden)\"");
    }
}
