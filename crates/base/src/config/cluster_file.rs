//! The cluster file: all that the members of a cluster share. `aspenctl` reads it, and no node does.
//!
//! People edit it, and copy it through Windows. So it is read as leniently as a configuration file, and
//! each value is one line. No message shows a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use toml_edit::{Document, Item, TableLike};

use super::keys::keys_and_defaults::SettingKind;
use super::keys::value_types::Raw;
use super::values::Secret;
use crate::input::{address, encoding, invisible, words};

/// Releases up to 1.1.0 wrote some keys behind this mark, as if they were comments.
const KEY_MARK: &str = "#:";
const KEYS: [&str; 12] = [
    "secret",
    "admin_token",
    "token",
    "ca_certificate",
    "ca_key",
    "names",
    "second_token",
    "second_admin_token",
    "cluster_id",
    "history",
    "history_head",
    "members",
];

/// The content of a cluster file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFile {
    pub secret: Secret,
    pub admin_token: Option<Secret>,
    /// Without it, keys need no token.
    pub token: Option<Secret>,
    /// Without it, the API has no TLS.
    pub ca: Option<ApiAuthority>,
    /// Further host names and IP addresses for the certificate of every member.
    pub names: Vec<String>,
    /// The new tokens, while they are rotated.
    pub second_token: Option<Secret>,
    pub second_admin_token: Option<Secret>,
    /// Set if the file describes a cluster that has run.
    pub cluster_id: Option<String>,
    /// Fingerprints of the values that the file was written with, and of those that they have replaced.
    pub history: BTreeSet<String>,
    /// Only in a file that was exported from a running cluster: the fingerprints of the names and addresses
    /// at that time.
    pub history_head: BTreeSet<String>,
    /// Never empty.
    pub members: BTreeMap<u64, MemberLine>,
}

/// The CA of the API, in DER.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiAuthority {
    pub certificate: Vec<u8>,
    pub key: Vec<u8>,
}

impl std::fmt::Debug for ApiAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// The addresses of a member, each as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberLine {
    pub peer: String,
    /// `None` leaves the port to the command: a legacy node keeps its own.
    pub http: Option<String>,
}

impl ClusterFile {
    /// A file without tokens and TLS.
    pub fn new(secret: Secret, members: BTreeMap<u64, MemberLine>) -> Self {
        Self {
            secret,
            admin_token: None,
            token: None,
            ca: None,
            names: Vec::new(),
            second_token: None,
            second_admin_token: None,
            cluster_id: None,
            history: BTreeSet::new(),
            history_head: BTreeSet::new(),
            members,
        }
    }

    /// The error says what is wrong, and what was expected.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = without_key_marks(&encoding::decode(bytes).map_err(|error| error.to_string())?);
        let document = Document::parse(text.as_str()).map_err(|error| {
            let start = error.span().map_or(text.len(), |span| span.start);
            let line = text.get(..start).unwrap_or(&text).matches('\n').count() + 1;
            format!(
                "line {line} is not valid TOML: {}{}",
                error.message().replace('\n', ", "),
                invisible::hint_for_line(&text, start)
            )
        })?;
        let items = named_items(document.as_table(), &KEYS)?;
        let secret = |name: &str, kind: SettingKind| {
            let read = items.get(name).map(|item| read_secret(name, item, &kind));
            read.transpose()
        };
        let der = |name: &str| {
            items
                .get(name)
                .map(|item| read_base64(name, item))
                .transpose()
        };
        let ca = match (der("ca_certificate")?, der("ca_key")?) {
            (Some(certificate), Some(key)) => Some(ApiAuthority { certificate, key }),
            (None, None) => None,
            _ => return Err("it needs both ca_certificate and ca_key, or neither".into()),
        };
        let file = Self {
            secret: secret("secret", SettingKind::Secret)?
                .ok_or("it has no secret; aspenctl cluster-file makes such a file")?,
            admin_token: secret("admin_token", SettingKind::Token)?,
            token: secret("token", SettingKind::Token)?,
            ca,
            names: read_names(items.get("names").copied())?,
            second_token: secret("second_token", SettingKind::Token)?,
            second_admin_token: secret("second_admin_token", SettingKind::Token)?,
            cluster_id: read_identifiers("cluster_id", items.get("cluster_id").copied())?.pop(),
            history: BTreeSet::from_iter(read_identifiers(
                "history",
                items.get("history").copied(),
            )?),
            history_head: BTreeSet::from_iter(read_identifiers(
                "history_head",
                items.get("history_head").copied(),
            )?),
            members: read_members(items.get("members").copied())?,
        };
        file.require_distinct_addresses()?;
        Ok(file)
    }

    pub fn require_distinct_addresses(&self) -> Result<(), String> {
        let mut owners = BTreeMap::new();
        for (id, line) in &self.members {
            for address in std::iter::once(&line.peer).chain(&line.http) {
                if let Some(other) = owners.insert(address.to_ascii_lowercase(), id) {
                    return Err(format!(
                        "{address} is named twice, for the members {other} and {id}"
                    ));
                }
            }
        }
        Ok(())
    }

    pub fn to_text(&self) -> String {
        let mut text = "# All that the members of one Aspen cluster share. Whoever has this file controls the cluster.\n".to_owned();
        let mut add = |comment: &str, name: &str, value: Option<&str>| {
            if let Some(value) = value {
                // Writing to a String does not fail.
                let _ = writeln!(
                    text,
                    "\n# {comment}\n{name} = {}",
                    toml_edit::Value::from(value)
                );
            }
        };
        add(
            "With it, the members authenticate each other.",
            "secret",
            Some(self.secret.reveal()),
        );
        add(
            "For backups and changes to the cluster.",
            "admin_token",
            self.admin_token.as_ref().map(Secret::reveal),
        );
        add(
            "For applications: it allows all keys.",
            "token",
            self.token.as_ref().map(Secret::reveal),
        );
        if let Some(ca) = &self.ca {
            add(
                "The CA that signs the certificate of each member's API.",
                "ca_certificate",
                Some(&BASE64.encode(&ca.certificate)),
            );
            add("Its private key.", "ca_key", Some(&BASE64.encode(&ca.key)));
        }
        text += &self.names_and_history();
        text += "\n# Members reach each other at `peer`. Add http = \"HOST:PORT\" to choose the port of an API.\n[members]\n";
        for (id, line) in &self.members {
            let http = line
                .http
                .as_ref()
                .map(|http| format!(", http = \"{http}\""));
            let _ = writeln!(
                text,
                "{id} = {{ peer = \"{}\"{} }}",
                line.peer,
                http.unwrap_or_default()
            );
        }
        text
    }

    fn names_and_history(&self) -> String {
        let mut text = format!(
            "\n# Further host names and addresses for the certificates, such as a load balancer's.\n\
             names = {}\n\
             \n# Do not edit these. They tell your changes from a file that is out of date.\n",
            toml_edit::Array::from_iter(&self.names)
        );
        let [history, head] = [&self.history, &self.history_head]
            .map(|words| Vec::from_iter(words.iter().map(String::as_str)).join(" "));
        for (name, value) in [
            (
                "second_token",
                self.second_token.as_ref().map(Secret::reveal),
            ),
            (
                "second_admin_token",
                self.second_admin_token.as_ref().map(Secret::reveal),
            ),
            ("cluster_id", self.cluster_id.as_deref()),
            ("history", Some(history.as_str())),
            (
                "history_head",
                Some(head.as_str()).filter(|head| !head.is_empty()),
            ),
        ] {
            if let Some(value) = value {
                let _ = writeln!(text, "{name} = {}", toml_edit::Value::from(value));
            }
        }
        text
    }
}

/// `text` without [`KEY_MARK`] before the keys. Other comments stay, also if they begin like that.
fn without_key_marks(text: &str) -> String {
    let lines = text.split_inclusive('\n').map(|line| {
        let rest = line.trim_start().strip_prefix(KEY_MARK).unwrap_or(line);
        let name = rest.split_once('=').map(|(name, _)| words::name(name));
        if name.is_some_and(|name| KEYS.contains(&name.as_str())) {
            rest
        } else {
            line
        }
    });
    lines.collect()
}

/// The words of a text, or of a list of texts.
fn read_words(name: &str, item: Option<&Item>) -> Result<Vec<String>, String> {
    let texts: Vec<_> = match item {
        None => Vec::new(),
        Some(item) => match item.as_array() {
            Some(list) => list.iter().map(toml_edit::Value::as_str).collect(),
            None => vec![item.as_str()],
        },
    };
    let mut found = Vec::new();
    for text in texts {
        let text =
            text.ok_or_else(|| format!("{name} must be text in quotes, or a list of such texts"))?;
        let words = words::bare(text).split(|it: char| it == ',' || it.is_whitespace());
        found.extend(words.filter(|word| !word.is_empty()).map(str::to_owned));
    }
    Ok(found)
}

/// Fingerprints or a cluster's ID. None has quotes or invisible characters, so those come from an editor
/// and are dropped. If they stayed, the file would mean something else once it is written again.
fn read_identifiers(name: &str, item: Option<&Item>) -> Result<Vec<String>, String> {
    let found = read_words(name, item)?;
    let plain = found.iter().map(|word| words::plain(word));
    Ok(plain.filter(|word| !word.is_empty()).collect())
}

fn read_names(item: Option<&Item>) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for word in read_words("names", item)? {
        let name = word
            .trim_matches(['[', ']'])
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let host = name.trim_prefix("*.");
        if rustls::pki_types::ServerName::try_from(host).is_err() {
            return Err(format!(
                "found {word:?} in names, expected a host name or an IP address, without a port"
            ));
        }
        names.push(name);
    }
    Ok(names)
}

/// The items of `table` by their names, however these are spelt. A name must be one of `known`.
fn named_items<'a>(
    table: &'a dyn TableLike,
    known: &[&str],
) -> Result<BTreeMap<String, &'a Item>, String> {
    let mut items = BTreeMap::new();
    for (written, item) in table.iter() {
        let name = words::name(written);
        if !known.contains(&name.as_str()) {
            return Err(format!(
                "found the key {written:?}, expected one of {}",
                known.join(", ")
            ));
        }
        if items.insert(name, item).is_some() {
            return Err(format!("found the key {written:?} twice"));
        }
    }
    Ok(items)
}

fn read_secret(name: &str, item: &Item, kind: &SettingKind) -> Result<Secret, String> {
    let read = item
        .as_value()
        .and_then(|value| kind.read(Raw::Toml(value), None).ok());
    let text = read.as_ref().and_then(|it| it.value.as_str());
    text.map(Secret::new)
        .ok_or_else(|| format!("{name} must be {}", kind.expected()))
}

fn read_base64(name: &str, item: &Item) -> Result<Vec<u8>, String> {
    let text: String = words::bare(item.as_str().unwrap_or_default())
        .split_whitespace()
        .collect();
    let bytes = BASE64.decode(text).ok().filter(|bytes| !bytes.is_empty());
    bytes.ok_or_else(|| format!("{name} is corrupt or cut short; copy the file again"))
}

fn read_members(item: Option<&Item>) -> Result<BTreeMap<u64, MemberLine>, String> {
    let table = item
        .and_then(Item::as_table_like)
        .filter(|table| !table.is_empty());
    let mut members = BTreeMap::new();
    for (name, item) in table.ok_or("it has no lines under [members]")?.iter() {
        let expected = || {
            format!(
                "found {name:?} under [members], expected a line such as 1 = {{ peer = \"db1:7000\" }}"
            )
        };
        let id = words::bare(name)
            .parse()
            .ok()
            .filter(|id| *id > 0)
            .ok_or_else(expected)?;
        let fields = named_items(
            item.as_table_like().ok_or_else(expected)?,
            &["peer", "http"],
        )?;
        let address = |name: &str| {
            let text = fields
                .get(name)
                .map(|item| item.as_str().unwrap_or_default());
            text.map(address::of_peer)
                .transpose()
                .map_err(|reason| format!("{name} of member {id}: {reason}"))
        };
        let line = MemberLine {
            peer: address("peer")?.ok_or_else(expected)?,
            http: address("http")?,
        };
        if members.insert(id, line).is_some() {
            return Err(format!("member {id} has two lines"));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SECRET: &str = "0123456789abcdefghijklmnopqrstuvwxyz";

    fn sample() -> ClusterFile {
        let line = |peer: &str, http: Option<&str>| MemberLine {
            peer: peer.into(),
            http: http.map(Into::into),
        };
        ClusterFile {
            secret: Secret::new(SECRET),
            admin_token: Some(Secret::new("the-token-of-admins")),
            token: None,
            ca: Some(ApiAuthority {
                certificate: vec![1, 2, 3],
                key: vec![4, 5],
            }),
            names: vec!["*.example.org".into(), "10.0.0.9".into()],
            second_token: None,
            second_admin_token: Some(Secret::new("the-next-token-of-admins")),
            cluster_id: Some("c1".into()),
            history: BTreeSet::from(["0a".into(), "1b".into()]),
            history_head: BTreeSet::from(["1b".into()]),
            members: BTreeMap::from([
                (1, line("db1:7000", None)),
                (12, line("[::1]:7000", Some("[::1]:81"))),
            ]),
        }
    }

    #[test]
    fn a_file_reads_the_same_after_windows_has_saved_it() {
        let text = sample().to_text();
        let crlf = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = crlf.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), crlf.as_bytes(), &utf16] {
            assert_eq!(ClusterFile::parse(bytes).unwrap(), sample());
        }
    }

    #[test]
    fn stray_characters_in_an_identifier_are_ignored() {
        let text = sample().to_text();
        for stray in ["\\u0000", "\\u001b", "\\u007f", "\u{200b}", "'", "”"] {
            let edited = text
                .replace("\"0a 1b\"", &format!("\"1b {stray} {stray}0a\""))
                .replace("\"1b\"", &format!("\"1{stray}b\""))
                .replace("\"c1\"", &format!("\"c1{stray},\""));
            assert_ne!(edited, text);
            let file = ClusterFile::parse(edited.as_bytes());
            assert_eq!(file, Ok(sample()), "{stray:?}");
        }
    }

    proptest::proptest! {
        #![proptest_config(common::seed::cases(128))]

        #[test]
        fn a_file_that_is_accepted_means_the_same_after_it_is_written_again(
            odd in "[az\\x00\\x1b\\x7f\\n\u{200b}\u{feff} ,#'\"“”\\\\]{1,6}",
        ) {
            let text = sample().to_text();
            for value in [
                SECRET,
                "the-token-of-admins",
                "the-next-token-of-admins",
                "AQID",
                "10.0.0.9",
                "c1",
                "0a 1b",
                "1b",
                "db1:7000",
                "[::1]:81",
            ] {
                for changed in [odd.clone(), format!("{odd}{value}"), format!("{value}{odd}")] {
                    let changed = toml_edit::Value::from(changed).to_string();
                    let edited = text.replace(&format!("\"{value}\""), &changed);
                    assert_ne!(edited, text);
                    if let Ok(file) = ClusterFile::parse(edited.as_bytes()) {
                        assert_eq!(ClusterFile::parse(file.to_text().as_bytes()), Ok(file));
                    }
                }
            }
        }
    }

    #[test]
    fn keys_behind_a_mark_are_read_and_other_comments_are_not() {
        let mut text = sample().to_text();
        assert!(!text.contains("#:"), "{text}");
        for key in ["names", "second_admin_token", "cluster_id", "history"] {
            text = text.replace(&format!("\n{key}"), &format!("\n#: see the wiki\n#: {key}"));
        }
        assert_eq!(ClusterFile::parse(text.as_bytes()).unwrap(), sample());
    }

    #[test]
    fn a_mistake_is_named_and_no_secret_is_shown() {
        for (from, to, message) in [
            ("admin_token =", "admin_tokn =", "admin_tokn"),
            (SECRET, "0123456789", "secret must be"),
            ("ca_key =", "# ca_key =", "both"),
            ("ca_key =", "ca_key =\u{a0}", "U+00A0"),
            ("\"AQID\"", "\"AQ!\"", "ca_certificate is corrupt"),
            ("db1:7000", "db1", "peer of member 1"),
            ("[::1]:7000", "DB1:7000", "named twice"),
            ("10.0.0.9", "lb:443", "without a port"),
            ("12 =", "01 =", "two lines"),
            ("12 =", "token =", "under [members]"),
        ] {
            let text = sample().to_text().replace(from, to);
            let error = ClusterFile::parse(text.as_bytes()).unwrap_err();
            assert!(
                error.contains(message) && !error.contains("0123456789"),
                "{error}"
            );
        }
    }
}
