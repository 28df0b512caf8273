//! Reads `[http.clients.NAME]`, from the file and from the environment. These keys are not in the
//! public table of keys, which has no kind for a list and no names in its paths.

use std::ffi::OsStr;
use std::ops::Range;

use toml_edit::{Item, TableLike};

use super::fragments::{ConfigSource, Fragment, NOT_UNICODE, Origin, toml_path};
use crate::config::clients::{TABLE, WITHOUT_TOKEN};
use crate::config::keys::keys_and_defaults::{FILE_SUFFIX, Key};
use crate::config::keys::value_types::{Diagnostic, Raw, SettingKind};
use crate::input::invisible::Invisible;
use crate::input::words;

const VARIABLES: &str = "aspen_http__clients__";
/// A name goes into log lines and labels.
const MAX_NAME_BYTES: usize = 64;

static TOKEN: Key = Key::new(TABLE, SettingKind::Token, "A client's token.").secret();
static RIGHT: Key = Key::new(TABLE, SettingKind::Bool, "A client's right.");

/// The client and the field that a variable sets.
pub(super) fn of_variable(variable: &str) -> Option<(String, String)> {
    let variable = variable.to_ascii_lowercase();
    let (name, field) = variable.strip_prefix(VARIABLES)?.rsplit_once("__")?;
    Some((name.to_owned(), field.to_owned()))
}

impl ConfigSource {
    /// `item` is `http.clients` of the file, and `at` its place.
    pub(super) fn add_clients(
        &mut self,
        item: &Item,
        at: &Origin,
        place: &dyn Fn(Option<Range<usize>>) -> Origin,
    ) {
        let place_of =
            |table: &dyn TableLike, name| place(table.key(name).and_then(toml_edit::Key::span));
        let no_table = || format!("expected a table [{TABLE}.NAME] for each client");
        let Some(clients) = item.as_table_like() else {
            return self.refuse(at, Some(TABLE.into()), no_table());
        };
        for (name, client) in clients.iter() {
            let (at, path) = (
                place_of(clients, name),
                toml_path(&["http", "clients", name]),
            );
            match client.as_table_like() {
                None => self.refuse(&at, Some(path), no_table()),
                Some(fields) if fields.is_empty() => {
                    self.refuse(&at, Some(path), WITHOUT_TOKEN.into());
                }
                Some(fields) => fields.iter().for_each(|(field, value)| {
                    let raw = value.as_value().map(Raw::Toml);
                    self.add_client_field(name, &words::name(field), raw, place_of(fields, field));
                }),
            }
        }
    }

    pub(super) fn add_client_variable(
        &mut self,
        name: &str,
        field: &str,
        value: &OsStr,
        origin: Origin,
    ) {
        match value.to_str() {
            Some(text) => self.add_client_field(name, field, Some(Raw::Text(text)), origin),
            None => self.refuse(&origin, None, NOT_UNICODE.into()),
        }
    }

    /// `raw` is `None` for a table.
    fn add_client_field(&mut self, name: &str, field: &str, raw: Option<Raw<'_>>, origin: Origin) {
        let path = toml_path(&["http", "clients", name, field]);
        let is_name = (1..=MAX_NAME_BYTES).contains(&name.len()) && toml_path(&[name]) == name;
        let message = match (field, raw.filter(|_| is_name)) {
            (_, None) => format!(
                "expected a client's name of 1 to {MAX_NAME_BYTES} ASCII letters, digits, - and _"
            ),
            ("token" | "second_token", Some(raw)) => return self.add(&TOKEN, path, raw, origin),
            ("token_file" | "second_token_file", Some(raw)) => {
                return self.add_file(&TOKEN, path.trim_end_matches(FILE_SUFFIX), raw, origin);
            }
            ("monitor", Some(raw)) => return self.add(&RIGHT, path, raw, origin),
            ("read" | "write", Some(raw)) => match prefixes(raw) {
                Some(prefixes) => {
                    return self.fragments.push(Fragment {
                        key: &RIGHT,
                        path,
                        diagnostic: prefixes
                            .iter()
                            .find_map(|it| warning(it))
                            .map(Diagnostic::Warning),
                        value: prefixes.into(),
                        origin,
                        is_legacy: false,
                    });
                }
                None => format!(
                    "found {raw}, expected a list of prefixes in quotes, such as [\"{name}/\"]; \
                     [\"\"] is every key"
                ),
            },
            _ => {
                "unknown key, expected one of token_file, token, second_token_file, second_token, \
                  read, write, monitor"
                    .into()
            }
        };
        self.refuse(&origin, Some(path), message);
    }
}

fn prefixes(raw: Raw<'_>) -> Option<Vec<String>> {
    match raw {
        Raw::Text(text) => prefixes(Raw::Toml(&words::unquoted(text).parse().ok()?)),
        Raw::Toml(list) => {
            let items = list.as_array()?.iter();
            items.map(|it| it.as_str().map(str::to_owned)).collect()
        }
        Raw::Float(_) => None,
    }
}

/// A key may hold any character, so a prefix is never corrected.
fn warning(prefix: &str) -> Option<String> {
    match Invisible::find(prefix) {
        Some(invisible) => Some(invisible.to_string()),
        None if prefix.contains('*') => Some("has a *, which is no wildcard in a prefix".into()),
        None if prefix.trim() != prefix => Some("has a blank around a prefix".into()),
        None => None,
    }
}
