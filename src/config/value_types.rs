//! The kinds of values that configuration keys accept, and the checks of those values.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use figment::value::Value;

use super::invisible_characters::Invisible;
use super::settings::{MAX_TOKEN, MIN_DISTINCT_CHARS, MIN_SECRET, MIN_TOKEN};

/// How many characters of an invalid value a message shows: enough to recognise it.
const MAX_SHOWN_CHARS: usize = 80;
/// The minimum similarity (0 to 1) for suggesting one name for another: three typos in ten letters
/// still pass, unrelated words do not.
const MIN_SIMILARITY: f64 = 0.7;
/// Two names get at least this similarity if one contains the other, such as `storage_backend` and
/// `backend`.
const SUBSTRING_SIMILARITY: f64 = 0.8;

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
    /// A log filter: see [`log_filter::parse`](super::log_filter::parse).
    Filter,
    /// The table of members. Its keys have their own rows in the table of known keys.
    Members,
    /// A table that the program itself writes and never reads back as a setting.
    Record,
}

/// A value as a source gives it.
#[derive(Clone, Copy)]
pub(super) enum Raw<'a> {
    /// Text without a type: from the environment, a credential, the command line or a default.
    Text(&'a str),
    /// A value with a type: from the file, or from a table of members in an environment variable.
    Toml(&'a toml_edit::Value),
}

impl Raw<'_> {
    fn integer(&self) -> Option<u64> {
        match self {
            Self::Text(text) => text.parse().ok(),
            Self::Toml(value) => u64::try_from(value.as_integer()?).ok(),
        }
    }

    fn bool(&self) -> Option<bool> {
        match self {
            Self::Text(text) => text.parse().ok(),
            Self::Toml(value) => value.as_bool(),
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Toml(value) => value.as_str(),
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
        let Self::Toml(value) = self else {
            return Ok(());
        };
        match value {
            toml_edit::Value::Integer(v) => write!(f, "the integer {}", v.value()),
            toml_edit::Value::Float(v) => write!(f, "the float {}", v.value()),
            toml_edit::Value::Boolean(v) => write!(f, "the boolean {}", v.value()),
            toml_edit::Value::Datetime(v) => write!(f, "the date {}", v.value()),
            toml_edit::Value::InlineTable(_) => write!(f, "a table"),
            _ => write!(f, "an array"),
        }
    }
}

impl SettingKind {
    /// The value, if it is valid for this kind.
    pub(super) fn accept(&self, raw: Raw<'_>) -> Option<Value> {
        if self.invisible(raw).is_some() {
            return None;
        }
        let text = raw.text();
        match self {
            Self::Integer(range) => raw.integer().filter(|n| range.contains(n)).map(Value::from),
            Self::Bytes(range) => {
                let bytes = raw.integer().or_else(|| parse_size(text?));
                bytes.filter(|n| range.contains(n)).map(Value::from)
            }
            Self::Bool => raw.bool().map(Value::from),
            Self::Choice(names) => text.filter(|t| names.contains(t)).map(Value::from),
            Self::Listen => {
                let address: SocketAddr = text?.parse().ok()?;
                Some(address.to_string().into())
            }
            Self::Address => text.filter(|t| is_address(t)).map(Value::from),
            Self::Path => text.filter(|t| !t.is_empty()).map(Value::from),
            Self::Token => text.filter(|t| is_token(t)).map(Value::from),
            Self::Secret => {
                let is_strong = |t: &&str| {
                    let different: BTreeSet<_> = t.bytes().collect();
                    t.len() >= MIN_SECRET && different.len() >= MIN_DISTINCT_CHARS
                };
                let secret = text.filter(|t| is_token(t)).filter(is_strong);
                secret.map(Value::from)
            }
            Self::Filter => {
                let parses = |t: &&str| super::log_filter::parse(t).is_ok();
                text.filter(parses).map(Value::from)
            }
            Self::Members | Self::Record => None,
        }
    }

    /// The first invisible character in the value, if any. Always `None` for a filter: it may have
    /// white space between its parts, and its parser refuses other invisible characters.
    pub(super) fn invisible(&self, raw: Raw<'_>) -> Option<Invisible> {
        match self {
            Self::Filter => None,
            _ => Invisible::find(raw.text()?),
        }
    }

    /// Describes the valid values. An error message puts this text after the word "expected".
    pub(super) fn expected(&self) -> String {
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
    pub(super) fn suggestion(&self, raw: Raw<'_>) -> Option<&'static str> {
        match self {
            Self::Choice(names) => closest(raw.text()?, names.iter().copied()),
            _ => None,
        }
    }
}

/// Units of [`SettingKind::Bytes`], largest first.
const UNITS: [(&str, u64); 4] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
];

/// The number of bytes that a whole number with a unit stands for.
fn parse_size(text: &str) -> Option<u64> {
    let (name, unit) = UNITS.iter().find(|(name, _)| text.ends_with(name))?;
    let number = text.strip_suffix(name)?.trim_end();
    // `parse` would accept a sign.
    let digits = number.bytes().all(|byte| byte.is_ascii_digit());
    number
        .parse::<u64>()
        .ok()
        .filter(|_| digits)?
        .checked_mul(*unit)
}

/// Formats a size in the largest unit that leaves no remainder. [`parse_size`] reads this form.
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

/// Whether `text` is `HOST:PORT`, with a host name or an IP address. Port 0 and addresses such as
/// `0.0.0.0` are refused, because nobody can connect to them.
pub fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0 && !address.ip().is_unspecified();
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let is_host_name =
        host.starts_with(|c: char| c.is_ascii_alphanumeric()) && host.chars().all(is_name_char);
    // Other software reads a name that ends in a number as an IPv4 address. A valid IPv4 address
    // was handled above, so such a name is refused.
    let ends_in_number = host
        .rsplit('.')
        .next()
        .is_some_and(|last| last.parse::<u64>().is_ok());
    let port_is_digits = port.bytes().all(|b| b.is_ascii_digit());
    // 253 is the longest name that DNS can hold.
    is_host_name
        && !ends_in_number
        && host.len() <= 253
        && port_is_digits
        && port.parse::<u16>().is_ok_and(|p| p != 0)
}

/// The candidate most similar to `word`, if any is similar enough. Only the part after the last dot
/// is compared, for two reasons: a correct key in the wrong table is a common mistake, and two keys
/// are not similar just because they are in the same table.
pub(super) fn closest<'a>(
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

fn split_leaf(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_a_number_or_a_number_with_a_unit() {
        let kind = SettingKind::Bytes(1..=1 << 40);
        let read = |text| kind.accept(Raw::Text(text))?.to_u128();
        assert_eq!(read("1048576"), Some(1 << 20));
        for (text, bytes) in [
            ("1KiB", 1 << 10),
            ("256MiB", 1 << 28),
            ("2 GiB", 1 << 31),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(read(text), Some(bytes), "{text}");
            assert_eq!(
                u128::from(super::parse_size(text).unwrap_or_default()),
                bytes
            );
        }
        for bad in [
            "",
            "0",
            "MiB",
            "1MB",
            "1mib",
            "-1MiB",
            "+1MiB",
            "1.5GiB",
            "2TiB",
            "99999999TiB",
            "1 MiB ",
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(
            kind.expected(),
            "bytes from 1 to 1TiB, such as 1048576 or \"1MiB\""
        );
    }

    #[test]
    fn a_token_is_long_enough_and_one_word() {
        let read = |text: &str| SettingKind::Token.accept(Raw::Text(text)).is_some();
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
            "0123456789abcdef\n",
            "(openssl rand -hex 24)",
        ] {
            assert!(!read(bad), "{bad}");
        }
    }

    #[test]
    fn a_peer_secret_must_be_hard_to_guess() {
        let read = |text: &str| SettingKind::Secret.accept(Raw::Text(text)).is_some();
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

    #[test]
    fn an_address_is_a_host_that_can_be_connected_to_and_a_port() {
        for good in [
            "10.0.0.1:7000",
            "[::1]:1",
            "node-1:65535",
            "a.example.org:80",
        ] {
            assert!(is_address(good), "{good}");
        }
        for bad in [
            "",
            ":",
            "10.0.0.1",
            ":7000",
            "node:0",
            "node:65536",
            "0.0.0.0:7000",
            "[::]:7000",
            "::1:7000",
            "10.0.0.256:7000",
            "10.0.0:7000",
            "-x:7000",
            "a b:7000",
            "http://a:80",
            "node:+1",
            "[::1:7000",
        ] {
            assert!(!is_address(bad), "{bad}");
        }
    }
}
