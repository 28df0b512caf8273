//! Limits how many pairs or values one read returns. All backends use this code.

use std::ops::Bound;

use super::{PairPage, Range};
use aspen_base::model::limits::MAX_KEY_BYTES;

/// A page ends once it exceeds this size, even if its last key is too long for a client to send as
/// `after`.
const HARD_LIMIT_BYTES: usize = 8 << 20;

/// A read stops after this many bytes of values; the other keys need another call.
pub(super) const VALUES_BYTES: usize = 1 << 20;

/// The values of the leading `keys`, until they total [`VALUES_BYTES`].
pub(super) fn values<E>(
    keys: &[String],
    mut get: impl FnMut(&str) -> Result<Option<String>, E>,
) -> Result<Vec<Option<String>>, E> {
    let (mut values, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for key in keys {
        if bytes >= VALUES_BYTES {
            break;
        }
        let value = get(key)?;
        bytes += value.as_ref().map_or(0, String::len);
        values.push(value);
    }
    Ok(values)
}

/// A page being filled with rows in key order.
pub(super) struct Collector<'a> {
    range: &'a Range,
    page: PairPage,
    bytes: usize,
}

impl<'a> Collector<'a> {
    pub(super) fn new(range: &'a Range) -> Self {
        Self {
            range,
            page: PairPage::default(),
            bytes: 0,
        }
    }

    /// Where the scan begins. The scan has no upper bound, because some prefixes, such as
    /// `"\u{10FFFF}"`, have no next string that could be the bound. Instead, [`offer`](Self::offer)
    /// ends the scan at the first key without the prefix.
    pub(super) fn start(range: &Range) -> Bound<&str> {
        match &range.after {
            Some(after) if *after >= range.prefix => Bound::Excluded(after),
            _ => Bound::Included(&range.prefix),
        }
    }

    /// Offers the next row to the page. Returns false when the scan should stop.
    pub(super) fn offer(&mut self, key: &str, value: &str) -> bool {
        if !key.starts_with(&self.range.prefix) {
            return false;
        }
        let bytes = self.bytes + key.len() + value.len();
        // To get the next page, a client sends the last key of this page in a URL. A key of legacy
        // data may be too long for that, so a page does not end at such a key.
        let last = self.page.pairs.last();
        let may_end = last.is_none_or(|(key, _)| key.len() <= MAX_KEY_BYTES);
        let is_full = self.page.pairs.len() >= self.range.limit
            || last.is_some() && bytes > self.range.max_bytes;
        if may_end && is_full || self.bytes > HARD_LIMIT_BYTES {
            self.page.more = true;
            return false;
        }
        self.bytes = bytes;
        self.page.pairs.push((key.to_owned(), value.to_owned()));
        true
    }

    pub(super) fn finish(self) -> PairPage {
        self.page
    }
}

/// A page being filled with the rows of a file, and with newer changes that take their place.
pub(super) struct Merger<'a, S, I> {
    page: Collector<'a>,
    /// The next change: a key, and its value or `None` if it was deleted.
    change: Option<(S, Option<S>)>,
    later_changes: I,
}

impl<'a, S, E, I> Merger<'a, S, I>
where
    S: AsRef<str>,
    I: Iterator<Item = Result<(S, Option<S>), E>>,
{
    /// `changes` are in key order, from the [start](Collector::start) of `range` on.
    pub(super) fn new(range: &'a Range, mut changes: I) -> Result<Self, E> {
        Ok(Self {
            page: Collector::new(range),
            change: changes.next().transpose()?,
            later_changes: changes,
        })
    }

    /// Takes the file's next row, or `None` at its end. Offers the page all changes up to that row's key,
    /// and then the row itself, unless a change has replaced or deleted it. Returns false when the scan
    /// should stop.
    pub(super) fn offer(&mut self, row: Option<(&str, &str)>) -> Result<bool, E> {
        let is_due = |(key, _): &mut (S, _)| row.is_none_or(|row| key.as_ref() <= row.0);
        while let Some((key, value)) = self.change.take_if(is_due) {
            self.change = self.later_changes.next().transpose()?;
            let key = key.as_ref();
            let takes_more = match value {
                Some(value) => self.page.offer(key, value.as_ref()),
                None => key.starts_with(&self.page.range.prefix),
            };
            if !takes_more || row.is_some_and(|row| row.0 == key) {
                return Ok(takes_more);
            }
        }
        Ok(row.is_some_and(|(key, value)| self.page.offer(key, value)))
    }

    pub(super) fn finish(self) -> PairPage {
        self.page.finish()
    }
}
