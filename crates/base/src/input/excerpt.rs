//! Shortens a message that quotes its input, which may have megabytes.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};

/// How many characters stay at each end. The end is kept because it says what was expected.
const KEPT_CHARS: usize = 700;

/// The text of `message`, without its middle if it is long. The whole text is never copied.
pub fn excerpt(message: impl fmt::Display) -> String {
    let mut ends = Ends::default();
    // `Ends` does not fail.
    let _ = write!(ends, "{message}");
    let gap = if ends.chars > 2 * KEPT_CHARS {
        "[...]"
    } else {
        ""
    };
    ends.start + gap + &String::from_iter(ends.end)
}

#[derive(Default)]
struct Ends {
    start: String,
    end: VecDeque<char>,
    chars: usize,
}

impl fmt::Write for Ends {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            self.chars += 1;
            if self.chars <= KEPT_CHARS {
                self.start.push(c);
                continue;
            }
            if self.end.len() == KEPT_CHARS {
                self.end.pop_front();
            }
            self.end.push_back(c);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_message_loses_its_middle() {
        let end = "ä".repeat(KEPT_CHARS);
        assert_eq!(excerpt(format!("{end}{end}")), format!("{end}{end}"));
        assert_eq!(excerpt(format!("{end}x{end}")), format!("{end}[...]{end}"));
    }
}
