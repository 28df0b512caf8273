//! Finds invisible characters in paths, names, addresses and tokens.

use std::fmt;

/// An invisible character in a path, name, address or token. It may come from an editor, from text
/// copied from a web page, or from Windows line ends. A path with such a character names the wrong
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invisible {
    character: char,
    /// "begins with", "contains" or "ends in".
    place: &'static str,
}

impl Invisible {
    /// The first invisible character in `text`. A plain space counts only at the start or the end.
    pub fn find(text: &str) -> Option<Self> {
        let last = text.chars().count().saturating_sub(1);
        let mut all = text.chars().enumerate();
        let (at, character) =
            all.find(|(at, c)| is_invisible(*c) || (*c == ' ' && (*at == 0 || *at == last)))?;
        let place = match at {
            _ if at == last => "ends in",
            0 => "begins with",
            _ => "contains",
        };
        Some(Self { character, place })
    }
}

/// Describes the character, as a clause that follows "which" in a message.
impl fmt::Display for Invisible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { character, place } = *self;
        let code = u32::from(character);
        write!(
            f,
            "{place} the invisible character {character:?} (U+{code:04X})"
        )
    }
}

/// A clause for the message about a syntax error at `offset` in `text`; empty unless that line has an
/// invisible character beyond ASCII, or text without quotes that begins like a number. A parser reports
/// both as some other mistake.
pub(crate) fn hint_for_line(text: &str, offset: usize) -> String {
    let (before, after) = text.split_at_checked(offset).unwrap_or_default();
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    let value_start = before[line_start..]
        .rfind('=')
        .map(|at| line_start + at + 1);
    let is_unquoted = value_start.is_some_and(|at| {
        let value = text[at..].trim_start_matches([' ', '\t', '[']);
        value.starts_with(|c: char| c.is_ascii_digit() || c == ':')
    });
    let otherwise = if is_unquoted {
        "; an address, or a number with a unit, needs quotes"
    } else {
        ""
    };
    let before = before.trim_start_matches('\u{feff}').chars().rev();
    let is_in_line = |c: &char| *c != '\n';
    let mut line = after
        .chars()
        .take_while(is_in_line)
        .chain(before.take_while(is_in_line));
    let found = line.find(|c| !c.is_ascii() && is_invisible(*c));
    found.map_or(otherwise.to_owned(), |character| {
        let place = "contains";
        format!("; the line {}", Invisible { character, place })
    })
}

/// Whether `c` is a control character, white space other than the plain space, or a character that
/// Unicode does not render (`Default_Ignorable_Code_Point` in
/// <https://www.unicode.org/Public/UCD/latest/ucd/DerivedCoreProperties.txt>).
pub(crate) fn is_invisible(c: char) -> bool {
    let ignorable = matches!(c,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}'
        | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}'
        | '\u{ffa0}' | '\u{fff0}'..='\u{fff8}' | '\u{1bca0}'..='\u{1bca3}'
        | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}');
    c.is_control() || (c.is_whitespace() && c != ' ') || ignorable
}
