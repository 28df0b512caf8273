//! Strips what surrounds a value: blanks, line ends, quotes and comments. Docker's and systemd's
//! environment files leave some of these in the value.

use super::invisible::{Invisible, is_invisible};

/// Opening and closing quotes, with those that word processors put in their place.
pub(super) const QUOTES: [(char, char); 5] =
    [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’'), ('„', '“')];

/// Why a text is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// A description of the valid values says all.
    Invalid,
    /// A clause that follows "which" in a message.
    Because(String),
}

impl ParseError {
    pub(super) fn because(cause: &str) -> Self {
        Self::Because(cause.to_owned())
    }

    /// A message that begins with `found`, the text as it may be shown.
    pub fn message(&self, found: &str, expected: &str) -> String {
        match self {
            Self::Invalid => format!("found {found}, expected {expected}"),
            Self::Because(cause) => format!("found {found}, which {cause}; expected {expected}"),
        }
    }
}

/// Without blanks and invisible characters at both ends, such as a byte order mark or a line end.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c| c == ' ' || is_invisible(c))
}

/// Without the comment at its end. As in the shell, `#` begins one only after white space.
pub(crate) fn without_comment(text: &str) -> &str {
    let mut parts = text.match_indices('#').map(|(at, _)| &text[..at]);
    let before = parts.find(|before| before.ends_with(char::is_whitespace));
    trim(before.unwrap_or(text))
}

/// What stands in one pair of quotes, which a comment may follow; else the whole text. Trimmed.
pub(crate) fn unquoted(text: &str) -> &str {
    let text = trim(text);
    let inside = QUOTES.iter().find_map(|(open, close)| {
        let (inside, rest) = text.strip_prefix(*open)?.split_once(*close)?;
        without_comment(rest).is_empty().then_some(inside)
    });
    trim(inside.unwrap_or(text))
}

/// Refuses an invisible character, which nobody could find in a message about something else.
pub fn visible(text: &str) -> Result<&str, ParseError> {
    match Invisible::find(text) {
        Some(invisible) => Err(ParseError::Because(invisible.to_string())),
        None => Ok(text),
    }
}

/// The value in `text`, for kinds of values that have neither quotes nor comments in them.
pub fn bare(text: &str) -> &str {
    without_comment(unquoted(text))
}

/// `word` without any character that [`bare`] could take for a blank, a quote or the start of a
/// comment. So [`bare`] leaves such words as they are, in whatever order they are joined.
pub(crate) fn plain(word: &str) -> String {
    let is_quote = |c| QUOTES.iter().any(|&(open, close)| c == open || c == close);
    word.replace(
        |c: char| c == ' ' || c == '#' || is_quote(c) || is_invisible(c),
        "",
    )
}

/// A name in the spelling that Aspen uses: lower case, with `_` for `-`.
pub(crate) fn name(text: &str) -> String {
    trim(text).to_ascii_lowercase().replace('-', "_")
}

/// A truth value in the words of TOML, YAML, Python or systemd.
pub(crate) fn boolean(text: &str) -> Result<bool, ParseError> {
    match name(text).as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(ParseError::Invalid),
    }
}

/// Whether `text` has a variable of a shell, of Windows or of a template in it.
pub(super) fn has_variable(text: &str) -> bool {
    let is_name = |text: &str| {
        let is_part = |c: char| c.is_ascii_alphabetic() || c == '_';
        text.len() > 1 && text.chars().all(is_part)
    };
    let in_percent_signs = text.split('/').any(|part| {
        let inside = part.strip_prefix('%').and_then(|rest| rest.split_once('%'));
        inside.is_some_and(|(name, _)| is_name(name))
    });
    in_percent_signs || ["${", "$(", "{{", "<%"].iter().any(|it| text.contains(it))
}
