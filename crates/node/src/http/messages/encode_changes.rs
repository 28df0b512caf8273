//! Encodes [`Changes`](aspen_base::protocol::api::watch::Changes) piece by piece, straight from the
//! history. So a watcher that does not read holds one piece, however large the values are.

use std::io::{self, Write as _};

use crate::raft::ChangeBatch;
use aspen_base::telemetry::counters;

/// A piece ends at about this size.
const PIECE_BYTES: usize = 16 << 10;

/// The pieces of one response or event. They end in an error if a change has left the history.
pub(crate) struct ChangePieces {
    batch: ChangeBatch,
    /// Begins the first piece.
    head: String,
    /// Ends the last piece; `None` after it.
    tail: Option<String>,
    /// The change to go on with, and how many bytes of its value are done.
    position: (usize, usize),
    has_ttls: bool,
}

impl ChangePieces {
    pub(crate) fn json(batch: ChangeBatch) -> Self {
        let head = format!("{{\"index\":{},\"changes\":[", batch.index);
        Self {
            batch,
            head,
            tail: Some("]}".to_owned()),
            position: (0, 0),
            has_ttls: false,
        }
    }

    /// Without changes the event has a type of its own, so it does not reach a client's `onmessage`.
    pub(crate) fn event(batch: ChangeBatch, other_fields: &str) -> Self {
        let (index, json) = (batch.index, Self::json(batch));
        let kind = if json.batch.changes.is_empty() {
            "event: progress\n"
        } else {
            ""
        };
        let head = format!("{other_fields}{kind}data: {}", json.head);
        let tail = Some(format!("]}}\nid: {index}\n\n"));
        Self { head, tail, ..json }
    }

    pub(crate) fn with_ttls(self) -> Self {
        let has_ttls = true;
        Self { has_ttls, ..self }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.tail.is_none()
    }

    pub(crate) fn next_piece(&mut self) -> io::Result<Vec<u8>> {
        let mut out = std::mem::take(&mut self.head).into_bytes();
        while out.len() < PIECE_BYTES {
            let (n, from) = self.position;
            let Some(change) = self.batch.changes.get(n) else {
                out.extend(self.tail.take().unwrap_or_default().bytes());
                break;
            };
            let change = change
                .upgrade()
                .ok_or_else(|| io::Error::other("a watcher is too slow"))?;
            if from == 0 {
                out.extend(if n == 0 { "{\"key\":" } else { ",{\"key\":" }.bytes());
                serde_json::to_writer(&mut out, &change.key)?;
                out.extend(b",\"value\":");
            }
            let value = change.value.as_deref();
            let to = value.map_or(0, |value| value.ceil_char_boundary(from + PIECE_BYTES));
            // A part of a value is encoded as a string, and loses the quotes where it is joined.
            let opening_quote = out.len();
            serde_json::to_writer(&mut out, &value.map(|value| &value[from..to]))?;
            if from > 0 {
                out.remove(opening_quote);
            }
            if to < value.map_or(0, str::len) {
                out.pop();
                self.position = (n, to);
            } else {
                if self.has_ttls
                    && let Some(ttl) = change.ttl
                {
                    write!(out, ",\"ttl\":{ttl}")?;
                }
                write!(out, ",\"index\":{}}}", change.index)?;
                counters::CHANGES_SENT.inc();
                self.position = (n + 1, 0);
            }
        }
        Ok(out)
    }
}

impl Iterator for ChangePieces {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.is_done()).then(|| self.next_piece())
    }
}
