//! Decides what a request does after a round in which every endpoint has failed.
//!
//! The decision reads no clock and changes nothing, so the table in the tests covers every case.

use std::time::Duration;

use super::cause::{Cause, SilenceKind};
use crate::Error;

/// The pause before all nodes are asked again.
pub(crate) const PAUSE: Duration = Duration::from_millis(250);
/// A failure that is shorter than this may be an election, and is not worth telling anyone about.
const ELECTION: Duration = Duration::from_secs(3);

/// Who sends a request, and what for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// An application's call outlasts a restart of all nodes.
    Application,
    /// A mirror reports an outage early, because its keys may be out of date.
    Mirror,
    /// The user of a command wants to know at once if no node runs.
    CommandRead,
    /// The same for a change without an idempotency key, such as a leadership transfer.
    CommandAction,
    /// A write with an idempotency key outlasts a restart, and says why it takes so long.
    CommandWrite,
    /// A command that expects restarts, such as a watch, outlasts them quietly.
    CommandWait,
}

/// How a round has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// No endpoint accepted a connection, or responded in the usual time.
    Unreachable,
    /// A connection was closed before its response was complete. A load balancer does that when it finds
    /// a node down, and sends the next connection to another node.
    Dropped,
    /// An attempt has timed out, but had less than the usual time.
    CutShort,
    /// A 502, 503 or 504: there is no leader, or a node starts or stops.
    Unavailable,
    /// Like `Unavailable`, but the caller knows that only an election would be worth waiting for.
    Hopeless,
    /// Another round would end in the same way.
    Permanent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    GiveUp,
    Retry,
    /// Tell the user why the request takes so long, unless that was done before.
    RetryWithNotice,
}

impl Failure {
    /// `error` is the most informative one of the round.
    pub(super) fn of(error: &Error, was_hurried: bool) -> Self {
        match &error.cause {
            Cause::Refused {
                status: 502..=504, ..
            } => Self::Unavailable,
            _ if error.is_forgotten() => Self::Unavailable,
            Cause::NoAnswer(silences) => {
                let any = |kind| silences.iter().any(|silence| silence.kind == kind);
                if any(SilenceKind::Dropped) {
                    Self::Dropped
                } else if was_hurried && (any(SilenceKind::TimedOut) || any(SilenceKind::Busy)) {
                    Self::CutShort
                } else {
                    Self::Unreachable
                }
            }
            _ => Self::Permanent,
        }
    }
}

/// `elapsed` and `left` are the parts of the request's time limit.
pub(super) fn decide(
    policy: Policy,
    failure: Failure,
    elapsed: Duration,
    left: Duration,
) -> Decision {
    if left < PAUSE {
        return Decision::GiveUp;
    }
    match (policy, failure) {
        (_, Failure::Permanent)
        | (Policy::CommandRead, Failure::Unreachable)
        | (Policy::CommandAction, Failure::Unreachable | Failure::Dropped) => Decision::GiveUp,
        _ if elapsed <= ELECTION => Decision::Retry,
        (Policy::Mirror, _) | (_, Failure::Hopeless) => Decision::GiveUp,
        (Policy::Application, _) => Decision::Retry,
        (_, Failure::Unavailable)
        | (Policy::CommandWrite, _)
        | (Policy::CommandRead, Failure::Dropped) => Decision::RetryWithNotice,
        _ => Decision::Retry,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::Decision::{GiveUp, Retry, RetryWithNotice};
    use super::Failure::{CutShort, Dropped, Hopeless, Permanent, Unavailable, Unreachable};
    use super::*;
    use crate::internal::cause::Silence;

    /// The decisions during an election's time, and after it.
    type Course = [Decision; 2];
    const NEVER: Course = [GiveUp, GiveUp];
    const BRIEFLY: Course = [Retry, GiveUp];
    const QUIETLY: Course = [Retry, Retry];
    const LOUDLY: Course = [Retry, RetryWithNotice];

    const FAILURES: [Failure; 6] = [
        Unreachable,
        Dropped,
        CutShort,
        Unavailable,
        Hopeless,
        Permanent,
    ];
    #[rustfmt::skip]
    const TABLE: [(Policy, [Course; 6]); 6] = [
        (Policy::Application,   [QUIETLY, QUIETLY, QUIETLY, QUIETLY, BRIEFLY, NEVER]),
        (Policy::Mirror,        [BRIEFLY, BRIEFLY, BRIEFLY, BRIEFLY, BRIEFLY, NEVER]),
        (Policy::CommandRead,   [NEVER,   LOUDLY,  QUIETLY, LOUDLY,  BRIEFLY, NEVER]),
        (Policy::CommandAction, [NEVER,   NEVER,   QUIETLY, LOUDLY,  BRIEFLY, NEVER]),
        (Policy::CommandWrite,  [LOUDLY,  LOUDLY,  LOUDLY,  LOUDLY,  BRIEFLY, NEVER]),
        (Policy::CommandWait,   [QUIETLY, QUIETLY, QUIETLY, LOUDLY,  BRIEFLY, NEVER]),
    ];

    #[test]
    fn each_policy_decides_as_the_table_says() {
        for (policy, courses) in TABLE {
            for (failure, course) in FAILURES.into_iter().zip(courses) {
                let decisions = [Duration::ZERO, 2 * ELECTION]
                    .map(|elapsed| decide(policy, failure, elapsed, PAUSE));
                assert_eq!(decisions, course, "{policy:?} after {failure:?}");
            }
        }
    }

    #[test]
    fn no_policy_outlasts_the_time_limit() {
        for (policy, _) in TABLE {
            for failure in FAILURES {
                assert_eq!(decide(policy, failure, Duration::ZERO, PAUSE / 2), GiveUp);
            }
        }
    }

    #[test]
    fn a_silent_round_is_classified_by_its_most_promising_endpoint() {
        use SilenceKind as Kind;
        for (kinds, was_hurried, failure) in [
            ([Kind::NotConnected, Kind::NotConnected], true, Unreachable),
            ([Kind::NotConnected, Kind::Dropped], false, Dropped),
            ([Kind::NotConnected, Kind::TimedOut], false, Unreachable),
            ([Kind::NotConnected, Kind::TimedOut], true, CutShort),
            ([Kind::Busy, Kind::NotConnected], true, CutShort),
        ] {
            let silences = kinds.map(|kind| Silence::new("a", kind, io::Error::other("")));
            let error = Error::new(Cause::NoAnswer(silences.into()));
            assert_eq!(Failure::of(&error, was_hurried), failure, "{kinds:?}");
        }
    }
}
