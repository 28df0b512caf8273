//! Changes the backend that a script, a unit or an environment file chooses.

/// The names that a node takes for redb.
const REDB_NAMES: [&str; 3] = ["redb", "persistent", "disk"];

pub(in crate::host) fn chooses_redb(text: &str) -> bool {
    with_sqlite(text.as_bytes()) != text.as_bytes()
}

/// [`with_sqlite`] for text.
pub(in crate::host) fn text_with_sqlite(text: String) -> String {
    String::from_utf8(with_sqlite(text.as_bytes())).unwrap_or(text)
}

/// Replaces redb by sqlite after the variable or the flag that chooses the backend. The text may have
/// any encoding that extends ASCII.
pub(in crate::host) fn with_sqlite(text: &[u8]) -> Vec<u8> {
    let mut result = Vec::new();
    let mut rest = text;
    while let Some((first, after_first)) = rest.split_first() {
        let after_name =
            after_word(rest, "storage_backend").or(after_word(rest, "storage-backend"));
        let Some(after_name) = after_name else {
            result.push(*first);
            rest = after_first;
            continue;
        };
        let gap = after_name
            .iter()
            .take_while(|it| b" =\"'".contains(it))
            .count();
        let value = &after_name[gap..];
        result.extend(&rest[..rest.len() - value.len()]);
        rest = value;
        if let Some(after_value) = REDB_NAMES.iter().find_map(|name| after_word(value, name)) {
            result.extend(b"sqlite");
            rest = after_value;
        }
    }
    result
}

/// What follows `word` at the beginning of `text`, in any case.
fn after_word<'a>(text: &'a [u8], word: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(word.len())?;
    start.eq_ignore_ascii_case(word.as_bytes()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_value_of_the_backend_changes() {
        for (text, expected) in [
            (
                "ASPEN_STORAGE_BACKEND=redb A=redb",
                "ASPEN_STORAGE_BACKEND=sqlite A=redb",
            ),
            (
                "ASPEN_CLUSTER__STORAGE_BACKEND = 'Disk'\r\n",
                "ASPEN_CLUSTER__STORAGE_BACKEND = 'sqlite'\r\n",
            ),
            (
                "x --storage-backend redb /redb",
                "x --storage-backend sqlite /redb",
            ),
            (
                "${ASPEN_STORAGE_BACKEND:-redb} ü",
                "${ASPEN_STORAGE_BACKEND:-redb} ü",
            ),
        ] {
            assert_eq!(text_with_sqlite(text.into()), expected);
        }
    }
}
