//! Makes TOML of a file that is nearly TOML: one with `True` from a template, a value without
//! quotes, or the quotes and blanks of a web page.

use toml_edit::{Document, Value};

use crate::input::words;

/// The file is parsed again after each line, so their number needs a limit.
const MAX_REPAIRS: usize = 1000;

/// `text`, with each line that the parser refuses tidied, up to the first that cannot be. Valid
/// TOML stays as it is, and so does the number of lines.
pub(crate) fn repaired(text: &str) -> String {
    let mut text = text.to_owned();
    if !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    for _ in 0..MAX_REPAIRS {
        let Some(error) = Document::parse(text.as_str()).err() else {
            break;
        };
        let at = error.span().map_or(text.len(), |span| span.start);
        let Some((before, after)) = text.split_at_checked(at) else {
            break;
        };
        let start = before.rfind('\n').map_or(0, |end| end + 1);
        let end = at + after.find('\n').unwrap_or(after.len());
        let line = &text[start..end];
        let (content, line_end) = line.strip_suffix('\r').map_or((line, ""), |it| (it, "\r"));
        match tidied(content) {
            Some(tidy) => text.replace_range(start..end, &(tidy + line_end)),
            None => break,
        }
    }
    text
}

/// `None` if there is nothing to tidy.
fn tidied(line: &str) -> Option<String> {
    let trimmed = words::trim(line);
    let quoted = trimmed.split_once('=').and_then(|(key, rest)| {
        let rest = words::trim(rest);
        let value = words::without_comment(rest);
        let comment = rest.strip_prefix(value)?;
        Some(format!(
            "{} = {}{comment}",
            words::trim(key),
            quoted(value)?
        ))
    });
    let tidy = quoted.unwrap_or_else(|| trimmed.to_owned());
    // An error elsewhere in the line keeps its column.
    (tidy.trim_matches(' ') != line.trim_matches(' ') && Document::parse(&*tidy).is_ok())
        .then_some(tidy)
}

/// `value` as TOML. `None` if it may be more than a word: a list, a template, or a comment.
fn quoted(value: &str) -> Option<String> {
    if value.parse::<Value>().is_ok() {
        return Some(value.to_owned());
    }
    let text = words::unquoted(value);
    let is_plain = !text.is_empty() && !text.contains(['"', '\'', '\\', '#', '{', '[', ';']);
    is_plain.then(|| Value::from(text).to_string())
}
