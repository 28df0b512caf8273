//! Turns the bytes of a file into text. A file is UTF-8, unless a byte order mark says that it is
//! UTF-16, as PowerShell and Notepad write it.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::words;

/// A file has bytes that are no text in its encoding.
#[derive(Debug, thiserror::Error)]
#[error("line {line} has a byte that is not UTF-8 text; save the file as UTF-8")]
pub(crate) struct NotText {
    pub(crate) line: usize,
    pub(crate) column: usize,
}

/// The text of a small file. It keeps the byte order mark, so that a rewritten file keeps it too.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let encoding = Encoding::for_bom(bytes).map_or(UTF_8, |(encoding, _)| encoding);
    let (text, is_malformed) = encoding.decode_without_bom_handling(bytes);
    // No text file has a NUL, but UTF-16 without its byte order mark would pass for UTF-8 with many.
    let is_wrong = |c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER);
    if let Some((before, _)) = text.split_once(is_wrong) {
        let in_line = before.rsplit('\n').next().unwrap_or_default();
        return Err(NotText {
            line: before.matches('\n').count() + 1,
            column: in_line.chars().count() + 1,
        });
    }
    Ok(text.into_owned())
}

/// A PEM file as its parser needs it: UTF-8, with nothing around the lines. Where two files were
/// joined, a byte order mark may be in the middle, and the parser would skip the section behind it.
/// Bytes that are no text do no harm: the parser ignores them between sections, and refuses them inside.
pub fn pem(bytes: &[u8]) -> Vec<u8> {
    let (text, ..) = UTF_8.decode(bytes);
    let text = text.replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.split(['\n', '\r', '\u{feff}']).map(words::trim);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).chain([""]).collect();
    lines.join("\n").into_bytes()
}

/// Reads `file` as UTF-8 without a byte order mark. What is no text in the file's encoding becomes a byte
/// that is not valid UTF-8, so that the caller can say where it is. U+FFFD would pass for text.
pub fn as_utf8(file: impl Read) -> impl BufRead {
    BufReader::new(Utf8Reader {
        file: BufReader::new(file),
        decoder: Some(UTF_8.new_decoder()),
    })
}

/// Needs room for a few characters in each read, which [`BufReader`] gives it.
struct Utf8Reader<R> {
    file: BufReader<R>,
    /// `None` after the end of the file.
    decoder: Option<Decoder>,
}

impl<R: Read> Read for Utf8Reader<R> {
    fn read(&mut self, text: &mut [u8]) -> io::Result<usize> {
        let room = text.len() - 1;
        while let Some(decoder) = &mut self.decoder {
            let bytes = self.file.fill_buf()?;
            let is_end = bytes.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, &mut text[..room], is_end);
            self.file.consume(read);
            if let DecoderResult::Malformed(..) = result {
                text[written] = 0xff;
                return Ok(written + 1);
            }
            if is_end {
                self.decoder = None;
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

/// `text` in each encoding of Unicode, with a byte order mark.
#[cfg(any(test, feature = "testing"))]
pub fn as_windows_saves(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{text}");
    [
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.into(),
    ]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_encoding_of_unicode_gives_the_same_text() {
        for text in ["", "a", "{\"name\": \"Zoë 🦀\"}\r\n"] {
            for saved in as_windows_saves(text) {
                assert_eq!(std::io::read_to_string(as_utf8(&saved[..])).unwrap(), text);
                assert_eq!(decode(&saved).unwrap(), format!("\u{feff}{text}"));
            }
        }
    }

    #[test]
    fn a_byte_of_another_encoding_is_refused_with_its_line() {
        assert_eq!(decode(b"a\nZo\xeb\nb").unwrap_err().line, 2);
        assert_eq!(decode(b"a\0=\x001\0").unwrap_err().column, 2);
        assert_eq!(decode(b"\xff\xfea\0\0\xd8b\0").unwrap_err().line, 1);
    }
}
