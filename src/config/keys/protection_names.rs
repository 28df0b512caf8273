//! Recognises an unknown name that was meant to protect the API. A legacy unit skips other unknown names,
//! but a node that skipped one of these would serve with open keys.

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
    path.split('.').any(|part| is_spelling_of(part, "http")) || words(&path).any(is_protection)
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

fn is_protection(word: &str) -> bool {
    PROTECTIONS.iter().any(|name| is_spelling_of(word, name))
}

/// Allows one typing error. Too many words are that close to one of three letters.
fn is_spelling_of(word: &str, name: &str) -> bool {
    strsim::damerau_levenshtein(word, name) <= usize::from(name.len() > 3)
}
