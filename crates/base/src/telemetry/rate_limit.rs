//! Keeps repeated messages from filling the text log.
//!
//! [`RateLimit`] is for one message that comes again and again. [`ReasonLimit`] is for messages
//! that each give a reason and are about one of many subjects, such as peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// The maximum number of lines about one subject in one interval of a [`ReasonLimit`].
pub const MAX_LINES_PER_SUBJECT: usize = 8;

/// The maximum number of remembered subjects: unknown hosts can connect from any address.
pub const MAX_SUBJECTS: usize = 256;

/// Allows one line in each interval, and counts the lines that it suppresses.
#[derive(Debug)]
pub struct RateLimit {
    interval: Duration,
    last: Option<Instant>,
    suppressed: u64,
}

impl RateLimit {
    pub const fn new(interval: Duration) -> Self {
        Self {
            interval,
            last: None,
            suppressed: 0,
        }
    }

    /// Returns `None` if the line must be suppressed. Otherwise begins a new interval, and returns
    /// how many lines were suppressed in the previous one.
    pub fn allow(&mut self) -> Option<u64> {
        if self.last.is_some_and(|at| at.elapsed() < self.interval) {
            self.suppressed += 1;
            return None;
        }
        self.last = Some(Instant::now());
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The decision whether to log a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogDecision {
    /// The reason is new for this subject: log the line.
    New,
    /// The reason was already logged for this subject in this interval. Digits are not compared.
    Known,
    /// The reason is new, but [`MAX_LINES_PER_SUBJECT`] or [`MAX_SUBJECTS`] is reached.
    TooMany,
}

/// Allows [`MAX_LINES_PER_SUBJECT`] lines about each subject in one interval, each reason once.
/// The limit is needed because a subject, such as an unknown host, can cause any number of messages
/// and can choose a part of their text.
#[derive(Debug)]
pub struct ReasonLimit {
    interval: Duration,
    subjects: BTreeMap<String, Logged>,
}

/// What was logged about a subject in its current interval.
#[derive(Debug)]
struct Logged {
    began: Instant,
    lines: usize,
    reasons: BTreeSet<String>,
}

impl ReasonLimit {
    pub const fn new(interval: Duration) -> Self {
        Self {
            interval,
            subjects: BTreeMap::new(),
        }
    }

    /// Decides whether to log a line with this reason. [`LogDecision::New`] counts as logged.
    pub fn check(&mut self, subject: &str, cause: &str) -> LogDecision {
        let interval = self.interval;
        self.subjects
            .retain(|_, logged| logged.began.elapsed() < interval);
        if self.subjects.len() >= MAX_SUBJECTS && !self.subjects.contains_key(subject) {
            return LogDecision::TooMany;
        }
        let logged = self.subjects.entry(subject.to_owned());
        let logged = logged.or_insert_with(|| Logged {
            began: Instant::now(),
            lines: 0,
            reasons: BTreeSet::new(),
        });
        let reason = without_digits(cause);
        if logged.reasons.contains(&reason) {
            return LogDecision::Known;
        }
        if logged.lines >= MAX_LINES_PER_SUBJECT {
            return LogDecision::TooMany;
        }
        logged.lines += 1;
        logged.reasons.insert(reason);
        LogDecision::New
    }

    /// Forgets the reasons that were logged about `subject`, so that they count as new again. The
    /// lines still count towards [`MAX_LINES_PER_SUBJECT`].
    pub fn forget(&mut self, subject: &str) {
        if let Some(logged) = self.subjects.get_mut(subject) {
            logged.reasons.clear();
        }
    }
}

/// Removes the digits from a reason. Two reasons then count as the same if they differ only in
/// times, counts, or a number that an unknown host chose.
pub fn without_digits(text: &str) -> String {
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
        assert_eq!(limit.check("a", "at 17"), LogDecision::New);
        assert_eq!(limit.check("a", "at 18"), LogDecision::Known);
        assert_eq!(limit.check("b", "at 18"), LogDecision::New);
        limit.forget("a");
        assert_eq!(limit.check("a", "at 19"), LogDecision::New);
        for n in 2..MAX_LINES_PER_SUBJECT {
            assert_eq!(limit.check("a", &"x".repeat(n)), LogDecision::New);
        }
        assert_eq!(limit.check("a", "another"), LogDecision::TooMany);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(limit.check("a", "another"), LogDecision::New);
    }
}
