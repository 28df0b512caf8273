//! The events that an operator may want to find, each with its own 128-bit
//! `MESSAGE_ID` that never changes.
//!
//! `journalctl ASPEN_EVENT=NAME` finds them, and so does their id. `journalctl -x` explains them with
//! the text in `systemd/aspen.catalog`, whose `@FIELD@` references are filled from the fields of the
//! event. So code that emits an event passes the event's constant and the fields listed there. Text
//! output omits the id and these fields, so the message must contain their values too:
//!
//! ```
//! use aspen_base::telemetry::events;
//!
//! let (keys, milliseconds) = (1234_u64, 87_u64);
//! tracing::info!(
//!     target: "aspen::migration",
//!     MESSAGE_ID = events::MIGRATION_PHASE,
//!     ASPEN_PHASE = "copy",
//!     ASPEN_KEYS = keys,
//!     ASPEN_DURATION_MS = milliseconds,
//!     "Copied {keys} keys in {milliseconds} ms",
//! );
//! ```
//!
//! The rules:
//!
//! - A message is one line. A line break comes out as `\n`.
//! - In a field, write a path as `%path.display()`, and an error with `%`.
//! - At the levels info, warn and error, never log a stored key, a stored value or a token.

use crate::config::values::Backend;

/// One event: its name, its `MESSAGE_ID`, and its other journal fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalEvent {
    /// The name of the constant in this module.
    pub name: &'static str,
    /// The `MESSAGE_ID`: 32 lower-case hexadecimal digits.
    pub id: &'static str,
    /// The fields that an entry in the catalog may refer to.
    pub fields: &'static [&'static str],
}

include!(concat!(env!("OUT_DIR"), "/events.rs"));

/// Emits the line by which operators see that the configured backend is in
/// use: `INFO aspen::raft: Storage backend initialized: sqlite`.
pub fn storage_initialized(backend: Backend) {
    tracing::info!(
        target: "aspen::raft",
        MESSAGE_ID = STORAGE_INITIALIZED,
        ASPEN_STORAGE = backend.name(),
        "Storage backend initialized: {backend}",
    );
}

/// Emits the line by which operators see that the state machine is loaded:
/// `INFO aspen::raft: State machine loaded: last_applied=1234`.
///
/// `last_applied` is the index of the last entry applied. A node that has
/// applied no entry logs `last_applied=none`: index 0 is an entry like any other.
pub fn state_machine_loaded(last_applied: Option<u64>) {
    let shown = last_applied.map_or_else(|| "none".to_owned(), |index| index.to_string());
    tracing::info!(
        target: "aspen::raft",
        MESSAGE_ID = STATE_MACHINE_LOADED,
        ASPEN_LAST_APPLIED = last_applied,
        "State machine loaded: last_applied={shown}",
    );
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    const CATALOG: &str = include_str!("../../../../systemd/aspen.catalog");

    /// One entry of the catalog: its header fields, and the text below them.
    #[derive(Default)]
    struct Entry {
        header: BTreeMap<String, String>,
        text: String,
    }

    /// Reads the catalog as systemd does: an entry begins at `-- ID` after an
    /// empty line, its header ends at the next empty line, `#` is a comment.
    fn catalog() -> Vec<(String, Entry)> {
        let mut entries: Vec<(String, Entry)> = Vec::new();
        let (mut after_empty, mut in_header) = (true, false);
        for line in CATALOG.lines().filter(|line| !line.starts_with('#')) {
            if let Some(id) = line.strip_prefix("-- ").filter(|_| after_empty) {
                entries.push((id.to_owned(), Entry::default()));
                in_header = true;
            } else if let Some((_, entry)) = entries.last_mut() {
                if in_header && !line.is_empty() {
                    let (name, value) = line.split_once(": ").expect("a header line");
                    entry.header.insert(name.to_owned(), value.to_owned());
                } else {
                    in_header = false;
                    entry.text.push_str(line);
                    entry.text.push('\n');
                }
            }
            after_empty = line.is_empty();
        }
        entries
    }

    #[test]
    fn ids_are_128_bits_and_no_two_are_the_same() {
        let ids: BTreeSet<_> = ALL.iter().map(|event| event.id).collect();
        assert_eq!(ids.len(), ALL.len());
        for event in ALL {
            assert_eq!(event.id.len(), 32, "{}", event.name);
            let lower = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
            assert!(event.id.bytes().all(lower), "{}", event.name);
        }
    }

    #[test]
    fn every_catalog_entry_says_what_happened_and_what_to_do() {
        for (id, entry) in catalog() {
            let header: Vec<_> = entry.header.keys().map(String::as_str).collect();
            assert_eq!(
                header,
                ["Defined-By", "Documentation", "Subject", "Support"],
                "{id}"
            );
            assert_eq!(entry.header["Defined-By"], "Aspen", "{id}");
            let paragraphs = entry.text.trim().split("\n\n").count();
            assert!(paragraphs >= 2, "{id}: an explanation, then what to do");
            assert!(entry.text.lines().all(|line| line.len() <= 80), "{id}");
        }
    }

    #[test]
    fn catalog_entries_refer_only_to_fields_that_their_event_carries() {
        for ((id, entry), event) in catalog().into_iter().zip(ALL) {
            let all = format!("{}\n{}", entry.header["Subject"], entry.text);
            let pieces: Vec<_> = all.split('@').collect();
            assert_eq!(pieces.len() % 2, 1, "{id}: an unpaired @");
            for field in pieces.iter().skip(1).step_by(2) {
                assert!(
                    event.fields.contains(field),
                    "{} does not carry {field}",
                    event.name
                );
            }
        }
    }

    #[test]
    fn the_lines_of_the_guide_are_emitted_as_written() {
        let lines = crate::telemetry::testing::text_of("info", || {
            storage_initialized(crate::config::values::Backend::Sqlite);
            state_machine_loaded(Some(1234));
            state_machine_loaded(None);
        });
        assert_eq!(
            lines,
            [
                " INFO aspen::raft: Storage backend initialized: sqlite",
                " INFO aspen::raft: State machine loaded: last_applied=1234",
                " INFO aspen::raft: State machine loaded: last_applied=none",
            ]
        );
    }
}
