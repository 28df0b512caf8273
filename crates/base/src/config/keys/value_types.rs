//! The kinds of values that configuration keys accept, and the checks of those values.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use figment::value::Value;

use crate::config::values::{MAX_TOKEN, MIN_DISTINCT_CHARS, MIN_SECRET, MIN_TOKEN};
use crate::input::path::{self, InputPath};
use crate::input::words::{self, ParseError};
use crate::input::{address, quantity, secret};

/// How many characters of an invalid value a message shows: enough to recognise it.
const MAX_SHOWN_CHARS: usize = 80;
/// The minimum similarity (0 to 1) for suggesting one name for another: three typos in ten letters
/// still pass, unrelated words do not.
const MIN_SIMILARITY: f64 = 0.7;
/// Two names get at least this similarity if one contains the other, such as `storage_backend` and
/// `backend`.
const SUBSTRING_SIMILARITY: f64 = 0.8;
/// Names that other programs or the legacy release have for a choice, each with Aspen's name.
const SYNONYMS: [(&str, &str); 10] = [
    ("persistent", "redb"),
    ("disk", "redb"),
    ("sql", "sqlite"),
    ("sqlite3", "sqlite"),
    ("in_memory", "memory"),
    ("inmemory", "memory"),
    ("hardlink", "link"),
    ("journal", "journald"),
    ("plain", "text"),
    ("online", "live"),
];

/// What a key may hold.
#[derive(Clone, Debug)]
pub enum SettingKind {
    /// A whole number in this range.
    Integer(RangeInclusive<u64>),
    /// A size in this range: a number of bytes, or text with a unit such as `256MiB`.
    Bytes(RangeInclusive<u64>),
    /// `true` or `false`.
    Bool,
    /// One of these names.
    Choice(&'static [&'static str]),
    /// An IP address and a port to listen on.
    Listen,
    /// A host (name or IP address) and a port that others connect to.
    Address,
    /// A path; it need not exist.
    Path,
    /// A token: [`MIN_TOKEN`] to [`MAX_TOKEN`] visible ASCII characters.
    Token,
    /// A token that is hard to guess: at least [`MIN_SECRET`] characters, of which
    /// [`MIN_DISTINCT_CHARS`] differ.
    Secret,
    /// A log filter: see [`log_filter::parse`](crate::config::log_filter::parse).
    Filter,
    /// The table of members. Its keys have their own rows in the table of known keys.
    Members,
    /// A table that the program itself writes and never reads back as a setting.
    Record,
}

/// A value as a source gives it.
#[derive(Clone, Copy)]
pub(crate) enum Raw<'a> {
    /// Text without a type: from the environment, a credential, the command line or a default.
    Text(&'a str),
    /// A value with a type: from the file, or from a table of members in an environment variable.
    Toml(&'a toml_edit::Value),
    /// A float in the file, as it is written: `1.000` may mean a thousand.
    Float(&'a str),
}

/// A value that is understood.
pub(crate) struct Reading {
    pub(crate) value: Value,
    pub(crate) diagnostic: Option<Diagnostic>,
}

/// What is wrong with a value, if it takes effect. A placeholder that is overridden does no harm.
#[derive(Clone, Debug)]
pub(crate) enum Diagnostic {
    Warning(String),
    Refusal(String),
}

impl Raw<'_> {
    /// The value as text, whatever its type, without blanks, quotes and comment.
    fn bare(&self) -> Result<String, ParseError> {
        match self {
            Self::Toml(toml_edit::Value::Integer(number)) => Ok(number.value().to_string()),
            Self::Toml(toml_edit::Value::Boolean(truth)) => Ok(truth.value().to_string()),
            Self::Float(text) => Ok((*text).to_owned()),
            _ => Ok(words::bare(self.text().ok_or(ParseError::Invalid)?).to_owned()),
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Toml(value) => value.as_str(),
            Self::Float(_) => None,
        }
    }
}

/// Formats the value for a message: text in quotes, any other value with its type.
impl fmt::Display for Raw<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(text) = self.text() {
            let shown: String = text.chars().take(MAX_SHOWN_CHARS).collect();
            let more = if shown.len() < text.len() { "..." } else { "" };
            return write!(f, "{shown:?}{more}");
        }
        let value = match self {
            Self::Toml(value) => value,
            Self::Float(text) | Self::Text(text) => return write!(f, "the float {text}"),
        };
        match value {
            toml_edit::Value::Integer(v) => write!(f, "the integer {}", v.value()),
            toml_edit::Value::Boolean(v) => write!(f, "the boolean {}", v.value()),
            toml_edit::Value::Datetime(v) => write!(f, "the date {}", v.value()),
            toml_edit::Value::InlineTable(_) => write!(f, "a table"),
            _ => write!(f, "an array"),
        }
    }
}

impl SettingKind {
    /// Reads a value of this kind. An integer with a `unit` is a duration.
    pub(crate) fn read(&self, raw: Raw<'_>, unit: Option<Duration>) -> Result<Reading, ParseError> {
        let whole_text = || raw.text().ok_or(ParseError::Invalid);
        let bare = raw.bare()?;
        let word = || words::visible(&bare);
        let within = |range: &RangeInclusive<u64>, n| {
            if range.contains(&n) {
                Ok(Value::from(n))
            } else {
                Err(ParseError::Invalid)
            }
        };
        let value = match (self, unit) {
            (Self::Path, _) => return read_path(whole_text()?),
            (Self::Token | Self::Secret, _) => return self.read_secret(raw),
            (Self::Integer(range), None) => within(range, quantity::integer(word()?)?)?,
            (Self::Integer(range), Some(unit)) => match words::name(&bare).as_str() {
                "never" | "off" => within(range, 0)?,
                _ => within(range, quantity::duration(word()?, unit)?)?,
            },
            (Self::Bytes(range), _) => within(range, quantity::size(word()?)?)?,
            (Self::Bool, _) => words::boolean(word()?)?.into(),
            (Self::Choice(names), _) => choice(word()?, names)?.into(),
            (Self::Listen, _) => address::to_listen_on(word()?)?.to_string().into(),
            (Self::Address, _) => address::to_connect_to(word()?)?.into(),
            // A filter may have white space between its parts, and refuses other invisible
            // characters itself.
            (Self::Filter, _) if crate::config::log_filter::parse(&bare).is_ok() => bare.into(),
            (Self::Filter | Self::Members | Self::Record, _) => return Err(ParseError::Invalid),
        };
        Ok(Reading {
            value,
            diagnostic: None,
        })
    }

    /// For a variable. In an environment file, systemd reads `"value" #comment` as `value#comment`.
    pub(crate) fn joined_comment(&self, value: &Value) -> Option<Diagnostic> {
        let text = value.as_str()?;
        let cause = "has a #, and so may end in a comment";
        let has_hash = |path: &&Path| path.as_os_str().as_encoded_bytes().contains(&b'#');
        let outermost = Path::new(text).ancestors().filter(has_hash).last()?;
        match self {
            Self::Path if !crate::fs::durable::exists(outermost) => {
                Some(Diagnostic::Refusal(cause.to_owned()))
            }
            Self::Path | Self::Token | Self::Secret => Some(Diagnostic::Warning(format!(
                "{cause}, but is used as it is; put a comment on a line of its own"
            ))),
            _ => None,
        }
    }

    /// Quotes may be part of a secret. They are in a string of TOML. They stay in the cluster's
    /// secret too, because the other members keep them, and would refuse this node.
    fn read_secret(&self, raw: Raw<'_>) -> Result<Reading, ParseError> {
        let literal = words::trim(raw.text().ok_or(ParseError::Invalid)?);
        let bare = words::bare(literal);
        let candidates = match (self, raw) {
            (Self::Token, Raw::Text(_)) => [bare, literal],
            _ => [literal, bare],
        };
        let is_valid = |text: &&str| {
            let different: BTreeSet<_> = text.bytes().collect();
            let is_strong = text.len() >= MIN_SECRET && different.len() >= MIN_DISTINCT_CHARS;
            is_token(text) && (is_strong || matches!(self, Self::Token))
        };
        let cause = secret::warning(bare).map(str::to_owned);
        let Some(text) = candidates.into_iter().find(is_valid) else {
            words::visible(bare)?;
            return Err(cause.map_or(ParseError::Invalid, ParseError::Because));
        };
        let quotes = (text != bare).then(|| "has quotes around it".to_owned());
        let warning = |cause| Diagnostic::Warning(format!("{cause}, and is itself the secret"));
        Ok(Reading {
            value: text.into(),
            diagnostic: cause.or(quotes).map(warning),
        })
    }

    /// Describes the valid values. An error message puts this text after the word "expected".
    pub(crate) fn expected(&self) -> String {
        match self {
            Self::Integer(range) => match (range.start(), *range.end()) {
                (min, u64::MAX) => format!("an integer of at least {min}"),
                (min, max) => format!("an integer from {min} to {max}"),
            },
            Self::Bytes(range) => {
                let (min, max) = (format_size(*range.start()), format_size(*range.end()));
                format!("bytes from {min} to {max}, such as 1048576 or \"1MiB\"")
            }
            Self::Bool => "true or false".into(),
            Self::Choice(names) => {
                let quoted: Vec<_> = names.iter().map(|name| format!("\"{name}\"")).collect();
                format!("one of {}", quoted.join(", "))
            }
            Self::Listen => "an IP address and a port, such as \"127.0.0.1:8080\"".into(),
            Self::Address => "a host and a port, such as \"10.0.0.1:7000\"".into(),
            Self::Path => "a path".into(),
            Self::Token => format!(
                "{MIN_TOKEN} to {MAX_TOKEN} visible ASCII characters, such as the output of `openssl rand -hex 24`"
            ),
            Self::Secret => format!(
                "{MIN_SECRET} to {MAX_TOKEN} visible ASCII characters that are hard to guess, at least \
                 {MIN_DISTINCT_CHARS} of them different, such as the output of `openssl rand -hex 24`"
            ),
            Self::Filter => "a log filter, such as \"info\" or \"info,aspen=debug\"".into(),
            Self::Members => {
                "a table of members, each ID = { peer = \"HOST:PORT\", http = \"HOST:PORT\" }"
                    .into()
            }
            Self::Record => "a table".into(),
        }
    }

    /// The valid name that a misspelt value probably means.
    pub(crate) fn suggestion(&self, raw: Raw<'_>) -> Option<&'static str> {
        match self {
            Self::Choice(names) => closest(&words::name(raw.text()?), names.iter().copied()),
            _ => None,
        }
    }
}

fn choice(word: &str, names: &[&'static str]) -> Result<&'static str, ParseError> {
    let word = words::name(word);
    let is_meant = |name: &&str| *name == word || SYNONYMS.contains(&(&word, name));
    let name = names.iter().copied().find(is_meant);
    name.ok_or(ParseError::Invalid)
}

fn read_path(text: &str) -> Result<Reading, ParseError> {
    let (path, diagnostic) = match path::read(text) {
        InputPath::Meant(path) => (path, None),
        InputPath::InUse(path, cause) => {
            let warning = format!("{cause}, but exists under this very name, and is used so");
            (path, Some(Diagnostic::Warning(warning)))
        }
        InputPath::Unclear(ParseError::Because(cause)) => {
            (text.into(), Some(Diagnostic::Refusal(cause)))
        }
        InputPath::Unclear(parse_error) => return Err(parse_error),
    };
    let value = path.to_str().ok_or(ParseError::Invalid)?.into();
    Ok(Reading { value, diagnostic })
}

/// The units in which messages give a [`SettingKind::Bytes`], largest first.
const UNITS: [(&str, u64); 4] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
];

/// Formats a size in the largest unit that leaves no remainder.
fn format_size(bytes: u64) -> String {
    let whole = UNITS.iter().find(|(_, unit)| bytes.is_multiple_of(*unit));
    whole.map_or_else(
        || bytes.to_string(),
        |(name, unit)| format!("{}{name}", bytes / unit),
    )
}

/// Whether `text` has the length of a token, and an HTTP header can carry it as one word.
fn is_token(text: &str) -> bool {
    let fits = (MIN_TOKEN..=MAX_TOKEN).contains(&text.len());
    fits && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The candidate most similar to `word`, if any is similar enough. Only the part after the last dot
/// is compared, for two reasons: a correct key in the wrong table is a common mistake, and two keys
/// are not similar just because they are in the same table.
pub(crate) fn closest<'a>(
    word: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let (table, leaf) = split_leaf(word);
    let scored = candidates.filter_map(|candidate| {
        let (its_table, its_leaf) = split_leaf(candidate);
        let mut similarity = strsim::normalized_damerau_levenshtein(leaf, its_leaf);
        // A name of up to three letters is part of many unrelated names, so such a match is
        // ignored.
        let long = leaf.len().min(its_leaf.len()) > 3;
        if long && (leaf.contains(its_leaf) || its_leaf.contains(leaf)) {
            similarity = similarity.max(SUBSTRING_SIMILARITY);
        }
        // Among similar candidates, prefer one in the same table.
        let same_table_bonus = if table == its_table { 1.0 } else { 0.0 };
        (similarity >= MIN_SIMILARITY).then_some((similarity + same_table_bonus, candidate))
    });
    scored
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, candidate)| candidate)
}

/// The table and the name of a key.
pub(crate) fn split_leaf(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_long_enough_and_one_word() {
        let read = |text: &str| SettingKind::Token.read(Raw::Text(text), None).is_ok();
        for good in [
            &"x".repeat(MIN_TOKEN),
            &"~".repeat(MAX_TOKEN),
            "0123456789abcdef+/=_-.~",
        ] {
            assert!(read(good), "{good}");
        }
        for bad in [
            "",
            "short",
            &"x".repeat(MIN_TOKEN - 1),
            &"x".repeat(MAX_TOKEN + 1),
            "0123456789 abcdef",
            "0123456789abcdefä",
            "(openssl rand -hex 24)",
        ] {
            assert!(!read(bad), "{bad}");
        }
    }

    #[test]
    fn a_peer_secret_must_be_hard_to_guess() {
        let read = |text: &str| SettingKind::Secret.read(Raw::Text(text), None).is_ok();
        for good in [
            "b6c5a1f0e7d24938a1b2c3d4e5f60718",
            "b6c5a1f0e7d24938a1b2c3d4e5f60718293a4b5c6d7e8f90",
            "q3k+Xb/8vTfWm2LJ0ZsYp9AhNcRde5Ug=",
        ] {
            assert!(read(good), "{good}");
        }
        for bad in [
            "b6c5a1f0e7d24938a1b2c3d4e5f6071",
            "0123456789abcdef",
            &"x".repeat(48),
            &"0123456".repeat(7),
            &"0123456789".repeat(13),
            "b6c5a1f0e7d24938 a1b2c3d4e5f60718",
        ] {
            assert!(!read(bad), "{bad}");
        }
    }
}
