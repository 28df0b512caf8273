//! The encodings in which editors and Windows save text.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use super::words;

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// How the characters of a file are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    /// What PowerShell 5 writes for `>`, and Notepad for "Unicode".
    Utf16Le,
    Utf16Be,
    /// One byte for each character. The file does not say which code page it has, so only its ASCII
    /// characters are certain. The others are decoded as ISO 8859-1, which keeps their bytes.
    CodePage,
}

impl Encoding {
    /// By the byte order mark, or by the zero byte of a first character that is ASCII.
    fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }

    /// The reverse of [`decode`]. A character that a code page lacks becomes `?`.
    pub(crate) fn encode(self, text: &str) -> Vec<u8> {
        let byte = |c| u8::try_from(c).unwrap_or(b'?');
        match self {
            Self::Utf8 => text.into(),
            Self::Utf16Le => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Self::Utf16Be => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            Self::CodePage => text.chars().map(byte).collect(),
        }
    }
}

/// The text of a small file, with its byte order mark. [`Encoding::encode`] gives the same bytes.
pub(crate) fn decode(bytes: &[u8]) -> (String, Encoding) {
    let encoding = Encoding::of(bytes);
    let mut text = String::new();
    match transcoded(bytes, encoding).read_to_string(&mut text) {
        Ok(_) => (text, encoding),
        Err(_) => (
            bytes.iter().copied().map(char::from).collect(),
            Encoding::CodePage,
        ),
    }
}

/// A PEM file as its parser needs it: UTF-8, with nothing around the lines. A byte order mark may
/// be in the middle, where two files were joined.
pub(crate) fn pem(bytes: &[u8]) -> Vec<u8> {
    let (text, _) = decode(bytes);
    let text = text.replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.split(['\n', '\r', '\u{feff}']).map(words::trim);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).chain([""]).collect();
    lines.join("\n").into_bytes()
}

/// Reads `file` as UTF-8 without a byte order mark. Bytes that are neither UTF-16 nor valid UTF-8
/// pass unchanged, so that the caller can say where they are.
///
/// # Errors
/// Those of `file`. Reading broken UTF-16 gives [`io::ErrorKind::InvalidData`].
pub(crate) fn as_utf8<'a>(mut file: impl Read + 'a) -> io::Result<impl BufRead + 'a> {
    let start = first_bytes(&mut file)?;
    let encoding = Encoding::of(&start);
    let mut text = transcoded(Cursor::new(start).chain(file), encoding);
    let mut start = first_bytes(&mut text)?;
    if start == BYTE_ORDER_MARK.as_bytes() {
        start.clear();
    }
    Ok(BufReader::new(Cursor::new(start).chain(text)))
}

/// As many bytes as a byte order mark has in UTF-8, unless `file` ends before.
fn first_bytes(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    let length = BYTE_ORDER_MARK.len() as u64;
    file.take(length).read_to_end(&mut start)?;
    Ok(start)
}

fn transcoded<'a>(file: impl Read + 'a, encoding: Encoding) -> Box<dyn Read + 'a> {
    let unit = match encoding {
        Encoding::Utf16Le => u16::from_le_bytes,
        Encoding::Utf16Be => u16::from_be_bytes,
        Encoding::Utf8 | Encoding::CodePage => return Box::new(file),
    };
    Box::new(Utf16Reader {
        file: BufReader::new(file),
        unit,
        decoded: VecDeque::new(),
    })
}

/// Strict, because a replacement character would change the text in silence.
struct Utf16Reader<R> {
    file: BufReader<R>,
    unit: fn([u8; 2]) -> u16,
    decoded: VecDeque<u8>,
}

impl<R: Read> Utf16Reader<R> {
    fn next_char(&mut self) -> io::Result<char> {
        let broken = || io::Error::new(io::ErrorKind::InvalidData, "the text is not valid UTF-16");
        let mut next_unit = || {
            let mut bytes = [0; 2];
            match self.file.read_exact(&mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(broken()),
                read => read.map(|()| (self.unit)(bytes)),
            }
        };
        let first = next_unit()?;
        if let Some(character) = char::from_u32(first.into()) {
            return Ok(character);
        }
        let pair = char::decode_utf16([first, next_unit()?]).next();
        pair.and_then(Result::ok).ok_or_else(broken)
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.len() < buffer.len() && !self.file.fill_buf()?.is_empty() {
            let character = self.next_char()?;
            self.decoded
                .extend(character.encode_utf8(&mut [0; 4]).bytes());
        }
        self.decoded.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<String> {
        io::read_to_string(as_utf8(bytes)?)
    }

    #[test]
    fn every_encoding_of_unicode_gives_the_same_text() {
        for text in ["", "a", "{\"name\": \"Zoë 🦀\"}\r\n"] {
            for encoding in [Encoding::Utf8, Encoding::Utf16Le, Encoding::Utf16Be] {
                for mark in ["", BYTE_ORDER_MARK] {
                    let saved = encoding.encode(&format!("{mark}{text}"));
                    assert_eq!(read(&saved).unwrap(), text, "{encoding:?}");
                }
            }
        }
    }

    #[test]
    fn broken_utf16_is_an_error() {
        for bytes in [&b"a\0b"[..], b"a\0\0\xd8", b"a\0\0\xd8b\0"] {
            let kind = read(bytes).unwrap_err().kind();
            assert_eq!(kind, io::ErrorKind::InvalidData);
        }
    }

    proptest::proptest! {
        #![proptest_config(common::seed::cases(256))]
        #[test]
        fn decoding_and_encoding_keep_every_byte(bytes in proptest::collection::vec(0..=u8::MAX, 0..12)) {
            let (text, encoding) = decode(&bytes);
            assert_eq!(encoding.encode(&text), bytes);
        }
    }
}
