//! Keeps repeated messages from filling the text log.
//!
//! [`RateLimit`] is for one message that comes again and again. [`ReasonLimit`] is for messages about
//! many subjects, such as peers, that come with a reason each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// Most lines about one subject in the time of a [`ReasonLimit`].
pub(crate) const FEW: usize = 8;

/// Most subjects that are remembered: strangers can come from everywhere.
pub(crate) const MOST_SUBJECTS: usize = 256;

/// Allows one line in each interval, and counts those that it holds back.
#[derive(Debug)]
pub(crate) struct RateLimit {
    interval: Duration,
    last: Option<Instant>,
    held_back: u64,
}

impl RateLimit {
    pub(crate) const fn new(interval: Duration) -> Self {
        Self {
            interval,
            last: None,
            held_back: 0,
        }
    }

    /// Whether the next line may be logged now. If so, returns how many were held back before it.
    pub(crate) fn allow(&mut self) -> Option<u64> {
        if self.last.is_some_and(|at| at.elapsed() < self.interval) {
            self.held_back += 1;
            return None;
        }
        self.last = Some(Instant::now());
        Some(std::mem::take(&mut self.held_back))
    }
}

/// What becomes of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// It says something new: log it.
    New,
    /// The same was logged before.
    Known,
    /// It is new, but so were [`FEW`] others about the same subject.
    TooMany,
}

/// Allows [`FEW`] lines about each subject in a time, and none twice. A subject may come as often as
/// it likes, and may choose a part of the reason.
#[derive(Debug)]
pub(crate) struct ReasonLimit {
    time: Duration,
    subjects: BTreeMap<String, Logged>,
}

/// What was logged about a subject.
#[derive(Debug)]
struct Logged {
    began: Instant,
    lines: usize,
    reasons: BTreeSet<String>,
}

impl ReasonLimit {
    pub(crate) const fn new(time: Duration) -> Self {
        Self {
            time,
            subjects: BTreeMap::new(),
        }
    }

    /// What becomes of a line with this reason. [`Line::New`] counts as logged.
    pub(crate) fn check(&mut self, subject: &str, why: &str) -> Line {
        let time = self.time;
        self.subjects.retain(|_, one| one.began.elapsed() < time);
        if self.subjects.len() >= MOST_SUBJECTS && !self.subjects.contains_key(subject) {
            return Line::TooMany;
        }
        let one = self.subjects.entry(subject.to_owned());
        let one = one.or_insert_with(|| Logged {
            began: Instant::now(),
            lines: 0,
            reasons: BTreeSet::new(),
        });
        let reason = without_digits(why);
        if one.reasons.contains(&reason) {
            return Line::Known;
        }
        if one.lines >= FEW {
            return Line::TooMany;
        }
        one.lines += 1;
        one.reasons.insert(reason);
        Line::New
    }

    /// Has the reasons be new again that were logged about `subject`.
    pub(crate) fn forget(&mut self, subject: &str) {
        if let Some(one) = self.subjects.get_mut(subject) {
            one.reasons.clear();
        }
    }
}

/// A reason without its digits: other times or counts, or a number that a stranger chose, do not make
/// it another reason.
pub(crate) fn without_digits(text: &str) -> String {
    text.chars().filter(|c| !c.is_ascii_digit()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_line_an_interval_says_how_many_were_held_back() {
        let mut limit = RateLimit::new(Duration::from_secs(5));
        assert_eq!(limit.allow(), Some(0));
        assert_eq!([limit.allow(), limit.allow()], [None, None]);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(limit.allow(), Some(2));
        assert_eq!(limit.allow(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn no_reason_comes_twice_and_few_come_in_all() {
        let mut limit = ReasonLimit::new(Duration::from_secs(60));
        assert_eq!(limit.check("a", "at 17"), Line::New);
        assert_eq!(limit.check("a", "at 18"), Line::Known);
        assert_eq!(limit.check("b", "at 18"), Line::New);
        limit.forget("a");
        assert_eq!(limit.check("a", "at 19"), Line::New);
        for n in 2..FEW {
            assert_eq!(limit.check("a", &"x".repeat(n)), Line::New);
        }
        assert_eq!(limit.check("a", "another"), Line::TooMany);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(limit.check("a", "another"), Line::New);
    }
}
