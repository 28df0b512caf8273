//! Reads tokens and secrets. No error or warning from this module includes the secret.

use std::io::{self, Read};
use std::path::Path;

use super::{encoding, words};

/// The maximum number of bytes that are read from a secret's file. A valid secret is much shorter.
const MAX_FILE: u64 = 4096;
/// How paths of secrets begin. `/` alone is not enough: base64 may begin with it.
const PATH_STARTS: [&str; 10] = [
    "/run/", "/etc/", "/var/", "/srv/", "/opt/", "/home/", "./", "~/", "@/", "file:",
];
/// What examples have in place of a secret, without `-` and `_`.
const PLACEHOLDERS: [&str; 5] = [
    "changeme",
    "replaceme",
    "placeholder",
    "yourtoken",
    "yoursecret",
];

/// The text of a secret's file, trimmed.
pub fn read(file: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.take(MAX_FILE).read_to_end(&mut bytes)?;
    let text = encoding::decode(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(words::trim(&text).to_owned())
}

/// Why `text` is probably not the secret that was meant: a clause that follows "which".
#[allow(clippy::disallowed_methods)] // only looks
pub(crate) fn warning(text: &str) -> Option<&'static str> {
    let is_path = PATH_STARTS.iter().any(|start| text.starts_with(start))
        || text.starts_with('/') && Path::new(text).exists();
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
    let letters = words::name(text).replace('_', "");
    let is_placeholder = words::has_variable(text)
        || text.strip_prefix('$').is_some_and(is_name)
        || text.starts_with('<') && text.ends_with('>')
        || PLACEHOLDERS.iter().any(|word| letters.contains(word));
    match (is_path, is_placeholder) {
        (true, _) => Some("looks like the path of a file"),
        (_, true) => Some("looks like a placeholder that nothing has replaced"),
        _ => None,
    }
}
