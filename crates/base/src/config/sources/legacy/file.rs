//! The keys of a legacy file, and the hints for those that are misspelt or misplaced.

use toml_edit::{Item, Table};

use crate::config::Origin;
use crate::config::keys::key_names;
use crate::config::keys::legacy_keys::{self, LEGACY_KEYS, Mapping};
use crate::config::keys::protection_names::is_protective_key;
use crate::config::keys::value_types::{Raw, closest, split_leaf};
use crate::config::sources::fragments::{ConfigSource, toml_path};
use crate::input::words;

/// The key that the legacy release required at the top of its file.
const MARK: &str = "node_id";

/// Whether the file with this root table is a legacy file.
pub(crate) fn is_legacy(root: &Table) -> bool {
    root.iter().any(|(name, _)| words::name(name) == MARK)
}

impl ConfigSource {
    /// Adds or refuses an item of the file that is none of today's keys. Returns whether it is a
    /// table whose items the caller has to visit.
    pub(crate) fn add_unknown(
        &mut self,
        path: &[&str],
        item: &Item,
        raw: Option<Raw<'_>>,
        origin: Origin,
    ) -> bool {
        let key = legacy_keys::at(path);
        let message = match (key, raw) {
            _ if !self.legacy.has_file => hint_without_mark(path),
            _ if is_table(path) && item.is_table_like() => {
                let ignored = key.map(|key| (key, key.path.to_owned()));
                self.legacy.ignored.extend(ignored);
                return true;
            }
            _ if is_table(path) => "found a value, expected a table".into(),
            (Some(key), Some(raw)) => {
                self.add_legacy(key, raw, origin);
                return false;
            }
            (Some(_), None) => "found a table, expected a value".into(),
            (None, _) if has_protective_key(item) && !is_protective_key(&toml_path(path)) => {
                return true;
            }
            (None, _) => match misplaced(path) {
                Some(message) => message,
                None if is_protective_key(&toml_path(path)) => misplaced_protection(path),
                None if path.get(..1).is_some_and(is_ignored_table) => return false,
                None => misspelt(path),
            },
        };
        self.refuse(&origin, Some(toml_path(path)), message);
        false
    }
}

/// Whether `item` is a table with such a key, at any depth.
fn has_protective_key(item: &Item) -> bool {
    let mut items = item.as_table_like().into_iter().flat_map(|it| it.iter());
    items.any(|(name, item)| is_protective_key(name) || has_protective_key(item))
}

/// A line that is appended to a file lands in its last table.
fn misplaced_protection(path: &[&str]) -> String {
    match path {
        [table, name, ..] if is_table(&[table]) && closest(name, names_in(&[table])).is_none() => {
            format!(
                "unknown key in [{table}], where it protects nothing; expected tokens and TLS in a table \
             [http] of their own"
            )
        }
        _ => misspelt(path),
    }
}

fn is_ignored_table(path: &[&str]) -> bool {
    legacy_keys::at(path).is_some_and(|key| key.mapping == Mapping::IgnoreTable)
}

fn is_table(path: &[&str]) -> bool {
    is_ignored_table(path) || !path.is_empty() && names_in(path).next().is_some()
}

/// The names of the legacy keys and tables in the table at `path`.
fn names_in(path: &[&str]) -> impl Iterator<Item = &'static str> {
    LEGACY_KEYS.iter().filter_map(move |key| {
        let mut own = key.path.split('.');
        let is_inside = path.iter().all(|name| own.next() == Some(name));
        own.next().filter(|_| is_inside)
    })
}

/// The message for an unknown key in a file that is not a legacy file.
fn hint_without_mark(path: &[&str]) -> String {
    let key = legacy_keys::at(path);
    match (key.map(|key| key.mapping), path) {
        (Some(Mapping::Take(meant)), _) => format!("unknown key, did you mean {meant}?"),
        _ if key.is_some() || is_table(path) => {
            format!("found a legacy setting, expected it only in a file with {MARK} at the top")
        }
        (_, [name]) if closest(name, ["node", MARK].into_iter()) == Some(MARK) => {
            format!("unknown key, did you mean {MARK}?")
        }
        _ => key_names::unknown_key_message(path),
    }
}

/// The message for a known name in the wrong table, such as a line that was appended to the file.
fn misplaced(path: &[&str]) -> Option<String> {
    let name = *path.last()?;
    let key = LEGACY_KEYS.iter().find(|it| split_leaf(it.path).1 == name);
    let table = match key.map(|key| (key.mapping, split_leaf(key.path).0)) {
        // Moving such a key to the top would lead the node away from its data.
        Some((Mapping::File(_) | Mapping::Take("node.data_dir"), _)) => {
            let message = "found a path in a table, where it never counted: the legacy release \
                           did not read it there; expected no such line, so remove it";
            return Some(message.into());
        }
        Some((_, table)) => table,
        None => key_names::lookup(&[name]).map(|_| "")?,
    };
    Some(match table {
        "" => "unknown key in this table, expected it above the first table of the file".into(),
        _ => format!("unknown key here, expected it in [{table}]"),
    })
}

fn misspelt(path: &[&str]) -> String {
    let (name, table) = path.split_last().unwrap_or((&"", &[]));
    match closest(name, names_in(table)) {
        Some(meant) => format!("unknown key, did you mean {meant}?"),
        None => key_names::unknown_key_message_with(path, names_in(table)),
    }
}
