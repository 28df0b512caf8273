//! Sets keys in the text of a configuration file, with the splices of `edit`.

use std::path::Path;

use toml_edit::{Array, Item, Table, Value};

use super::RewriteFailure;
use super::edit::{Edits, Form, find, last_header, parse};
use crate::config::keys::value_types::split_leaf;

/// A key and the value that it is to have. It is not `Debug`-printed with its value, which may be a
/// secret.
#[derive(Clone)]
pub struct NewSetting {
    /// The whole path, such as `http.listen`.
    pub key: String,
    value: Value,
}

impl std::fmt::Debug for NewSetting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.key)
    }
}

impl NewSetting {
    fn new(key: &str, value: Value) -> Self {
        let key = key.to_owned();
        Self { key, value }
    }

    pub fn text(key: &str, text: &str) -> Self {
        Self::new(key, text.into())
    }

    pub fn path(key: &str, path: &Path) -> Self {
        Self::text(key, &path.to_string_lossy())
    }

    pub fn boolean(key: &str, value: bool) -> Self {
        Self::new(key, value.into())
    }

    /// TOML's integers end at `i64::MAX`; the loader also reads a number from text.
    pub fn number(key: &str, number: u64) -> Self {
        match i64::try_from(number) {
            Ok(number) => Self::new(key, number.into()),
            Err(_) => Self::text(key, &number.to_string()),
        }
    }

    pub(crate) fn list<'a>(key: &str, items: impl Iterator<Item = &'a str>) -> Self {
        Self::new(key, Array::from_iter(items).into())
    }
}

/// Returns `text` with these settings. All other lines stay as they are.
pub fn with_settings(text: &str, settings: &[NewSetting]) -> Result<String, RewriteFailure> {
    let mut text = text.to_owned();
    for setting in settings {
        let (table, name) = split_leaf(&setting.key);
        uncomment(&mut text, table, name)?;
        let document = parse(&text)?;
        let form = Form::of(table_at(&document, table), "a table")?;
        let mut edits = Edits::new(&text, last_header(&document));
        edits.set(&form, table, &[(name, setting.value.clone())])?;
        text = edits.apply();
    }
    parse(&text)?;
    Ok(text)
}

fn table_at<'a>(root: &'a Table, path: &str) -> Option<&'a Item> {
    let mut names = path.split('.');
    let (_, mut item) = find(root, names.next()?)?;
    for name in names {
        (_, item) = find(item.as_table_like()?, name)?;
    }
    Some(item)
}

/// The packaged file has a line `#name = example` below each key's description. That is where a
/// reader looks for the setting.
fn uncomment(text: &mut String, table: &str, name: &str) -> Result<(), RewriteFailure> {
    let document = parse(text)?;
    let Ok(Form::Header(keys, header_end)) = Form::of(table_at(&document, table), "") else {
        return Ok(());
    };
    if find(keys, name).is_some() {
        return Ok(());
    }
    let rest = &text[header_end..];
    let next_headers = ["\n[", "\n#["].map(|start| rest.find(start).unwrap_or(rest.len()));
    let lines = &rest[..next_headers[0].min(next_headers[1])];
    if let Some(at) = lines.find(&format!("\n#{name} = ")) {
        let mut changed = text.clone();
        changed.remove(header_end + at + 1);
        // An operator's own comment need not be TOML.
        if parse(&changed).is_ok() {
            *text = changed;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_setting_takes_the_place_of_its_example_in_its_own_table() {
        let text = "[a]\n# About x.\n#x = 1\n\n[b]\n#x = 2\n#y = what?\n";
        let settings = [
            NewSetting::number("b.x", 3),
            NewSetting::boolean("b.y", true),
        ];
        assert_eq!(
            with_settings(text, &settings).unwrap(),
            "[a]\n# About x.\n#x = 1\n\n[b]\ny = true\nx = 3\n#y = what?\n"
        );
    }

    #[test]
    fn any_text_is_read_back_as_it_was_given() {
        let value = "/srv/it's \"100%\" a\\b #$x";
        for text in [
            "",
            "node_id = 1\n",
            "[a.b]\nc = 1\r\n",
            "a.b.c = 1\n",
            "[z]\n",
        ] {
            let text = with_settings(text, &[NewSetting::text("a.b.c", value)]).unwrap();
            assert_eq!(parse(&text).unwrap()["a"]["b"]["c"].as_str(), Some(value));
        }
    }
}
