//! Recognises an unknown name that was meant to protect the API. A legacy unit skips other unknown names,
//! but a node that skipped one of these would serve with open keys.

use strsim::damerau_levenshtein;

const PROTECTIONS: [&str; 6] = ["token", "secret", "password", "clients", "auth", "tls"];
/// The other words in the names that operators give such variables.
const QUALIFIERS: [&str; 13] = [
    "aspen",
    "node",
    "http",
    "api",
    "cluster",
    "admin",
    "second",
    "access",
    "bearer",
    "file",
    "cert",
    "certificate",
    "key",
];

/// `path` is a key of a file, with its tables.
pub(crate) fn is_protective_key(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    path.split('.')
        .any(|part| damerau_levenshtein(part, "http") <= 1)
        || words(&path).any(is_protection)
}

/// Whether a file that is no valid TOML may have been meant to set such a key.
pub(crate) fn may_have_protective_key(text: &str) -> bool {
    let lines = text.split(['\n', '\r']).map(str::trim_ascii);
    let mut settings = lines.filter(|line| !line.starts_with('#'));
    text.contains('\0') || settings.any(|line| is_protective_key(line.trim_matches(['[', ']'])))
}

/// The unit's hooks have the same variables, so `ASPEN_VAULT_TOKEN` may be theirs.
pub(crate) fn is_protective_variable(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    words(&name).any(is_protection)
        && words(&name).all(|word| is_protection(word) || QUALIFIERS.contains(&word))
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    let words = name.split(|character: char| !character.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty())
}

/// Allows one typing error, except in a short name: `auto` is that close to `auth`.
fn is_protection(word: &str) -> bool {
    let is_meant = |name: &&str| damerau_levenshtein(word, name) <= usize::from(name.len() > 4);
    PROTECTIONS.iter().any(is_meant)
}
