//! Finds the key that a name in the file or in the environment stands for.

use super::keys_and_defaults::{ANY_ID, ENV_JOINER, ENV_PREFIX, FILE_SUFFIX, KEYS, Key};
use super::legacy_keys::{LEGACY_KEYS, LegacyKey};
use super::value_types::{SettingKind, closest};
use crate::input::invisible::Invisible;
use crate::input::words;

/// The result of looking up a path.
pub(crate) enum KeyLookup {
    /// A key with a value.
    Key(&'static Key),
    /// The path of a file that holds the value of this secret key.
    FileOf(&'static Key),
    /// A table that contains keys or further tables.
    Section,
}

impl KeyLookup {
    /// Describes the valid content, in words that follow "expected".
    pub(crate) fn expected(&self) -> String {
        match self {
            Self::Key(key) => key.kind.expected(),
            Self::FileOf(_) => SettingKind::Path.expected(),
            Self::Section => "a table".into(),
        }
    }
}

/// Finds the key or section at `path`.
pub(crate) fn lookup(path: &[&str]) -> Option<KeyLookup> {
    if let Some(key) = KEYS.iter().find(|key| key.segments_after(path) == Some(0)) {
        return Some(KeyLookup::Key(key));
    }
    let joined = path.join(".");
    let secret = joined.strip_suffix(FILE_SUFFIX).filter(|_| path.len() > 1);
    if let Some(key) = KEYS
        .iter()
        .find(|key| key.secret && Some(key.path) == secret)
    {
        return Some(KeyLookup::FileOf(key));
    }
    let section = KEYS.iter().any(|key| key.segments_after(path).is_some());
    section.then_some(KeyLookup::Section)
}

/// The message for an unknown path. It suggests the most similar known name, or else lists the
/// known names in the same table.
pub(crate) fn unknown_key_message(path: &[&str]) -> String {
    unknown_key_message_with(path, std::iter::empty())
}

/// The same for a table that may also hold `more_names`.
pub(crate) fn unknown_key_message_with(
    path: &[&str],
    more_names: impl Iterator<Item = &'static str>,
) -> String {
    let sections = KEYS.iter().flat_map(|key| {
        let dots = key.path.match_indices('.');
        dots.map(|(at, _)| &key.path[..at])
    });
    let names = KEYS.iter().map(|key| key.path).chain(sections);
    let names = names.chain([crate::config::clients::TABLE]);
    let joined = path.join(".");
    if let Some(meant) = closest(&joined, names) {
        // The path of a file must not become the secret.
        let is_secret = KEYS.iter().any(|key| key.secret && key.path == meant);
        if is_secret && (joined.contains("file") || joined.contains("path")) {
            return format!("unknown key, did you mean {meant}{FILE_SUFFIX}?");
        }
        return format!("unknown key, did you mean {meant}?");
    }
    let parent = path.get(..path.len().saturating_sub(1)).unwrap_or_default();
    let mut known: Vec<&str> = Vec::new();
    let inside = KEYS.iter().filter(|it| it.segments_after(parent) > Some(0));
    let names = inside.filter_map(|key| key.path.split('.').nth(parent.len()));
    for name in more_names.chain(names) {
        if !known.contains(&name) {
            known.push(name);
        }
    }
    format!("unknown key, expected one of {}", known.join(", "))
}

/// The path segments of the key that an environment variable sets. Letter case does not count, nor
/// whether `_` or `__` joins the segments. `None` if the name is not that of a key that can be set.
pub(crate) fn env_path(name: &str) -> Option<Vec<String>> {
    let single = |name: &str| words::name(name).replace(ENV_JOINER, "_");
    let name = single(name);
    let rest = name.strip_prefix(&single(ENV_PREFIX));
    // The only segment that is not known in advance is a member's id.
    let is_id = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
    let id = name.split('_').find(is_id).unwrap_or_default();
    let settable = KEYS.iter();
    let mut settable = settable.filter(|key| !matches!(key.kind, SettingKind::Record));
    let path = settable.find_map(|key| {
        let path = key.path.replace(ANY_ID, id);
        let file = key.secret.then(|| format!("{path}{FILE_SUFFIX}"));
        let is_short = key.short.is_some_and(|short| single(short) == name);
        let mut paths = [path].into_iter().chain(file);
        paths.find(|path| is_short || rest == Some(&path.replace('.', "_")))
    })?;
    Some(path.split('.').map(str::to_owned).collect())
}

/// Names that other programs use, each with Aspen's name for that setting.
const NAMES_IN_OTHER_PROGRAMS: [(&str, &str); 3] = [
    ("LOG_LEVEL", "LOG__FILTER"),
    ("LISTEN", "HTTP__LISTEN"),
    ("PORT", "HTTP__LISTEN"),
];

/// The message for an unknown environment variable.
pub(crate) fn unknown_env_message(name: &str) -> String {
    if let Some(invisible) = Invisible::find(name) {
        return format!("unknown name, which {invisible}; remove that");
    }
    let settable = || {
        KEYS.iter()
            .filter(|key| !matches!(key.kind, SettingKind::Record))
    };
    let short = settable().filter_map(|key| key.short.map(str::to_owned));
    let names = settable().map(Key::env_name).chain(short);
    let files = settable().filter(|key| key.secret);
    let files = files.map(|key| key.env_name() + &FILE_SUFFIX.to_ascii_uppercase());
    // Compare without the prefix: all names share it, so it says nothing about similarity.
    let names: Vec<_> = names
        .chain(files)
        .chain(["ASPEN_CONFIG".into()])
        .filter_map(|name| name.strip_prefix(ENV_PREFIX).map(str::to_owned))
        .collect();
    let word = name.to_ascii_uppercase();
    let word = word.replace("_PATH", "_FILE");
    let word = word.trim_prefix(ENV_PREFIX);
    let usual = NAMES_IN_OTHER_PROGRAMS
        .iter()
        .find(|(usual, _)| *usual == word);
    // The operator may have omitted the table's name.
    let with_table_name = || {
        names
            .iter()
            .find(|name| name.ends_with(&format!("{ENV_JOINER}{word}")))
    };
    let meant = usual
        .map(|(_, meant)| *meant)
        .or_else(|| with_table_name().map(String::as_str));
    let legacy = Vec::from_iter(LEGACY_KEYS.iter().filter_map(LegacyKey::variable));
    let legacy = legacy.iter().filter_map(|it| it.strip_prefix(ENV_PREFIX));
    let meant = meant
        .or_else(|| closest(word, names.iter().map(String::as_str)))
        .or_else(|| closest(name.to_ascii_uppercase().strip_prefix(ENV_PREFIX)?, legacy));
    match meant {
        Some(meant) => format!("unknown name, did you mean {ENV_PREFIX}{meant}?"),
        None => format!(
            "unknown name, expected {ENV_PREFIX} and a key's path joined by {ENV_JOINER}, \
             such as ASPEN_CLUSTER__SQLITE__POOL_SIZE"
        ),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::super::value_types::Raw;
    use super::*;

    #[test]
    fn every_default_is_a_value_of_its_own_kind() {
        for key in KEYS {
            if let Some(default) = key.default {
                assert!(
                    key.kind.read(Raw::Text(default), key.unit()).is_ok(),
                    "{}",
                    key.path
                );
            }
        }
    }

    #[test]
    fn every_name_in_the_environment_leads_back_to_its_key() {
        for key in KEYS
            .iter()
            .filter(|key| !matches!(key.kind, SettingKind::Record))
        {
            for name in key
                .short
                .into_iter()
                .map(str::to_owned)
                .chain([key.env_name()])
            {
                let path = env_path(&name.replace("__ID__", "__7__"))
                    .expect(&name)
                    .join(".");
                assert_eq!(path.replace(".7.", ".ID."), key.path);
            }
        }
    }

    #[test]
    fn names_are_suggested_only_when_they_are_alike() {
        assert!(
            unknown_key_message(&["cluster", "storage_backnd"])
                .contains("did you mean cluster.storage_backend?")
        );
        assert!(
            unknown_key_message(&["pool_size"]).contains("did you mean cluster.sqlite.pool_size?")
        );
        assert!(unknown_key_message(&["clutser"]).contains("did you mean cluster?"));
        assert_eq!(
            unknown_key_message(&["xyz"]),
            "unknown key, expected one of node, http, cluster, raft, migration, log"
        );
        assert_eq!(
            unknown_key_message(&["migration", "qqqqqqqqqqq"]),
            "unknown key, expected one of mode, share_percent, backup, keep_backups, verify"
        );
        for (name, meant) in [
            ("ASPEN_DATADIR", "ASPEN_DATA_DIR"),
            ("ASPEN_TOKEN", "ASPEN_HTTP__TOKEN"),
            ("ASPEN_TOKEN_FILE", "ASPEN_HTTP__TOKEN_FILE"),
            ("ASPEN_HTTP__TOKEN_PATH", "ASPEN_HTTP__TOKEN_FILE"),
            ("ASPEN_LOG_LEVEL", "ASPEN_LOG__FILTER"),
        ] {
            let about = unknown_env_message(name);
            assert!(about.contains(&format!("did you mean {meant}?")), "{about}");
        }
        assert!(
            unknown_env_message("ASPEN_QQQQQQQQQQQQQQQQ")
                .contains("expected ASPEN_ and a key's path")
        );
    }
}
