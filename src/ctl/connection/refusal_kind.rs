//! Classifies a node's error response once, when it arrives.
//!
//! Released error codes cannot be split, so some cases differ only in their messages. The rest of
//! `aspenctl` decides by [`RefusalKind`].

use crate::protocol::api::corruption::CORRUPT;
use crate::protocol::api::responses::NEWCOMER_UNREACHABLE;

/// The cases of an error response that its code alone does not identify in every release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalKind {
    /// The request needs corrupt data, and no other member can answer it.
    DataCorrupt,
    /// The node that is to be added does not answer.
    NewcomerUnreachable,
    Other,
}

impl RefusalKind {
    pub(super) fn parse(status: u16, code: &str, message: &str) -> Self {
        match (status, code) {
            (500, "data_corrupt") => Self::DataCorrupt,
            (500, _) if message.starts_with(CORRUPT) => Self::DataCorrupt,
            (503, _) if message.contains(NEWCOMER_UNREACHABLE) => Self::NewcomerUnreachable,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RefusalKind::{self, DataCorrupt, NewcomerUnreachable, Other};

    #[test]
    fn responses_are_classified_by_their_code_or_by_the_words_of_released_nodes() {
        let corrupt = "the state machine is damaged (a flipped bit)";
        let newcomer = "node 4 cannot be reached. It must run and wait to be added, with";
        for (status, code, message, kind) in [
            (500, "data_corrupt", "any words", DataCorrupt),
            (500, "storage_failed", corrupt, DataCorrupt),
            (500, "storage_failed", "the state machine failed", Other),
            // Another member may answer this one.
            (503, "data_corrupt", corrupt, Other),
            (503, "not_yet", newcomer, NewcomerUnreachable),
            (503, "not_yet", "node 4 is catching up", Other),
            (400, "bad_request", newcomer, Other),
        ] {
            let found = RefusalKind::parse(status, code, message);
            assert_eq!(found, kind, "{status} {code}: {message}");
        }
    }
}
