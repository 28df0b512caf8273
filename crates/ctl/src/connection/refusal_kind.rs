//! Classifies a node's error response once, when it arrives. The rest of `aspenctl` decides by
//! [`RefusalKind`].

use aspen_base::protocol::api::responses::{NEWCOMER_DETAIL, NEWCOMER_UNREACHABLE};

/// The cases of an error response that its code alone does not identify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalKind {
    /// The request needs corrupt data, and no other member can answer it.
    DataCorrupt,
    /// The node that is to be added does not answer.
    NewcomerUnreachable,
    Other,
}

impl RefusalKind {
    pub(super) fn parse(status: u16, code: &str, detail: Option<&str>, message: &str) -> Self {
        match (status, code, detail) {
            (500, "data_corrupt", _) => Self::DataCorrupt,
            (503, _, Some(NEWCOMER_DETAIL)) => Self::NewcomerUnreachable,
            // The previous release has only the words.
            (503, _, None) if message.contains(NEWCOMER_UNREACHABLE) => Self::NewcomerUnreachable,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RefusalKind::{self, DataCorrupt, NewcomerUnreachable, Other};

    #[test]
    fn responses_are_classified_by_their_code_and_detail_or_by_the_words_of_the_previous_release() {
        let newcomer = "node 4 cannot be reached. It must run and wait to be added, with";
        let detail = Some("newcomer_unreachable");
        for (status, code, detail, message, kind) in [
            (500, "data_corrupt", None, "any words", DataCorrupt),
            (500, "storage_failed", None, "any words", Other),
            // Another member may answer this one.
            (503, "data_corrupt", None, "any words", Other),
            (503, "not_yet", detail, "any words", NewcomerUnreachable),
            (503, "not_yet", None, newcomer, NewcomerUnreachable),
            (503, "not_yet", None, "node 4 is catching up", Other),
            (400, "bad_request", None, newcomer, Other),
        ] {
            let found = RefusalKind::parse(status, code, detail, message);
            assert_eq!(found, kind, "{status} {code}: {message}");
        }
    }
}
